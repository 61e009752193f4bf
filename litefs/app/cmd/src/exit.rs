//! Exit codes of the `litefs` program, and which error has which.

use litefs_config::ConfigError;

/// An error while running.
pub const RUNTIME: i32 = 1;
/// Bad flags or configuration.
pub const USAGE: i32 = 2;

/// The exit code an error ends the process with.
#[must_use]
pub fn code_of(error: &anyhow::Error) -> i32 {
    match error.chain().any(|cause| cause.is::<ConfigError>()) {
        true => USAGE,
        false => RUNTIME,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::anyhow;

    #[test]
    fn codes_are_found_through_context() {
        let config = ConfigError::NotFound {
            searched: Vec::new(),
        };
        assert_eq!(
            code_of(&anyhow::Error::from(config).context("mount")),
            USAGE
        );
        assert_eq!(code_of(&anyhow!("other")), RUNTIME);
    }
}
