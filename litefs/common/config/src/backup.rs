//! Section `backup`: where the primary uploads the databases. It holds no credentials.

use std::time::Duration;

use litefs_types::location::Location;

use super::proxy::database_filter;
use super::{ConfigError, DatabaseFilter, file};

/// The backup's own variables begin so, and go on with their usual names. Programs get none.
pub const BACKUP_VARIABLES: &str = "LITEFS_BACKUP_";

const DEFAULT_INTERVAL: Duration = Duration::from_secs(1);
const DEFAULT_RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);
const MAX_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Section `backup`, if it has a URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backup {
    /// Where the backup is.
    pub location: Location,
    /// The least time between two uploads of a database.
    pub interval: Duration,
    /// How long states are kept; `None` keeps all.
    pub retention: Option<Duration>,
    /// The databases to back up.
    pub databases: DatabaseFilter,
    /// What a new cluster without data does about the backup.
    pub restore: Restore,
    /// Whether new files are encrypted with the first key of `data.encryption-key-file`.
    pub encrypts: bool,
}

/// The key `backup.restore`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Restore {
    /// The cluster begins only if there is no backup. It may be a staging copy, so it restores none.
    Unset,
    /// The cluster is filled from the backup.
    IfEmpty,
    /// The cluster begins empty.
    Never,
}

impl Backup {
    pub(super) fn from_file(
        file: file::Backup,
        has_key: bool,
    ) -> Result<Option<Backup>, ConfigError> {
        let restore = file.restore.map(|text| text.trim().to_ascii_lowercase());
        let restore = match restore.as_deref() {
            None | Some("") => Restore::Unset,
            Some("never") => Restore::Never,
            Some("if-empty") => Restore::IfEmpty,
            Some(other) => {
                let problem = format!("`{other}` is not a choice");
                return Err(ConfigError::setting(
                    "backup.restore",
                    problem,
                    "write if-empty or never",
                ));
            }
        };
        let interval = match file.interval.map(|interval| interval.positive()) {
            None => DEFAULT_INTERVAL,
            Some(Some(interval)) if interval <= MAX_INTERVAL => interval,
            Some(_) => {
                let problem = "it must be more than zero, and a day at most";
                return Err(ConfigError::setting(
                    "backup.interval",
                    problem,
                    "write 1s, 10s or 1m",
                ));
            }
        };
        let encrypts = file.encrypt.map_or(has_key, |flag| flag.0);
        if encrypts && !has_key {
            let remedy = "set data.encryption-key-file";
            return Err(ConfigError::setting(
                "backup.encrypt",
                "there is no key",
                remedy,
            ));
        }
        let names = file.databases.map(|names| names.0).unwrap_or_default();
        let databases = database_filter("backup.databases", &names)?;
        let Some(url) = file.url.filter(|url| !url.trim().is_empty()) else {
            return Ok(None);
        };
        let location = (url.parse::<Location>())
            .map_err(|why| ConfigError::setting("backup.url", "it is not valid", why))?;
        Ok(Some(Backup {
            location,
            interval,
            retention: (file.retention).map_or(Some(DEFAULT_RETENTION), |time| time.positive()),
            databases,
            restore,
            encrypts,
        }))
    }

    /// Refuses a directory in the mount: its files would be on no other disk.
    pub(super) fn check_is_outside(&self, mount: &std::path::Path) -> Result<(), ConfigError> {
        let directory = self.location.directory();
        match directory.is_some_and(|directory| directory.starts_with(mount)) {
            true => Err(ConfigError::setting(
                "backup.url",
                "the directory is in the mount",
                "choose one on another disk, or a bucket",
            )),
            false => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Option<Backup>, String> {
        let file = file::File::parse(&format!("backup: {{{text}}}")).map_err(|e| e.to_string())?;
        Backup::from_file(file.backup.unwrap(), false).map_err(|error| error.to_string())
    }

    #[test]
    fn one_line_switches_the_backup_on_and_an_empty_url_leaves_it_off() {
        let backup = parse("url: 's3://bucket/app'").unwrap().unwrap();
        assert_eq!(backup.interval, Duration::from_secs(1));
        assert_eq!(
            backup.retention,
            parse("url: 's3://b', retention: 30d")
                .unwrap()
                .unwrap()
                .retention
        );
        assert_eq!(backup.restore, Restore::Unset);
        assert!(!backup.encrypts && backup.databases.takes_all());
        assert_eq!(parse("url: '', restore: If-Empty"), Ok(None));
    }

    #[test]
    fn a_wrong_setting_is_named() {
        for (text, key) in [
            ("url: /backup", "backup.url"),
            ("url: 'https://litefs.fly.io'", "s3://BUCKET"),
            ("url: 's3://b', restore: always", "backup.restore"),
            ("url: 's3://b', interval: 0s", "backup.interval"),
            ("url: 's3://b', encrypt: true", "backup.encrypt"),
            (
                "url: 's3://b', databases: [/litefs/a.db]",
                "backup.databases",
            ),
            ("url: 's3://b', retension: 1d", "backup.retention"),
        ] {
            assert!(
                parse(text).is_err_and(|error| error.contains(key)),
                "{text}"
            );
        }
    }
}
