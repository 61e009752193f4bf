//! `fuse.replica-wal`: when a replica serves a database in a rollback mode through a WAL
//! (adr/0002).

use super::ConfigError;

/// The values of `fuse.replica-wal`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum WalPolicy {
    /// Once readers hold up replication.
    #[default]
    Auto,
    /// From the first open on.
    Always,
    /// Replication waits for readers instead.
    Avoid,
}

impl WalPolicy {
    pub(super) fn parse(text: Option<&str>) -> Result<WalPolicy, ConfigError> {
        match text.map(str::to_ascii_lowercase).as_deref() {
            None | Some("auto") => Ok(WalPolicy::Auto),
            Some("always") => Ok(WalPolicy::Always),
            Some("avoid") => Ok(WalPolicy::Avoid),
            Some(other) => Err(ConfigError::setting(
                "fuse.replica-wal",
                format!("`{other}` is not a mode"),
                "write auto, always or avoid",
            )),
        }
    }
}
