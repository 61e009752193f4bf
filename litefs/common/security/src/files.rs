//! Reads the secrets and the tokens at the start, and follows their files afterwards.
//!
//! | the file becomes unreadable or wrong | the node | because |
//! |---|---|---|
//! | of secrets | keeps those that it has | a slip must not stop the cluster |
//! | of tokens | accepts no token | a slip must not keep a revoked token alive |

use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::{Identity, Keys, Secrets, Security, SecurityError, Tokens, first_secret, random_text};
use litefs_config::{self as config, ConfigError, SECRET_VARIABLE, SecretSource};

/// How often the files are read.
const POLL: Duration = Duration::from_millis(500);
const MAX_FILE_LEN: u64 = 1 << 20;
const NEW_SECRET: &str = "make one with `litefs secret new`, and give every node the same";

/// Reads a small text file, without its byte order mark.
///
/// # Errors
/// It cannot be read, is no regular file, is too long, or is not UTF-8.
pub fn read_text(path: &Path) -> io::Result<String> {
    let metadata = path.metadata()?;
    if !metadata.is_file() || metadata.len() > MAX_FILE_LEN {
        return Err(io::Error::other(
            "it is not a regular file of at most 1 MiB",
        ));
    }
    let mut bytes = Vec::new();
    File::open(path)?
        .take(MAX_FILE_LEN)
        .read_to_end(&mut bytes)?;
    // `litefs token new` appends UTF-8, which would damage a file in UTF-16.
    let text = str::from_utf8(&bytes)
        .ok()
        .and_then(|_| config::decode_text(&bytes).ok());
    text.ok_or_else(|| io::Error::other("it is not text in UTF-8"))
}

/// Reads a variable as a file, because `$(cat FILE)` keeps a byte order mark. It is `None` if it is
/// unset, empty or not text.
#[must_use]
pub fn read_variable(name: &str) -> Option<String> {
    let text = config::decode_text(std::env::var_os(name)?.as_encoded_bytes()).ok();
    text.filter(|text| !text.is_empty())
}

/// A file whose changes are followed.
struct Followed<T> {
    path: PathBuf,
    parse: fn(&str) -> Result<T, SecurityError>,
    last_read: Result<T, String>,
    reported: Result<T, String>,
}

impl<T: Clone + PartialEq> Followed<T> {
    fn open(path: &Path, parse: fn(&str) -> Result<T, SecurityError>) -> Followed<T> {
        let content = Self::read(path, parse);
        Followed {
            path: path.to_owned(),
            parse,
            last_read: content.clone(),
            reported: content,
        }
    }

    fn read(path: &Path, parse: fn(&str) -> Result<T, SecurityError>) -> Result<T, String> {
        let content = read_text(path)
            .map_err(SecurityError::from)
            .and_then(|text| parse(&text));
        content.map_err(|error| {
            // `secret-file: ${SECRET}` is a likely slip.
            config::Env::from_process().hide(&format!("{}: {error}", path.display()))
        })
    }

    /// Returns new content once it was read twice: a program may be half way through writing it.
    fn poll(&mut self) -> Option<Result<T, String>> {
        let before = std::mem::replace(&mut self.last_read, Self::read(&self.path, self.parse));
        (before == self.last_read && before != self.reported).then(|| {
            self.reported = before.clone();
            before
        })
    }
}

/// The secrets and tokens of a node, and where they come from.
pub struct Files {
    secrets: Secrets,
    secret_file: Option<Followed<Secrets>>,
    tokens_file: Option<Followed<Tokens>>,
}

impl Files {
    /// Reads everything that the configuration names.
    ///
    /// # Errors
    /// A file or the variable is missing or wrong.
    pub fn open(config: &config::Security) -> Result<Files, ConfigError> {
        let (key, secrets, secret_file) = match &config.secret {
            SecretSource::Beside(path) if !first_secret::provide(path) => {
                let text = random_text().map_err(SecurityError::from);
                let secrets = text.and_then(|text| Secrets::parse(&text));
                ("security", secrets.map_err(|error| error.to_string()), None)
            }
            SecretSource::File(path) | SecretSource::Beside(path) => {
                warn_if_public(path);
                let file = Followed::open(path, Secrets::parse);
                ("security.secret-file", file.reported.clone(), Some(file))
            }
            SecretSource::Variable(name) => {
                let text = read_variable(name).unwrap_or_default();
                // Another name is not quoted: `${NAME}` in its place would be the secret.
                let problem = |error| match name == SECRET_VARIABLE {
                    true => format!("the variable {SECRET_VARIABLE}: {error}"),
                    false => format!("the variable that it names (without $): {error}"),
                };
                (
                    "security.secret-env",
                    Secrets::parse(&text).map_err(problem),
                    None,
                )
            }
        };
        let secrets = secrets.map_err(|problem| ConfigError::setting(key, problem, NEW_SECRET))?;
        let tokens_file = config
            .tokens_file
            .as_ref()
            .map(|path| Followed::open(path, Tokens::parse));
        if let Some(Err(problem)) = tokens_file.as_ref().map(|file| &file.reported) {
            let remedy = "`litefs token new` writes the file and its lines";
            return Err(ConfigError::setting(
                "security.tokens-file",
                problem,
                remedy,
            ));
        }
        Ok(Files {
            secrets,
            secret_file,
            tokens_file,
        })
    }

