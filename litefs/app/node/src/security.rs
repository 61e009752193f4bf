//! Connects the node's security to its configuration and to its members.

use litefs_config::{ConfigError, Resolved, Role, SecretSource};
use litefs_db::NodeContext;
use litefs_net::Dialer;
use litefs_rpc::Protection;
use litefs_security::{Files, Identity};

/// Reads the secrets and the tokens. Programs do not inherit the variable that holds the secrets.
///
/// # Safety
/// No other thread uses the environment.
pub(super) unsafe fn read(config: &Resolved) -> Result<Option<Files>, ConfigError> {
    let Some(security) = &config.security else {
        return Ok(None);
    };
    let files = Files::open(security)?;
    if let SecretSource::Variable(name) = &security.secret {
        // SAFETY: the caller's promise.
        unsafe { std::env::remove_var(name) };
    }
    Ok(Some(files))
}

/// Makes the node's certificate, and warns if its port is open.
pub(super) fn start(
    files: Option<Files>,
    config: &Resolved,
    node: &NodeContext,
) -> anyhow::Result<Dialer> {
    let mut hosts = vec!["localhost", "127.0.0.1", "::1", &node.hostname];
    if config.lease.role != Role::Replica {
        hosts.push(config.lease.advertise_url.host());
    }
    let identity = Identity {
        node_id: node.node_id,
        hosts: hosts.into_iter().map(str::to_owned).collect(),
    };
    let dialer = Dialer::of_node(files.map(|files| files.follow(identity)).transpose()?);
    if let Some(warning) = Protection::of(&dialer).warning() {
        tracing::warn!("open port {}: {warning}", config.http.addr);
    }
    Ok(dialer)
}
