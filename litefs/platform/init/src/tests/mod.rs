//! Runs the command on small projects in temporary directories.

mod backups;
mod deploys;
mod edits;
mod parsers;
mod paths;
mod platforms;
mod projects;
mod runs;
mod state;
mod upgrade;
mod volumes;
mod workers;

use std::fs;

use clap::Parser as _;
use serde_json::Value;

use crate::{Args, Error, Product};

const NODE: [(&str, &str); 2] = [
    (
        "Dockerfile",
        "FROM node:22\nENV DATABASE_URL=file:/litefs/shop.db?mode=rwc\nEXPOSE 3000\n\
         CMD node shop.js\n",
    ),
    ("package.json", r#"{"dependencies": {"express": "5"}}"#),
];

const WITHOUT_PLACES: (&str, &str) = (
    ".litefs/init.json",
    r#"{"flags": {"volume": {"value": "none", "reason": "--volume"}}}"#,
);

#[derive(clap::Parser)]
struct Cli {
    #[command(flatten)]
    args: Args,
}

struct Fake;

impl Product for Fake {
    fn new_secret(&self) -> std::io::Result<String> {
        Ok(format!("{:?}", std::time::Instant::now()))
    }

    fn is_database(&self, path: &std::path::Path) -> bool {
        fs::read(path).unwrap().starts_with(b"SQLite format 3")
    }

    fn check_yaml_size(&self, _: &str) -> Result<(), String> {
        Ok(())
    }

    fn check_config(&self, text: &str, env: &[(&str, &str)]) -> Result<(), String> {
        assert!(!text.contains("${BUCKET}") || env.iter().any(|it| it.0 == "BUCKET"));
        let parsed = crate::read::config::OwnConfig::parse("litefs.yml", text);
        parsed.map(drop).map_err(|error| error.to_string())
    }

    fn check_backup(&self, url: &str) -> Result<(), String> {
        let is_url = url.contains("://") && !url.contains(['@', '$']);
        is_url.then_some(()).ok_or("this is no URL".to_owned())
    }

    fn backup_seconds(&self, database_count: u32) -> u64 {
        10 * u64::from(database_count)
    }

    fn version(&self) -> &str {
        "1.2.3"
    }
}

struct Dir(tempfile::TempDir);

impl Dir {
    fn with(files: &[(&str, &str)]) -> Self {
        let dir = Self(tempfile::tempdir().unwrap());
        files.iter().for_each(|(path, text)| dir.write(path, text));
        dir
    }

    fn path(&self, path: &str) -> std::path::PathBuf {
        self.0.path().join(path)
    }

    fn write(&self, path: &str, content: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path(path).parent().unwrap()).unwrap();
        fs::write(self.path(path), content).unwrap();
    }

    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap()
    }

    fn replace(&self, path: &str, from: &str, to: &str) {
        assert!(self.read(path).contains(from), "{}", self.read(path));
        self.write(path, self.read(path).replace(from, to));
    }

    /// Returns the exit code and the output. `reply` is that of a user at a terminal.
    fn converse(&self, flags: &str, reply: Option<bool>) -> Result<(i32, String), Error> {
        let ask = || if reply.unwrap() { "y" } else { "n" }.to_owned();
        self.converse_with(flags, reply.and(Some(&ask)))
    }

    fn converse_with(
        &self,
        flags: &str,
        ask: Option<&dyn Fn() -> String>,
    ) -> Result<(i32, String), Error> {
        let line = format!("init {} --image litefs:1 {flags}", self.0.path().display());
        let args = Cli::try_parse_from(shlex::split(&line).unwrap())
            .unwrap()
            .args;
        let mut out = Vec::new();
        let code = crate::converse(&args, &Fake, &mut out, ask)?;
        Ok((code, String::from_utf8(out).unwrap()))
    }

    fn init(&self, flags: &str) -> Report {
        let (_, out) = self
            .converse(&format!("--yes --json {flags}"), None)
            .unwrap();
        Report(serde_json::from_str(&out).unwrap())
    }

    #[track_caller]
    fn assert_has(&self, path: &str, parts: &[&str]) {
        let text = self.read(path);
        for part in parts {
            assert!(text.contains(part), "{path} lacks {part}:\n{text}");
        }
    }
}

struct Report(Value);

impl Report {
    fn column(&self, list: &str, key: &str, wanted: &str, column: &str) -> String {
        let rows = self.0[list].as_array().unwrap().iter();
        let cells = rows
            .filter(|row| row[key] == wanted)
            .map(|row| &row[column]);
        let cells: Vec<&str> = cells.map(|cell| cell.as_str().unwrap_or("?")).collect();
        cells.join(", ")
    }

    fn value(&self, topic: &str) -> String {
        self.column("plan", "topic", topic, "value")
    }

    fn files(&self, action: &str) -> String {
        self.column("files", "action", action, "path")
    }

    fn says(&self, text: &str) -> bool {
        self.0.to_string().contains(text)
    }
}