    /// Makes the node's certificate, and starts a thread that ends when the result is dropped.
    ///
    /// # Errors
    /// The certificate or the thread cannot be made.
    pub fn follow(mut self, identity: Identity) -> Result<Arc<Security>, SecurityError> {
        let security = self.begin(&identity)?;
        let weak = Arc::downgrade(&security);
        std::thread::Builder::new()
            .name("security".into())
            .spawn(move || {
                while let Some(security) = weak.upgrade() {
                    self.refresh(&security, &identity);
                    #[expect(clippy::disallowed_methods, reason = "periodic work")]
                    std::thread::sleep(POLL);
                }
            })?;
        Ok(security)
    }

    fn begin(&self, identity: &Identity) -> Result<Arc<Security>, SecurityError> {
        let tokens = self
            .tokens_file
            .as_ref()
            .and_then(|file| file.reported.clone().ok());
        let keys = Keys::new(&self.secrets, identity)?;
        let security = Security::new(keys, tokens.unwrap_or_default());
        log_keys(&security);
        Ok(security)
    }

    fn refresh(&mut self, security: &Security, identity: &Identity) {
        if let Some(secrets) = self.secret_file.as_mut().and_then(Followed::poll) {
            let keys = |secrets| Keys::new(&secrets, identity).map_err(|error| error.to_string());
            match secrets.and_then(keys) {
                Ok(keys) => {
                    security.set_keys(keys);
                    log_keys(security);
                }
                Err(error) => {
                    tracing::error!(error, "the node keeps its secrets: correct the file")
                }
            }
        }
        if let Some(tokens) = self.tokens_file.as_mut().and_then(Followed::poll) {
            security.set_tokens(tokens.clone().unwrap_or_default());
            match tokens {
                Ok(tokens) => tracing::info!(names = tokens.names().join(","), "tokens changed"),
                Err(error) => {
                    tracing::error!(error, "no token is accepted: correct security.tokens-file");
                }
            }
        }
    }
}

fn log_keys(security: &Security) {
    tracing::info!(
        authorities = security.keys().names.join(","),
        "made a certificate"
    );
}

fn warn_if_public(path: &Path) {
    if path
        .metadata()
        .is_ok_and(|file| file.is_file() && file.mode() & 0o006 != 0)
    {
        let file = path.display();
        tracing::warn!(%file, "every user of this machine has access to the secret: chmod 600 it");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Role, Token};

    /// Returns a node's security, and what refreshes it.
    fn start(dir: &Path) -> (Arc<Security>, impl FnMut()) {
        std::fs::write(dir.join("secret"), "a".repeat(32)).unwrap();
        std::fs::write(
            dir.join("tokens"),
            Token::new("ci", Role::Read, "t").to_string(),
        )
        .unwrap();
        let config = config::Security {
            secret: SecretSource::File(dir.join("secret")),
            tokens_file: Some(dir.join("tokens")),
        };
        let identity = Identity {
            node_id: 1,
            hosts: vec!["no näme".to_owned()],
        };
        let mut files = Files::open(&config).unwrap();
        let security = files.begin(&identity).unwrap();
        (security.clone(), move || {
            files.refresh(&security, &identity)
        })
    }

    #[test]
    fn broken_files_keep_the_secrets_and_end_the_tokens() {
        let dir = tempfile::tempdir().unwrap();
        let (security, mut refresh) = start(dir.path());
        let before = security.keys();
        for file in ["secret", "tokens"] {
            std::fs::write(dir.path().join(file), "oops").unwrap();
        }
        refresh();
        assert_eq!(
            security.tokens.read().names(),
            ["ci"],
            "it may be half written"
        );
        refresh();
        assert!(security.tokens.read().names().is_empty());
        assert!(Arc::ptr_eq(&before, &security.keys()));
    }
}
