//! `lease.if-copied`: what a node does with a data directory that was used at another address.

use super::ConfigError;

/// The values of `lease.if-copied`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum IfCopied {
    /// The node has moved, unless it meets its original. Then it stops.
    #[default]
    Stop,
    /// The node keeps the databases, and gets a new id.
    NewNode,
}

impl IfCopied {
    pub(super) fn parse(text: Option<&str>) -> Result<IfCopied, ConfigError> {
        match text.map(str::to_ascii_lowercase).as_deref() {
            None | Some("" | "stop") => Ok(IfCopied::Stop),
            Some("new-node") => Ok(IfCopied::NewNode),
            Some(other) => Err(ConfigError::setting(
                "lease.if-copied",
                format!("`{other}` is not a choice"),
                "write stop or new-node",
            )),
        }
    }
}
