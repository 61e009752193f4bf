//! Makes files of the drafts that the last primary has left (INV-FILES-13).
//!
//! A program must not go on from the older version. So each thread that is about to start a program
//! or to change a file takes this step itself, unless another has finished it.

use std::path::Path;

use crate::Files;
use crate::entry::{Attributes, Named};
use crate::error::{Error, Result};
use crate::sql::Session;
use crate::upload::Upload;
use crate::writing::{Author, Scope, Writer};
use litefs_base::complaint::is_news;
use litefs_db::PlacedFiles as _;

/// Whether the table may have drafts of an earlier primary.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Inheritance {
    Due,
    /// Programs no longer wait. On a full disk they must be able to remove files.
    Failed,
    #[default]
    Taken,
}

/// Takes the drafts if this node is a new primary. Blocks.
pub(crate) fn take(files: &Files) {
    let state = files.state.lock();
    let is_due = state.own.open.inheritance == Inheritance::Due && !state.is_starting;
    let epoch_began = state.epoch_began;
    drop(state);
    if !is_due || !files.node.is_primary() || files.store.files_db().is_none() {
        return;
    }
    let taken = take_all(files);
    let end = files.store.files_db().map(|db| db.pos().txid);
    let mut state = files.state.lock();
    if state.epoch_began == epoch_began && state.own.open.inheritance == Inheritance::Due {
        state.own.open.inheritance = match taken {
            Ok(()) => Inheritance::Taken,
            Err(_) => Inheritance::Failed,
        };
        state.own.open.inherited = end;
    }
    drop(state);
    if let Err(error) = taken
        && !matches!(error, Error::Stopping)
        && is_news("take open files", &error.to_string())
    {
        tracing::error!(%error, "programs lack the last changes of the files that were open on the last primary; trying again");
    }
}

/// Like [`take`], also after a failure. Returns whether no draft of an earlier primary is left.
pub(crate) fn retry(files: &Files) -> bool {
    let mut state = files.state.lock();
    if state.own.open.inheritance == Inheritance::Failed {
        state.own.open.inheritance = Inheritance::Due;
    }
    drop(state);
    take(files);
    files.state.lock().own.open.inheritance == Inheritance::Taken
}

fn take_all(files: &Files) -> Result<()> {
    let writer = Writer::new(files, Author::Restore);
    let paths = files.read(|table| table.draft_paths(Path::new("")))?;
    for path in &paths {
        let may_be_file = files.covers(path) && !files.is_database(path);
        let (is_named, _) = writer.commit(Scope::Names, |table| {
            // The next primary has its own drafts.
            writer.may_write().then_some(()).ok_or(Error::NoPrimary)?;
            let is_named = may_be_file && name(files, table, path)?;
            table.discard_draft(path).map(|()| is_named)
        })?;
        if is_named {
            tracing::info!(file = %path.display(), "a file was open on the last primary, and goes on from the last version that was sent");
        }
    }
    Ok(())
}

pub(crate) fn has_parent(table: &mut Session<'_>, path: &Path) -> Result<bool> {
    match path.parent().filter(|it| it.file_name().is_some()) {
        Some(parent) => Ok(table.live(parent)?.is_some_and(|it| it.attributes.is_dir())),
        None => Ok(true),
    }
}

/// Gives a draft its name, unless that name has changed since. Returns whether it did.
fn name(files: &Files, table: &mut Session<'_>, path: &Path) -> Result<bool> {
    let old = table.get(path)?;
    let live = old.clone().and_then(Named::live);
    let is_file = live
        .as_ref()
        .is_none_or(|it| it.attributes.kind().is_file());
    let Some(draft) = (table.draft(path)?).filter(|it| is_file && it.builds_on(live.as_ref()))
    else {
        return Ok(false);
    };
    if !has_parent(table, path)? {
        return Ok(false);
    }
    let (upload, own) = (
        Upload::of_draft(files, table.tail(path, &draft)?),
        draft.entry.attributes,
    );
    // A program was writing the file anew, so the row may have its only whole version.
    if let Some(whole) = live.as_ref().filter(|it| it.attributes.len > own.len) {
        if !crate::kept::has_room(&files.settings.data_dir, whole.stored_len()) {
            return Ok(false);
        }
        let kept = files.unclosed_keeper.lock().place_for(path)?;
        files.copy_out(table, whole, &kept)?;
    }
    // The row has each change of the mode and the owner at once.
    let attributes = Attributes {
        len: own.len,
        mtime_ns: own.mtime_ns,
        ..live.map_or(own, |it| it.attributes)
    };
    let entry = draft.entry.with_attributes(attributes);
    upload.name(table, path, old.as_ref(), entry).map(|_| true)
}
