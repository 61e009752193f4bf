//! Tells a replica which files must be in place before the next rows (INV-FILES-2).

use std::collections::HashMap;

use litefs_ltx::{Pos, Txid};

use super::Writer;
use crate::FilesNeeded;
use litefs_base::{DatabaseFilter, DbName};

/// What one replica has been told about the database of files.
#[derive(Debug)]
pub(super) struct SentNeeds {
    follows_files: bool,
    /// Where the replica had that database when it connected.
    began_at: Txid,
    sent: HashMap<u16, Pos>,
}

impl SentNeeds {
    pub(super) fn new(filter: &DatabaseFilter, had: &[(DbName, Pos)]) -> SentNeeds {
        let files = had.iter().find(|(db, _)| db.is_files());
        SentNeeds {
            follows_files: filter.matches(&DbName::files()),
            began_at: files.map_or(Txid::ZERO, |(_, pos)| pos.txid),
            sent: HashMap::new(),
        }
    }

    /// Returns the position to name, unless the stream has it already.
    ///
    /// A replica believes a position if it is exactly there, or once this stream has led it there.
    /// It could not recognise one from before its own.
    fn due(&mut self, stream: u16, needed: FilesNeeded) -> Option<Pos> {
        let pos = match needed.last_name.txid > self.began_at {
            true => needed.last_name,
            false => needed.end,
        };
        (self.sent.insert(stream, pos) != Some(pos)).then_some(pos)
    }
}

impl Writer {
    /// Call it after records or pages were read, and before they are sent.
    pub(super) fn send_needed_files(&mut self, stream: u16) {
        let needed = (self.needs.follows_files).then(|| self.sender.source.files_needed());
        let Some(needed) = needed.flatten() else {
            return;
        };
        if self.session.name(stream).is_some_and(|db| !db.is_files())
            && let Some(files) = self.needs.due(stream, needed)
        {
            self.session.after(stream, files);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pos(txid: u64) -> Pos {
        Pos {
            txid: Txid(txid),
            post_apply_checksum: litefs_ltx::Checksum::new(txid),
        }
    }

    #[test]
    fn rows_wait_for_names_and_not_for_the_pieces_of_an_unfinished_file() {
        let mut needs = SentNeeds {
            follows_files: true,
            began_at: Txid(5),
            sent: HashMap::new(),
        };
        let needed = |last_name, end| FilesNeeded {
            last_name: pos(last_name),
            end: pos(end),
        };
        assert_eq!(needs.due(1, needed(4, 6)), Some(pos(6)));
        assert_eq!(needs.due(1, needed(7, 9)), Some(pos(7)));
        assert_eq!(needs.due(1, needed(7, 12)), None);
        assert_eq!(needs.due(2, needed(7, 12)), Some(pos(7)));
    }
}
