//! Section `security`: where the cluster's secret and the tokens are. It holds neither.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use super::{ConfigError, Env, Lease, NodeUrl, Role, file};

/// The variable that holds the secret, unless litefs.yml names another place.
pub const SECRET_VARIABLE: &str = "LITEFS_SECRET";
/// The file beside litefs.yml that holds it otherwise.
const SECRET_FILE: &str = "litefs.secret";

/// Section `security`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Security {
    /// Where the secrets are.
    pub secret: SecretSource,
    /// The file with the hashes of tokens.
    pub tokens_file: Option<PathBuf>,
}

/// Where the cluster's secrets are.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SecretSource {
    /// In a file that litefs.yml names.
    File(PathBuf),
    /// In the environment variable of this name.
    Variable(String),
    /// In this file beside litefs.yml, which need not exist yet.
    Beside(PathBuf),
}

impl SecretSource {
    /// Returns the file with the secrets, which the node follows.
    #[must_use]
    pub fn file(&self) -> Option<&PathBuf> {
        match self {
            SecretSource::File(path) | SecretSource::Beside(path) => Some(path),
            SecretSource::Variable(_) => None,
        }
    }
}

impl Security {
    pub(super) fn from_file(file: file::Security, env: &Env) -> Result<Security, ConfigError> {
        let given = |text: Option<String>| text.filter(|text| !text.is_empty());
        let has_variable = (env.get(SECRET_VARIABLE)).is_some_and(|value| !value.is_empty());
        let secret = match (given(file.secret_file), given(file.secret_env)) {
            (Some(path), None) => SecretSource::File(path.into()),
            (None, Some(name)) => SecretSource::Variable(name),
            (None, None) if has_variable => SecretSource::Variable(SECRET_VARIABLE.to_owned()),
            (None, None) => SecretSource::Beside(SECRET_FILE.into()),
            (Some(_), Some(_)) => {
                return Err(ConfigError::setting(
                    "security.secret-file",
                    "security.secret-env is set too",
                    "write either `secret-file: PATH` or `secret-env: NAME`",
                ));
            }
        };
        Ok(Security {
            secret,
            tokens_file: given(file.tokens_file).map(PathBuf::from),
        })
    }

    /// Tells where litefs.yml is, so that the secret is looked for beside it.
    pub(super) fn locate(&mut self, config_file: &Path) {
        if let SecretSource::Beside(path) = &mut self.secret {
            let beside = config_file.with_file_name(SECRET_FILE);
            *path = std::path::absolute(&beside).unwrap_or(beside);
        }
    }
}

impl Lease {
    /// Returns a node on another machine that this node will call. Both need the same secret.
    #[must_use]
    pub fn other_machine(&self) -> Option<&NodeUrl> {
        let is_here = |url: &NodeUrl| {
            let host = url.host().trim_matches(['[', ']']);
            host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
        };
        let primary = (self.role == Role::Replica).then_some(&self.advertise_url);
        let peers = (self.election.peers.iter()).filter(|peer| **peer != self.advertise_url);
        peers.chain(primary).find(|url| !is_here(url))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Overrides, load, parse};

    fn env(secret: &str) -> Env {
        Env::new([(SECRET_VARIABLE.into(), secret.into())], "box".into())
    }

    #[test]
    fn a_named_secret_wins_over_the_variable_and_that_over_the_file_beside_the_config() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.yml");
        let beside = SecretSource::Beside(dir.path().join("litefs.secret"));
        let variable = SecretSource::Variable(SECRET_VARIABLE.into());
        for (keys, value, wanted) in [
            ("secret-file: a", "set", SecretSource::File("a".into())),
            ("secret-env: A", "set", SecretSource::Variable("A".into())),
            ("tokens-file: t", "set", variable),
            ("", "", beside),
        ] {
            let text = format!("lease: {{type: raft}}\nsecurity: {{{keys}}}");
            std::fs::write(&path, text).unwrap();
            let config = load(Some(&path), &Overrides::default(), &env(value)).unwrap();
            assert_eq!(config.security.secret, wanted, "{keys}");
        }
    }

    #[test]
    fn only_a_peer_or_a_primary_elsewhere_is_another_machine() {
        for (keys, wanted) in [
            ("type: raft", None),
            ("type: raft, peers: ['http://box:20202']", None),
            (
                "type: raft, peers: ['http://127.0.0.2:1', 'http://[::1]:1']",
                None,
            ),
            (
                "type: raft, peers: ['http://box:20202', 'http://b:1']",
                Some("b"),
            ),
            ("type: static, advertise-url: 'http://a:1'", None),
            (
                "type: static, advertise-url: 'http://a:1', candidate: no",
                Some("a"),
            ),
            (
                "type: static, advertise-url: 'http://localhost:1', candidate: no",
                None,
            ),
        ] {
            let text = format!("lease: {{{keys}}}");
            let config = parse(&text, &Overrides::default(), &env("")).unwrap();
            assert_eq!(
                config.lease.other_machine().map(NodeUrl::host),
                wanted,
                "{keys}"
            );
        }
    }
}
