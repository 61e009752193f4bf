//! The key file: one key a line. The first encrypts, and all decrypt.
//!
//! The cipher is in the crate `txlog`, because it is a part of the format of the log.

use data_encoding::HEXLOWER;
pub use litefs_txlog::encryption::*;

/// Guesses can be tried against any encrypted file, so a password will not do.
const MIN_LEN: usize = 32;
/// In the place of the first key, this word switches encryption off.
const NO_KEY: &str = "none";

/// Why a file is no key file. No message quotes a key.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyFileError {
    /// There are only comments and blank lines.
    #[error("there is no key in it")]
    Empty,
    /// The encoding is unknown.
    #[error("it is neither text nor 32 raw bytes")]
    Encoding,
    /// The line of this number is no key.
    #[error("line {0}: a key has at least 32 ASCII characters, and no spaces")]
    Line(usize),
}

/// The content of a key file. The default has no key.
#[derive(Debug, Clone, Default)]
pub struct Keys {
    /// The key that files are written with.
    pub current: Option<Key>,
    /// The keys that files may still have.
    pub former: Vec<Key>,
}

impl Keys {
    /// Reads a key file.
    ///
    /// # Errors
    /// It cannot be read, or is no key file.
    pub fn read(path: &std::path::Path) -> std::io::Result<Keys> {
        const MAX_FILE_LEN: u64 = 1 << 20;
        let file = path.metadata()?;
        if !file.is_file() || file.len() > MAX_FILE_LEN {
            let why = "it is not a regular file of at most 1 MiB";
            return Err(std::io::Error::other(why));
        }
        Keys::parse(&std::fs::read(path)?).map_err(std::io::Error::other)
    }

    /// Returns all keys.
    #[must_use]
    pub fn all(&self) -> Vec<Key> {
        self.current.iter().chain(&self.former).copied().collect()
    }

    /// Reads text in any encoding that litefs.yml may have, or 32 raw bytes, which stand for their
    /// hex digits.
    ///
    /// # Errors
    /// [`KeyFileError`].
    pub fn parse(bytes: &[u8]) -> Result<Keys, KeyFileError> {
        let text = match bytes.len() == MIN_LEN && str::from_utf8(bytes).is_err() {
            true => HEXLOWER.encode(bytes),
            false => litefs_config::decode_text(bytes).map_err(|_| KeyFileError::Encoding)?,
        };
        let mut keys = crate::lines(&text).map(|(line_no, line)| match line {
            NO_KEY => Ok(None),
            _ if line.len() >= MIN_LEN && line.bytes().all(|b| b.is_ascii_graphic()) => {
                Ok(Some(Key::of(line)))
            }
            _ => Err(KeyFileError::Line(line_no)),
        });
        Ok(Keys {
            current: keys.next().ok_or(KeyFileError::Empty)??,
            former: keys
                .filter_map(Result::transpose)
                .collect::<Result<_, _>>()?,
        })
    }

    /// Finds a key by its name.
    #[must_use]
    pub fn find(&self, id: KeyId) -> Option<Key> {
        self.current
            .iter()
            .chain(&self.former)
            .copied()
            .find(|key| key.id() == id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_the_same_however_it_is_saved() {
        let hex = "f0".repeat(32);
        let windows = format!("\u{feff}# key\r\n\r\n {hex} \r\n");
        let utf16 = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for file in [
            hex.clone().into(),
            format!("{hex}\n").into(),
            windows.into(),
            utf16,
            vec![0xf0; 32],
        ] {
            assert_eq!(
                Keys::parse(&file).unwrap().current.unwrap().id(),
                Key::of(&hex).id()
            );
        }
    }

    #[test]
    fn an_empty_file_and_a_password_are_no_keys() {
        assert_eq!(Keys::parse(b"# later\n").unwrap_err(), KeyFileError::Empty);
        assert_eq!(
            Keys::parse(b"none\nhunter2").unwrap_err(),
            KeyFileError::Line(2)
        );
        assert_eq!(
            Keys::parse(&[0xf0; 64]).unwrap_err(),
            KeyFileError::Encoding
        );
    }
}
