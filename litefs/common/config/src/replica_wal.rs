//! `fuse.replica-wal`: when a replica serves a database in a rollback mode through a WAL
//! (adr/0002).

pub use litefs_base::WalPolicy;

use super::ConfigError;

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
