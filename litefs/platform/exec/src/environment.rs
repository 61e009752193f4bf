//! Prepares the environment of a user's program.

use std::process::Command;

use litefs_config::{BACKUP_VARIABLES, SECRET_VARIABLE};

/// Takes the credentials of litefs out of a program's environment, and adds the preloaded library.
pub fn prepare_environment(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        if name
            .as_encoded_bytes()
            .starts_with(BACKUP_VARIABLES.as_bytes())
        {
            command.env_remove(name);
        }
    }
    crate::preload::give(command.env_remove(SECRET_VARIABLE));
}
