//! The values of `write-forwarding`.

use crate::ConfigError;

/// How a program writes on a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteForwarding {
    /// Only with the halt lock.
    Off,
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
            Some("sqlite") => Ok(WriteForwarding::Blocking),
            // `litefs init` of 0.6.0 could write the second name.
            Some("sqlite-preload" | "sqlite-immediate") => Ok(WriteForwarding::Preload),
            Some(_) => Err(ConfigError::setting(
                "write-forwarding",
                format!(
                    "`{}` is not a way to forward writes",
                    text.unwrap_or_default()
                ),
                "write sqlite-preload, sqlite or off",
            )),
        }
    }

    /// Returns whether any program may write on a replica.
    #[must_use]
    pub fn is_on(self) -> bool {
        self != WriteForwarding::Off
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_that_an_earlier_init_has_written_means_the_kind_that_replaces_it() {
        let parse = |text| WriteForwarding::parse(Some(text), false).ok();
        assert_eq!(parse("sqlite-immediate"), Some(WriteForwarding::Preload));
        assert_eq!(parse("sqlite-blocking"), None);
    }
}
