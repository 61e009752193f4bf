//! Connects the node's security to its configuration and to its members.

use std::sync::Arc;

use litefs_config::{ConfigError, Resolved, Role, SecretSource};
use litefs_db::NodeContext;
use litefs_security::{Files, Identity, Security, check_is_given};

/// Reads the secrets and the tokens. Programs do not inherit the variable that holds the secrets.
///
/// # Safety
/// No other thread uses the environment.
pub(super) unsafe fn read(config: &Resolved) -> Result<Files, ConfigError> {
    check_is_given(config)?;
    let files = Files::open(&config.security)?;
    if let SecretSource::Variable(name) = &config.security.secret {
        // SAFETY: the caller's promise.
        unsafe { std::env::remove_var(name) };
    }
    Ok(files)
}

/// Makes the node's certificate.
pub(super) fn start(
    files: Files,
    config: &Resolved,
    node: &NodeContext,
) -> anyhow::Result<Arc<Security>> {
    let mut hosts = vec!["localhost", "127.0.0.1", "::1", &node.hostname];
    if config.lease.role != Role::Replica {
        hosts.push(config.lease.advertise_url.host());
    }
    let identity = Identity {
        node_id: node.node_id,
        hosts: hosts.into_iter().map(str::to_owned).collect(),
    };
    Ok(files.follow(identity)?)
}
