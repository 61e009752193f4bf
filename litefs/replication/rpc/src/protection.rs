//! Says whether the port of a node is open to strangers.

use serde::{Deserialize, Serialize};

/// How a node guards its port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Protection {
    /// It has no secret, or is of a version without TLS.
    #[default]
    Open,
    /// It has a secret, and still accepts everything without TLS.
    Mixed,
    /// It asks for a certificate or a token.
    Tls,
}

impl Protection {
    /// Returns the protection of the node that uses this dialer.
    pub fn of(dialer: &litefs_net::Dialer) -> Protection {
        match dialer.security() {
            None => Protection::Open,
            Some(security) if security.allows_plaintext() => Protection::Mixed,
            Some(_) => Protection::Tls,
        }
    }

    /// Says what is open to whom, and which line closes it.
    #[must_use]
    pub fn warning(self) -> Option<String> {
        let remedy = match self {
            Protection::Open => "add `security: {secret-file: PATH}` to litefs.yml",
            Protection::Mixed => "remove security.allow-plaintext once all nodes have the secret",
            Protection::Tls => return None,
        };
        Some(format!(
            "everybody who reaches it can read and replace all databases; {remedy} \
             (docs/operate/security.md)"
        ))
    }
}
