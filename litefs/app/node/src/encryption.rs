//! Applies `data.encryption-key-file` to the data directory, before any log is opened.

use std::path::Path;

use litefs_base::disk::RealDisk;
use litefs_config::ConfigError;
use litefs_security::encryption::Keys;
use litefs_store::data_dir::DataDir;
use litefs_store::rekey::{self, Plan};

const SETTING: &str = "data.encryption-key-file";

/// Gives all files the first key of the key file, and returns the keys.
pub(super) fn start(key_file: Option<&Path>, data_dir: &DataDir) -> anyhow::Result<Keys> {
    if key_file.is_none() && !data_dir.is_marked_encrypted() {
        return Ok(Keys::default());
    }
    let keys = key_file.map(read).transpose()?.unwrap_or_default();
    let plan = Plan::inspect(&data_dir.metas(), &keys).map_err(|error| explain(error, key_file))?;
    if keys.current.is_some() {
        data_dir.mark_encrypted()?;
    }
    if plan.file_count() > 0 {
        tracing::info!(
            files = plan.file_count(),
            "the encryption key has changed: rewriting files"
        );
    }
    plan.run(&RealDisk)?;
    match keys.current {
        Some(key) => {
            tracing::info!(key = %key.id(), "encryption is on; data.dir needs only the first key")
        }
        None => {
            data_dir.unmark_encrypted()?;
            tracing::warn!("encryption is off; data.dir needs no key");
        }
    }
    Ok(keys)
}

fn read(path: &Path) -> Result<Keys, ConfigError> {
    Keys::read(path).map_err(|error| {
        let remedy =
            "save the file as UTF-8, restore it, or make a first key with `litefs secret new FILE`";
        ConfigError::setting(SETTING, format!("{}: {error}", path.display()), remedy)
    })
}

fn explain(error: rekey::Error, key_file: Option<&Path>) -> anyhow::Error {
    if !matches!(error, rekey::Error::MissingKey { .. }) {
        return error.into();
    }
    let (problem, remedy) = match key_file {
        Some(path) => (
            format!("{error}, which is not in {}", path.display()),
            "add the key that this node used before as another line",
        ),
        None => (
            format!("it is not set, but {error}"),
            "name the key file again. To switch encryption off, start once with the line `none` \
             above the key",
        ),
    };
    ConfigError::setting(SETTING, problem, remedy).into()
}
