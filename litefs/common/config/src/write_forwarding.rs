//! The values of `write-forwarding`.

use crate::ConfigError;

/// How a program writes on a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteForwarding {
    /// Only with the halt lock.
    Off,
    /// The node borrows the database while the program waits in its busy timeout. Locks stay in the
    /// kernel, if the node can trace them. Otherwise this is `Blocking`.
    Immediate,
    /// The daemon serves all locks, and grants a writer's once it has borrowed the database.
    Blocking,
    /// Locks stay in the kernel. A library in the program tells the daemon of a writer's, and
    /// waits until it has borrowed the database.
    Preload,
}

impl WriteForwarding {
    /// `serves_pages` says that the proxy gives pages to a program on replicas. Any page may write,
    /// and only `sqlite` carries the writes of every program.
    pub(crate) fn parse(
        text: Option<&str>,
        serves_pages: bool,
    ) -> Result<WriteForwarding, ConfigError> {
        match text.map(str::to_ascii_lowercase).as_deref() {
            None if serves_pages => Ok(WriteForwarding::Blocking),
            // YAML readers take a bare `off` for a boolean.
            None | Some("off" | "false") => Ok(WriteForwarding::Off),
            Some("sqlite-immediate") => Ok(WriteForwarding::Immediate),
            Some("sqlite" | "sqlite-blocking") => Ok(WriteForwarding::Blocking),
            Some("sqlite-preload") => Ok(WriteForwarding::Preload),
            Some(_) => Err(ConfigError::setting(
                "write-forwarding",
                format!(
                    "`{}` is not a way to forward writes",
                    text.unwrap_or_default()
                ),
                "write sqlite-preload, sqlite, sqlite-immediate or off",
            )),
        }
    }

    /// Returns whether any program may write on a replica.
    #[must_use]
    pub fn is_on(self) -> bool {
        self != WriteForwarding::Off
    }
}
