//! Provides the secret of a node whose litefs.yml names none.
//!
//! | `litefs.secret` beside litefs.yml | the node names another machine | it names none |
//! |---|---|---|
//! | exists | takes it | takes it |
//! | is missing | refuses to start | creates it, or else keeps a secret in memory |

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::create_secret_file;
use litefs_base::shell::word;
use litefs_config::{ConfigError, Resolved, SECRET_VARIABLE, SecretSource};

/// Checks that a node has the secret of the other machines, if it names any.
///
/// # Errors
/// The file is missing, or another user may have put it there.
pub fn check_is_given(config: &Resolved) -> Result<(), ConfigError> {
    let SecretSource::Beside(path) = &config.security.secret else {
        return Ok(());
    };
    let (file, shown) = (word(path), path.display());
    let (problem, remedy) = match (path.symlink_metadata(), config.lease.other_machine()) {
        (Err(error), Some(other)) if error.kind() == ErrorKind::NotFound => (
            format!("this node needs the same secret as {other}, and {shown} is missing"),
            format!(
                "copy that file from a node that has it:\n  \
                 scp -p OTHER-MACHINE:{file} {file}\n\
                 If no node has one yet, make it here, and copy it to the others:\n  \
                 litefs secret new {file}\n\
                 In containers, give all nodes the output of `litefs secret new` as the variable \
                 {SECRET_VARIABLE}. A running cluster of 0.6.0 without a secret first needs \
                 \"Upgrade notes\" in CHANGELOG.md"
            ),
        ),
        (Ok(found), _) if may_be_planted(path, found.uid()) => (
            format!("{shown} belongs to another user, in a directory that everybody can write"),
            format!("if it is the cluster's secret, run `chown \"$(id -u)\" {file}`"),
        ),
        _ => return Ok(()),
    };
    Err(ConfigError::setting("security", problem, remedy))
}

fn may_be_planted(path: &Path, owner: u32) -> bool {
    let dir = path.parent().and_then(|dir| dir.metadata().ok());
    let is_trusted = [0, rustix::process::geteuid().as_raw()].contains(&owner);
    !is_trusted && dir.is_some_and(|dir| dir.mode() & 0o002 != 0)
}

/// Creates the file unless it exists. Returns whether it exists now.
pub(super) fn provide(path: &Path) -> bool {
    let is_missing = || (path.symlink_metadata()).is_err_and(|e| e.kind() == ErrorKind::NotFound);
    if !is_missing() {
        return true;
    }
    let file = path.display();
    match create_secret_file(path) {
        Ok(()) => tracing::info!(%file, "made a secret: further machines need a copy of this file"),
        // Another node with the same directory was faster.
        Err(_) if !is_missing() => {}
        Err(error) => {
            tracing::info!(
                %file,
                %error,
                "the secret lasts only until this node ends: for further machines or for tokens, \
                 set {SECRET_VARIABLE} to the output of `litefs secret new`"
            );
            return false;
        }
    }
    true
}
