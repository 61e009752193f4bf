//! Restores replicated files: makes real files of a state of their hidden database.

use std::fs;
use std::path::{Component, Path, PathBuf};

use anyhow::Context as _;
use indicatif::HumanBytes;
use serde_json::{Value, json};

use litefs_files::{Past, extract};

/// Reads a path in the mount.
pub(super) fn path_in_mount(text: &str) -> Result<PathBuf, String> {
    let parts = Path::new(text)
        .components()
        .filter(|part| *part != Component::CurDir);
    let parts = Vec::from_iter(parts);
    match parts
        .iter()
        .all(|part| matches!(part, Component::Normal(_)))
    {
        true => Ok(parts.iter().collect()),
        false => Err("write a path relative to the mount, such as uploads/a.png".to_owned()),
    }
}

/// Where the files go.
pub(super) struct Output<'a> {
    pub(super) dir: &'a Path,
    /// Only the files at and below this path in the mount.
    pub(super) only: &'a Path,
    pub(super) may_replace: bool,
}

impl Output<'_> {
    /// Writes the files of a state straight from the backup. `restored` returns the TXIDs of
    /// the other databases.
    pub(super) fn unpack(
        &self,
        store: &dyn litefs_backup::store::Files,
        plan: &litefs_backup::Plan,
        restored: &dyn Fn(&str) -> Option<u64>,
    ) -> anyhow::Result<(String, Value)> {
        let (dir, _spinner) = (
            self.dir.display(),
            litefs_base::progress::spinner("writing files"),
        );
        fs::create_dir_all(self.dir).with_context(|| format!("create {dir}"))?;
        let mut pages = litefs_backup::Pages::open(store, plan, litefs_backup::Pace::FAST)?;
        let mut read = |out: &mut [u8], at| pages.read_at(out, at).map_err(std::io::Error::other);
        let written = Past::read(plan.state.file_len(), &mut read, |past| {
            extract(past, self.only, self.dir, self.may_replace, restored)
        });
        let done = written.with_context(|| format!("write the files into {dir}"))?;
        anyhow::ensure!(
            done.count > 0 || self.only.as_os_str().is_empty(),
            "that state has no file {}: choose an earlier --timestamp",
            self.only.display()
        );
        let text = format!(
            "restored {} files and directories, {}, into {dir}",
            done.count,
            HumanBytes(done.len)
        );
        Ok((
            text,
            json!({"count": done.count, "bytes": done.len, "path": self.dir.to_string_lossy()}),
        ))
    }
}
