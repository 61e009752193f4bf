//! The cluster's secrets, as they stand in a file or a variable: one a line.

use std::io::{self, Write as _};
use std::path::Path;

use data_encoding::HEXLOWER;
use ring::rand::{SecureRandom as _, SystemRandom};

use super::{Authority, SecurityError, lines};

/// Any client gets a certificate against which it can try guesses, so a password will not do.
const MIN_LEN: usize = 32;

/// One or more secrets. The first signs this node's certificate, and all are trusted.
#[derive(Clone, PartialEq, Eq)]
pub struct Secrets(Vec<String>);

impl Secrets {
    /// Reads secrets from their text.
    ///
    /// # Errors
    /// There is none, or a line is no secret.
    pub fn parse(text: &str) -> Result<Secrets, SecurityError> {
        let secret = |(line_no, line): (usize, &str)| {
            let problem = if !line.bytes().all(|byte| byte.is_ascii_graphic()) {
                "a secret stands alone on its line, in ASCII and without spaces"
            } else if line.len() < MIN_LEN {
                "a secret has at least 32 characters"
            } else {
                return Ok(line.to_owned());
            };
            Err(SecurityError::Line { line_no, problem })
        };
        let secrets: Vec<String> = lines(text).map(secret).collect::<Result<_, _>>()?;
        match secrets.is_empty() {
            true => Err(SecurityError::NoSecret),
            false => Ok(Secrets(secrets)),
        }
    }

    /// Derives the authority of each secret, in order.
    ///
    /// # Errors
    /// A certificate cannot be made.
    pub fn authorities(&self) -> Result<Vec<Authority>, SecurityError> {
        self.0.iter().map(|secret| Authority::of(secret)).collect()
    }
}

/// Returns 256 random bits from the kernel, as hex digits: a new secret or token.
///
/// # Errors
/// The kernel gives none.
pub fn random_text() -> std::io::Result<String> {
    let mut bytes = [0; 32];
    let filled = SystemRandom::new().fill(&mut bytes);
    filled.map_err(|_| std::io::Error::other("the kernel gives no random bytes"))?;
    Ok(HEXLOWER.encode(&bytes))
}

/// Writes a new secret into a new file of mode 600. The file appears whole or not at all.
///
/// # Errors
/// The file exists, or cannot be written.
pub fn create_secret_file(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    let dir = path.parent().unwrap_or(&path);
    let mut file = tempfile::NamedTempFile::new_in(dir)?;
    writeln!(file, "{}", random_text()?)?;
    file.as_file().sync_all()?;
    file.persist_noclobber(&path)?;
    std::fs::File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn secrets_are_the_same_however_an_editor_saves_them(
            secrets in prop::collection::vec("[a-zA-Z0-9+/=]{32,64}", 1..4),
            start in "\u{feff}?(# note\r?\n)?",
            between in " ?(\r?\n){1,2}",
            end in "(\r?\n){0,2}",
        ) {
            let text = format!("{start}{}{end}", secrets.join(&between));
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, text).unwrap();
            let text = crate::read_text(file.path()).unwrap();
            prop_assert_eq!(Secrets::parse(&text).unwrap().0, secrets);
        }

        #[test]
        fn a_bad_secret_is_named_by_its_line_and_never_quoted(
            line in "[A-Z]{8,31}|[A-Z]{32} \\PC{0,9}[A-Z]",
        ) {
            let error = Secrets::parse(&format!("\n{line}")).err().unwrap().to_string();
            prop_assert!(error.starts_with("line 2: ") && !error.contains(&line[..8]));
        }
    }
}
