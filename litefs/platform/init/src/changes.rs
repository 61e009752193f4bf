//! Decides what happens to each file, and does it.
//!
//! | the file | since the last run, init wants | action |
//! |---|---|---|
//! | is absent | | create |
//! | has the right content | | none |
//! | is as init wrote it | something else | update |
//! | was edited | the same | keep |
//! | was edited | something else | merge. After a conflict, no file is written |
//! | is the user's | | copy to `.litefs/backup`, then change |

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use crate::Error;
use crate::memory::{self, Memory, digest};
use crate::merge;
use crate::project::Project;

pub(crate) const BACKUPS: &str = ".litefs/backup";

/// The part of a file that init generates.
#[derive(Debug, Clone)]
pub(crate) enum Share {
    /// All of a text file.
    Text,
    /// All of an executable.
    Executable,
    /// A secret, which is written once.
    Secret,
    /// A block in a file of the user. `found` is the block that the file has now.
    Block {
        wanted: String,
        found: Option<String>,
    },
    /// Settings that are merged into a file of the user, whenever this description changes.
    Settings(String),
    /// The same, in a file that cannot stay as the user has left it.
    NeededSettings(String),
    /// Lines that a file of the user must have. They come back if the user removes them.
    Additions,
}

/// A file as init wants it.
#[derive(Debug, Clone)]
pub(crate) struct Output {
    pub(crate) path: String,
    pub(crate) content: Vec<u8>,
    pub(crate) share: Share,
    pub(crate) reason: String,
}

impl Output {
    pub(crate) fn new(path: &str, content: impl Into<Vec<u8>>, reason: &str) -> Self {
        Self {
            path: path.to_owned(),
            content: content.into(),
            share: Share::Text,
            reason: reason.to_owned(),
        }
    }

    pub(crate) fn with_share(self, share: Share) -> Self {
        Self { share, ..self }
    }

    /// Returns the text that is all init's own.
    fn generated(&self) -> Option<&str> {
        match &self.share {
            Share::Text => str::from_utf8(&self.content).ok(),
            Share::Block { wanted, .. } => Some(wanted),
            _ => None,
        }
    }

    /// Adds the user's edits. `found` is the whole file.
    fn merge(&mut self, outline: Option<&str>, found: &[u8]) -> Action {
        let (whole, wanted) = (String::from_utf8_lossy(found), self.generated());
        let edited = match &self.share {
            Share::Block { found, .. } => found.as_deref().unwrap_or_default(),
            _ => &whole,
        };
        match merge::merge(&self.path, outline, edited, wanted.unwrap_or_default()) {
            Ok(merged) if merged == edited => Action::Keep,
            Ok(merged) => {
                self.content = whole.replacen(edited, &merged, 1).into_bytes();
                Action::Merge
            }
            Err(difference) => {
                self.content = difference.into_bytes();
                Action::Conflict
            }
        }
    }

    fn digest(&self) -> String {
        match &self.share {
            Share::Text | Share::Executable => digest(&self.content),
            Share::Secret | Share::Additions => memory::NO_DIGEST.to_owned(),
            Share::Block { wanted, .. }
            | Share::Settings(wanted)
            | Share::NeededSettings(wanted) => digest(wanted.as_bytes()),
        }
    }
}

/// A row of the module's table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Create,
    Unchanged,
    Update,
    Keep,
    Merge,
    /// The output's content is the difference that the user has to bring in.
    Conflict,
    Edit,
    /// The file moves to [`BACKUPS`].
    Remove,
}

/// What happens to one file.
#[derive(Debug)]
pub(crate) struct Change {
    pub(crate) action: Action,
    pub(crate) output: Output,
    /// An earlier run has seen to this file.
    pub(crate) is_known: bool,
}

impl Change {
    pub(crate) fn new(action: Action, output: Output) -> Self {
        let is_known = true;
        Self {
            action,
            output,
            is_known,
        }
    }

    pub(crate) fn writes(&self) -> bool {
        !matches!(self.action, Action::Unchanged | Action::Keep)
    }
}

/// Compares the outputs with the project. The last change records this run. The user has merged
/// the files in `kept` by hand.
pub(crate) fn compare(
    project: &Project<'_>,
    all: Vec<Output>,
    mut memory: Memory,
    kept: &[String],
) -> Vec<Change> {
    let mut changes = Vec::new();
    for mut output in all {
        let found = match output.share {
            Share::Executable | Share::Secret => project.bytes(&output.path),
            _ => project.text(&output.path).map(String::into_bytes),
        };
        let last = memory.digests.insert(output.path.clone(), output.digest());
        let outline = (output.generated())
            .and_then(|text| (memory.outlines).insert(output.path.clone(), merge::outline(text)));
        let is_kept = |path: &String| crate::project::inside(path) == Some(&output.path);
        let action = match decide(&output, found.as_deref(), last.as_deref()) {
            Action::Merge if kept.iter().any(is_kept) => Action::Keep,
            Action::Merge => output.merge(outline.as_deref(), &found.unwrap_or_default()),
            action => action,
        };
        let is_shared = !matches!(
            output.share,
            Share::Text | Share::Executable | Share::Secret
        );
        if is_shared && action != Action::Conflict && project.has_crlf(&output.path) {
            let text = String::from_utf8_lossy(&output.content);
            output.content = text.replace('\n', "\r\n").into_bytes();
        }
        let is_known = last.is_some();
        changes.push(Change {
            action,
            output,
            is_known,
        });
    }
    let text = memory.to_text();
    let action = match project.text(memory::PATH) {
        None => Action::Create,
        Some(found) if found == text => Action::Unchanged,
        Some(_) => Action::Update,
    };
    let output = Output::new(
        memory::PATH,
        text,
        "the flags of this run, for the next one",
    );
    changes.push(Change::new(action, output));
    changes
}

