//! Configuration: what a user types (`litefs.yml`, flags, environment) and what the code uses.
//!
//! ```text
//! text --env.rs--> expanded text --file.rs--> File (all optional) --resolved.rs--> Resolved (typed, valid)
//! ```
//! Order of precedence: flags, environment (through expansion), file, default. Every default lives
//! in `resolved.rs`; every key is listed once in `keys.rs`, which also names the nearest known key
//! when a file has an unknown one. Only [`load`] touches the disk.
//!
//! This crate knows `base`, and the types of settings in `types`.

mod addr;
mod adopt;
mod aliases;
mod backup;
mod consistency;
mod deploy;
mod durability;
mod duration;
mod encoding;
mod env;
mod error;
mod file;
mod files;
mod hidden;
mod if_copied;
mod keys;
mod layout;
mod otlp;
mod path_pattern;
mod places;
mod proxy;
mod replica_wal;
mod resolved;
mod scalar;
mod security;
mod size;
mod sleep;
mod unset;
mod write_forwarding;

use std::path::{Path, PathBuf};

pub use self::backup::{BACKUP_VARIABLES, Backup, Restore};
pub use addr::{AddrError, ListenAddr, NodeUrl};
pub use adopt::{OWN_PREFIX, Volume};
pub use consistency::{Consistency, ConsistencyError};
pub use deploy::Deploy;
pub use durability::{DURABILITY_REMEDY, DurabilityError, parse_durability, show_durability};
pub use duration::GoDuration;
pub use encoding::decode as decode_text;
pub use env::os_hostname;
pub use env::{Env, expand};
pub use error::ConfigError;
pub use if_copied::IfCopied;
pub use keys::KEYS;
pub use layout::Layout;
pub use litefs_base::DatabaseFilter;
pub use otlp::Otlp;
pub use path_pattern::PathPattern;
pub use proxy::{Proxy, ProxyRouting, ProxyTarget, ProxyTimeouts, Redirect};
pub use replica_wal::WalPolicy;
pub use resolved::TTL_RANGE;
pub use resolved::{
    Data, ExecCommand, Fuse, Http, Lease, Log, LogFormat, LogLevel, Passthrough, Resolved, Role,
};
pub use security::{SECRET_VARIABLE, SecretSource, Security};
pub use size::ByteSize;
pub use sleep::Sleep;
pub use write_forwarding::WriteForwarding;

/// Command-line flags that override or complete the file.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Overrides {
    /// Do not replace environment variables in the config file.
    #[arg(long)]
    pub no_expand_env: bool,
    /// Do not unmount an existing mount at the directory.
    #[arg(long)]
    pub skip_unmount: bool,
    /// Log every request to the mount.
    #[arg(long = "fuse.debug")]
    pub fuse_debug: bool,
    /// Log at debug level: the node's decisions.
    #[arg(long)]
    pub debug: bool,
    /// Log at trace level: every step.
    #[arg(long)]
    pub tracing: bool,
    /// Program to run instead of `exec` of the config file.
    #[arg(last = true, value_name = "CMD")]
    pub command: Vec<std::ffi::OsString>,
}

/// Reads, expands, parses and validates the config file.
///
/// `path` is what `-config` named; without it the first of [`search_paths`] that exists is used.
/// # Errors
/// Each [`ConfigError`] says what is wrong, where, and what to write instead.
pub fn load(
    path: Option<&Path>,
    overrides: &Overrides,
    env: &Env,
) -> Result<Resolved, ConfigError> {
    let (path, text) = match path {
        Some(path) => (path.to_owned(), read(path)?),
        None => find(&search_paths(env))?,
    };
    let mut config = parse(&text, overrides, env).map_err(|source| ConfigError::InFile {
        path: path.clone(),
        source: source.into(),
    })?;
    config.security.locate(&path);
    places::check_secret_beside(&config)?;
    Ok(config)
}

/// Loads the file for a command, which may lack the variables that the platform gives a node.
/// Those get stand-ins.
///
/// # Errors
/// As [`load`].
pub fn load_for_command(path: Option<&Path>) -> Result<Resolved, ConfigError> {
    let load = |unset| {
        let env = Env::from_process().with_unset_as(unset);
        load(path, &Overrides::default(), &env)
    };
    load("").or_else(|error| load("1").map_err(|_| error))
}

/// Turns the text of a config file into a [`Resolved`]; [`load`] without the disk.
///
/// # Errors
/// As [`load`], without the name of the file.
pub fn parse(text: &str, overrides: &Overrides, env: &Env) -> Result<Resolved, ConfigError> {
    resolve(text, overrides, env).map_err(|mut error| {
        error.hide(text, env);
        error
    })
}

fn resolve(text: &str, overrides: &Overrides, env: &Env) -> Result<Resolved, ConfigError> {
    let expanded = match overrides.no_expand_env {
        true => text.to_owned(),
        false => unset::check(text, env).and_then(|()| expand(text, env))?,
    };
    let mut file = file::File::parse(&expanded)?;
    if let Some(deploy) = &mut file.deploy {
        deploy.is_named = file.release.as_ref().is_some_and(|it| !it.is_empty());
    }
    file.release = layout::release(file.release, env.get("FLY_IMAGE_REF"));
    Resolved::from_file(file, overrides, env)
}

/// Refuses YAML that would take long to parse, or much memory.
///
/// # Errors
/// It has too many brackets, or its aliases expand too far.
pub fn check_yaml_size(text: &str) -> Result<(), ConfigError> {
    file::check_brackets(text)?;
    match aliases::expand_too_far(text) {
        true => Err(ConfigError::Yaml {
            line: None,
            problem: "its aliases repeat too much text: write it out, or shorten it".to_owned(),
        }),
        false => Ok(()),
    }
}

/// Returns the keys of an expanded config file as they stand there. Only their form is checked.
pub fn document(text: &str) -> Result<serde_json::Value, ConfigError> {
    file::File::parse(text)?;
    Ok(yaml_serde::from_str(text).unwrap_or_default())
}

/// Where a config file is looked for, in order.
#[must_use]
pub fn search_paths(env: &Env) -> Vec<PathBuf> {
    let home = env.get("HOME").filter(|home| !home.is_empty());
    let home = home.map(|home| Path::new(&home).join("litefs.yml"));
    let paths = [
        Some("litefs.yml".into()),
        home,
        Some("/etc/litefs.yml".into()),
    ];
    paths.into_iter().flatten().collect()
}

/// Parses a duration of the command line, written as in the file.
pub fn parse_duration(text: &str) -> Result<std::time::Duration, String> {
    let duration: duration::GoDuration = text
        .parse()
        .map_err(|e: duration::DurationError| e.to_string())?;
    duration
        .positive()
        .ok_or_else(|| "must be more than zero".to_owned())
}

fn find(searched: &[PathBuf]) -> Result<(PathBuf, String), ConfigError> {
    for path in searched {
        match read(path) {
            Ok(text) => return Ok((path.clone(), text)),
            Err(ConfigError::Read { source, .. })
                if source.kind() == std::io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Err(ConfigError::NotFound {
        searched: searched.to_vec(),
    })
}

/// Reads a text file in UTF-8, or in UTF-16 with a byte order mark.
pub fn read(path: &Path) -> Result<String, ConfigError> {
    let bytes = litefs_base::files::read_at_most(path, 1).map_err(|source| ConfigError::Read {
        path: path.to_owned(),
        source,
    })?;
    encoding::decode(&bytes).map_err(|source| ConfigError::InFile {
        path: path.to_owned(),
        source: source.into(),
    })
}

#[cfg(test)]
mod tests;
mod webhook;
