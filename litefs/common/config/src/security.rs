//! Section `security`: where the cluster's secret and the tokens are. It holds neither.

use std::path::PathBuf;

use super::{ConfigError, file};

/// Section `security`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Security {
    /// Where the secrets are.
    pub secret: SecretSource,
    /// The file with the hashes of tokens.
    pub tokens_file: Option<PathBuf>,
    /// Whether the node still works with nodes and clients that have no TLS.
    pub allows_plaintext: bool,
}

/// Where the cluster's secrets are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SecretSource {
    /// In a file, which the node follows.
    File(PathBuf),
    /// In the environment variable of this name.
    Variable(String),
}

impl Security {
    /// A section without a secret is refused: a variable that is not set must not open the port.
    pub(super) fn from_file(file: file::Security) -> Result<Security, ConfigError> {
        let given = |text: Option<String>| text.filter(|text| !text.is_empty());
        let secret = match (given(file.secret_file), given(file.secret_env)) {
            (Some(path), None) => SecretSource::File(path.into()),
            (None, Some(name)) => SecretSource::Variable(name),
            (path, _) => {
                let problem = match path {
                    Some(_) => "security.secret-env is set too",
                    None => "the section security names no secret",
                };
                let remedy = "write either `secret-file: PATH` or `secret-env: NAME`";
                return Err(ConfigError::setting(
                    "security.secret-file",
                    problem,
                    remedy,
                ));
            }
        };
        Ok(Security {
            secret,
            tokens_file: given(file.tokens_file).map(PathBuf::from),
            allows_plaintext: file.allow_plaintext.is_some_and(|flag| flag.0),
        })
    }
}
