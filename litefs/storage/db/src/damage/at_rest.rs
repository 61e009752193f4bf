//! Notes the size, time and change counter of a database file whose commits are all logged.
//!
//! A write changes these, and a failing disk does not. So a start that finds them unchanged knows
//! that no program has written the file since. The note is not synced: without it a start only
//! knows less. Format: docs/internals/formats/data-dir.md.

use std::path::PathBuf;

use litefs_ltx::Pos;

use super::steps;
use crate::files::inspect::has_sound_header;
use crate::{Content, Damage, Stamp};
use litefs_base::disk::OpenMode;
use litefs_base::files::read_small;

const COUNTER_LEN: usize = 4;

/// Leaves the inode out, because a copy of the volume has other inodes.
fn encode(pos: Pos, stamp: Stamp) -> Vec<u8> {
    let numbers = [
        pos.txid.0.to_be_bytes(),
        pos.post_apply_checksum.get().to_be_bytes(),
        stamp.size.to_be_bytes(),
        stamp.mtime.0.to_be_bytes(),
        stamp.mtime.1.to_be_bytes(),
    ];
    [numbers.as_flattened(), &stamp.counter].concat()
}

impl Damage {
    fn at_rest_path(&self) -> PathBuf {
        self.files.paths.meta.join("at-rest")
    }

    /// Writes the note. The file alone has the position.
    pub(crate) fn note_at_rest(&self, inner: &Content) {
        let now = inner.stamp.map(|stamp| (inner.pos, stamp));
        let is_sound = inner.page_count > 0 && inner.trouble.is_none();
        let is_new = std::mem::replace(&mut self.known.lock().at_rest, now) != now;
        let Some((pos, stamp)) = now.filter(|_| is_sound && is_new) else {
            return;
        };
        let disk = &self.files.node.disk;
        let written = disk
            .open(steps::NOTE, &self.at_rest_path(), OpenMode::Create)
            .and_then(|file| disk.write_all_at(steps::NOTE, &file, &encode(pos, stamp), 0));
        if let Err(error) = written {
            tracing::debug!(db = %self.files.name, %error, "cannot write the file `at-rest`");
        }
    }

    /// Returns whether the database file is as the note says, at the current position.
    pub(crate) fn is_as_noted(&self, inner: &Content) -> bool {
        let (Some(stamp), Ok(noted)) = (self.files.stamp(), read_small(self.at_rest_path())) else {
            return false;
        };
        let now = encode(inner.pos, stamp);
        noted == now
            || noted.starts_with(&now[..now.len() - COUNTER_LEN])
                && !has_sound_header(&self.files.paths.main)
    }
}
