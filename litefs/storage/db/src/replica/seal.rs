//! Tells whether a program has written the file of a read-only database (INV-FENCE-2).

use std::fs::File;
use std::io;

use litefs_sqlite_format::header::{DB_HEADER_LEN, DbHeader};

use crate::Stamp;
use litefs_base::files::read_full;

/// Identifies the state in which litefs left a replica's database file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Seal {
    stamp: Stamp,
    /// Each commit in a rollback mode changes a counter in here, also within one tick of the clock.
    pub(super) header: [u8; DB_HEADER_LEN],
}

impl Seal {
    pub(crate) fn header(&self) -> Option<DbHeader> {
        DbHeader::parse(&self.header)
    }

    pub(crate) fn of(main: &File) -> io::Result<Seal> {
        let mut header = [0; DB_HEADER_LEN];
        read_full(main, &mut header, 0)?;
        let stamp = Stamp::of_descriptor(main)?;
        Ok(Seal { stamp, header })
    }
}
