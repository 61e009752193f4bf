//! What a node trusts: the cluster's secrets, tokens, and the list of removed nodes.
//!
//! ```text
//! secret ─▶ Authority ─▶ Keys (this node's certificate) ─┐
//! tokens file ─▶ Tokens ─────────────────────────────────┼─▶ Security ─▶ Session, one a connection
//! Raft ─▶ removed nodes ─────────────────────────────────┘
//! ```
//! All three change while the node runs, and a change reaches open connections. `net` makes the
//! handshakes, and `rpc::access` judges requests. docs/operate/security.md says what is protected.
//!
//! This crate knows `config`, but no connection.

mod authority;
pub mod encryption;
mod files;
mod first_secret;
mod keys;
mod secret;
mod session;
mod tokens;

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::RwLock;

pub use authority::Authority;
pub use files::{Files, read_text, read_variable};
pub use first_secret::check_is_given;
pub use keys::{Identity, Keys, server_name, trusting};
pub use secret::{Secrets, create_secret_file, random_text};
pub use session::Session;
pub use tokens::{Role, Token, Tokens};

/// Why secrets, tokens or certificates cannot be used. No message quotes a secret.
#[derive(Debug, thiserror::Error)]
pub enum SecurityError {
    /// There are only comments and blank lines.
    #[error("there is no secret in it")]
    NoSecret,
    /// A line cannot be understood.
    #[error("line {line_no}: {problem}")]
    Line {
        /// Which line.
        line_no: usize,
        /// What is wrong with it.
        problem: &'static str,
    },
    /// A file has no authority's certificate.
    #[error("there is no certificate in it")]
    NoAuthority,
    /// A file cannot be read.
    #[error(transparent)]
    Read(#[from] std::io::Error),
    /// A certificate cannot be made.
    #[error("make a certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    /// rustls refuses a key or a certificate.
    #[error("set up TLS: {0}")]
    Tls(#[from] rustls::Error),
}

/// What a node trusts at this moment. No other lock is taken under its locks.
pub struct Security {
    keys: RwLock<Arc<Keys>>,
    tokens: RwLock<Tokens>,
    removed: RwLock<BTreeSet<u64>>,
}

impl std::fmt::Debug for Security {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Security")
    }
}

impl Security {
    /// Begins with no node removed.
    #[must_use]
    pub fn new(keys: Keys, tokens: Tokens) -> Arc<Security> {
        Arc::new(Security {
            keys: RwLock::new(Arc::new(keys)),
            tokens: RwLock::new(tokens),
            removed: RwLock::default(),
        })
    }

    /// Returns the keys for a new connection.
    #[must_use]
    pub fn keys(&self) -> Arc<Keys> {
        self.keys.read().clone()
    }

    /// Replaces the keys. Connections stay open for as long as their authority is trusted.
    pub fn set_keys(&self, keys: Keys) {
        *self.keys.write() = Arc::new(keys);
    }

    /// Replaces the tokens. Connections that have used a token which is gone end.
    pub fn set_tokens(&self, tokens: Tokens) {
        *self.tokens.write() = tokens;
    }

    /// Replaces the list of removed nodes. Their streams end.
    pub fn set_removed(&self, nodes: BTreeSet<u64>) {
        *self.removed.write() = nodes;
    }
}

/// Returns the lines that are neither blank nor comments, trimmed, each with its number.
pub(crate) fn lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..)
        .zip(text.lines().map(str::trim))
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}