/// `last` is the digest of the output at the last run.
fn decide(output: &Output, found: Option<&[u8]>, last: Option<&str>) -> Action {
    let Some(found) = found else {
        return Action::Create;
    };
    let generated = match &output.share {
        Share::Secret => return Action::Unchanged,
        _ if found == output.content => return Action::Unchanged,
        // Git ignores it, so the remembered digest may be that of another clone.
        Share::Executable => return Action::Update,
        Share::Additions | Share::NeededSettings(_) | Share::Block { found: None, .. } => {
            return Action::Edit;
        }
        _ if last == Some(&output.digest()) => return Action::Keep,
        Share::Settings(_) => return Action::Edit,
        Share::Block {
            found: Some(block), ..
        } => block.as_bytes(),
        Share::Text => found,
    };
    match last {
        None => Action::Edit,
        Some(last) if last == digest(generated) => Action::Update,
        Some(_) => Action::Merge,
    }
}

/// Writes the changes in their order. A run that fails halfway can be repeated.
pub(crate) fn apply(dir: &Path, changes: &[Change]) -> Result<(), Error> {
    for Change {
        action,
        output,
        is_known,
    } in changes.iter().filter(|change| change.writes())
    {
        let (path, to_backups) = (dir.join(&output.path), || {
            Error::io("write", dir.join(BACKUPS))
        });
        let is_users = matches!(action, Action::Edit | Action::Merge | Action::Remove);
        if is_users && path.exists() && !matches!(output.share, Share::Executable) {
            back_up(dir, &output.path).map_err(to_backups())?;
        }
        if *action == Action::Remove {
            fs::remove_file(&path).map_err(Error::io("remove", &path))?;
            continue;
        }
        if *action == Action::Edit && !matches!(output.share, Share::Block { .. }) {
            note_edit(dir, output, *is_known).map_err(to_backups())?;
        }
        write(&path, output).map_err(Error::io("write", &path))?;
    }
    Ok(())
}

/// Returns the paths of a user's file without init's edits, and as init has left it.
pub(crate) fn versions(path: &str) -> [String; 2] {
    ["without", "with"].map(|version| format!("{BACKUPS}/{version}-edits/{path}"))
}

/// Notes how a file of the user is about to change, for `init --remove`.
fn note_edit(dir: &Path, output: &Output, is_known: bool) -> std::io::Result<()> {
    let [without, with] = versions(&output.path).map(|path| dir.join(path));
    let found = fs::read(dir.join(&output.path))?;
    let own = match (fs::read(&without), fs::read(&with)) {
        (Ok(without), Ok(with)) => diffy::merge_bytes(&with, &found, &without).ok(),
        // The record of an earlier edit is in another clone, or 0.6.0 has made that edit.
        _ => (!is_known).then_some(found),
    };
    let Some(own) = own else {
        return fs::remove_file(with).or(Ok(()));
    };
    let copy = |content: &[u8]| Output::new("", content, "").with_share(Share::Secret);
    write(&without, &copy(&own))?;
    write(&with, &copy(&output.content))
}

/// Copies a file to a name in [`BACKUPS`] that no earlier copy has.
fn back_up(dir: &Path, path: &str) -> std::io::Result<()> {
    let mut copy = dir.join(BACKUPS).join(path);
    for copy_no in 2.. {
        if !copy.exists() {
            break;
        }
        copy = dir.join(BACKUPS).join(format!("{path}.{copy_no}"));
    }
    fs::create_dir_all(copy.parent().unwrap_or(dir))?;
    fs::copy(dir.join(path), copy).map(drop)
}

/// Replaces a file in one step, so that a full disk leaves it as it was. A link keeps its target.
fn write(path: &Path, output: &Output) -> std::io::Result<()> {
    fs::create_dir_all(path.parent().unwrap_or(path))?;
    let create = |path: &Path, mode| {
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(path)?;
        file.write_all(&output.content)
            .and_then(|()| file.sync_all())
            .inspect_err(|_| drop(fs::remove_file(path)))
    };
    let Ok(path) = path.canonicalize() else {
        return match output.share {
            Share::Secret => create(path, 0o600),
            Share::Executable => create(path, 0o755),
            _ => create(path, 0o666),
        };
    };
    let new = path.with_added_extension(format!("litefs-{}", std::process::id()));
    create(&new, 0o600)?;
    fs::set_permissions(&new, path.metadata()?.permissions())?;
    #[expect(
        clippy::disallowed_methods,
        reason = "a project's file, which a second run writes again"
    )]
    fs::rename(&new, &path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_executable_that_another_clone_has_upgraded_is_replaced() {
        let output = Output::new("litefs", "new".to_owned(), "").with_share(Share::Executable);
        let action = decide(&output, Some(b"old"), Some(&output.digest()));
        assert_eq!(action, Action::Update);
    }
}
