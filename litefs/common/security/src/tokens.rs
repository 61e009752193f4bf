//! Tokens of people and programs. The file has a line for each: `NAME ROLE sha256:HEX`.
//!
//! A token is 256 random bits, so a fast hash without a salt protects it.

use std::fmt;

use clap::ValueEnum;
use data_encoding::HEXLOWER_PERMISSIVE as HEX;
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use subtle::ConstantTimeEq as _;

use super::{SecurityError, lines};

/// What a token allows. Each role includes those before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub enum Role {
    /// Status, metrics, events, and the export of databases.
    Read,
    /// Also the import of databases.
    Write,
    /// Also members, settings, handoffs, and the removal of diverged transactions.
    Admin,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Read => "read",
            Role::Write => "write",
            Role::Admin => "admin",
        })
    }
}

/// What a node knows of a token. It is displayed as its line of the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Token {
    /// Its name in the log.
    pub name: String,
    /// What it allows.
    pub role: Role,
    hash: Vec<u8>,
}

impl Token {
    /// Describes the token whose secret text is `text`.
    #[must_use]
    pub fn new(name: &str, role: Role, text: &str) -> Token {
        Token {
            name: name.to_owned(),
            role,
            hash: hash(text),
        }
    }

    /// Checks a token's name.
    ///
    /// # Errors
    /// Says what a name consists of.
    pub fn parse_name(name: &str) -> Result<String, &'static str> {
        let is_allowed = |c: char| c.is_alphanumeric() || "-_.@".contains(c);
        match !name.is_empty() && name.chars().all(is_allowed) {
            true => Ok(name.to_owned()),
            false => Err("a name consists of letters, digits and -_.@"),
        }
    }

    fn parse(line: &str) -> Result<Token, &'static str> {
        let [name, role, hash] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            return Err("a line has three words: NAME ROLE sha256:HEX");
        };
        let hash = hash
            .strip_prefix("sha256:")
            .and_then(|hex| HEX.decode(hex.as_bytes()).ok());
        Ok(Token {
            name: Token::parse_name(name)?,
            role: Role::from_str(role, true).map_err(|_| "the role is read, write or admin")?,
            hash: hash
                .filter(|hash| hash.len() == SHA256_OUTPUT_LEN)
                .ok_or("the third word is sha256: and 64 hex digits, not the token itself")?,
        })
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} {} sha256:{}",
            self.name,
            self.role,
            HEX.encode(&self.hash)
        )
    }
}

fn hash(text: &str) -> Vec<u8> {
    digest(&SHA256, text.as_bytes()).as_ref().to_vec()
}

/// The tokens that a node accepts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Tokens(Vec<Token>);

impl Tokens {
    /// Reads the text of a tokens file.
    ///
    /// # Errors
    /// Names the first line that is no token's.
    pub fn parse(text: &str) -> Result<Tokens, SecurityError> {
        let token = |(line_no, line)| {
            Token::parse(line).map_err(|problem| SecurityError::Line { line_no, problem })
        };
        lines(text).map(token).collect::<Result<_, _>>().map(Tokens)
    }

    /// Returns their names.
    #[must_use]
    pub fn names(&self) -> Vec<&str> {
        self.0.iter().map(|token| token.name.as_str()).collect()
    }

    pub(super) fn find(&self, text: &str) -> Option<&Token> {
        let hash = hash(text);
        self.0.iter().find(|token| token.hash.ct_eq(&hash).into())
    }

    pub(super) fn has(&self, token: &Token) -> bool {
        self.0.contains(token)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_token_is_found_by_its_text_and_not_by_its_hash(
            name in "[a-zé0-9._@-]{1,20}",
            role in prop::sample::select(Role::value_variants()),
            text in "\\PC{1,70}",
        ) {
            let token = Token::new(&name, role, &text);
            let tokens = Tokens::parse(&format!("{token}\r\n\r\n# note")).unwrap();
            prop_assert_eq!(tokens.find(&text), Some(&token));
            prop_assert_eq!(tokens.find(&HEX.encode(&token.hash)), None);
            prop_assert_eq!(tokens.find(""), None);
        }

        #[test]
        fn a_line_that_is_cut_short_is_refused(len in 1..70_usize, rest in "\\PC{0,5}") {
            let line = Token::new("ci", Role::Read, "text").to_string();
            let error = Tokens::parse(&[&line[..len], &rest].concat()).unwrap_err();
            prop_assert!(error.to_string().starts_with("line 1: "));
        }
    }
}
