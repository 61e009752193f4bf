//! Receives the file of an import, and refuses early what cannot become a database here.

use std::fs::File;
use std::io::{self, ErrorKind, Read};

use litefs_sqlite_format::header::{DB_HEADER_LEN, DbHeader};

use litefs_base::DbName;
use litefs_rpc::NodeError;

/// Writes an upload into `file`, and returns its header.
pub(super) fn receive(
    db: &DbName,
    bytes: &mut dyn Read,
    file: &mut File,
) -> Result<DbHeader, NodeError> {
    let failed = |source| NodeError::io(format!("import {db}"), source);
    let mut head = Vec::new();
    bytes
        .take(DB_HEADER_LEN as u64)
        .read_to_end(&mut head)
        .map_err(failed)?;
    let header = DbHeader::parse(&head).ok_or_else(|| NodeError::BadDatabase {
        db: db.clone(),
        why: match head.len() {
            DB_HEADER_LEN => "it is not a SQLite database".to_owned(),
            _ => "it is shorter than a header".to_owned(),
        },
    })?;
    let stated_len =
        u64::from(header.page_count_in_header.unwrap_or(0)) * u64::from(header.page_size.get());
    let len = copy_within_free_space(&mut head.chain(bytes), file, stated_len).map_err(failed)?;
    // SQLite reads the rest of a short last page as zeros, and its own checks may pass.
    let whole_len = match stated_len {
        0 => len.next_multiple_of(header.page_size.get().into()),
        stated => stated,
    };
    if len < whole_len {
        let (db, why) = (
            db.clone(),
            format!("it is cut short: {len} of {whole_len} bytes"),
        );
        return Err(NodeError::BadDatabase { db, why });
    }
    Ok(header)
}

/// An import is on the disk twice before it is done, so it must leave as much room as it takes.
/// The free space is read again for each part, since other imports and programs use it too.
fn copy_within_free_space(from: &mut dyn Read, to: &mut File, stated_len: u64) -> io::Result<u64> {
    const PART_LEN: u64 = 1 << 20;
    let mut len = 0;
    loop {
        let disk = rustix::fs::fstatvfs(&*to)?;
        let max_len = u64::midpoint(disk.f_bfree.saturating_mul(disk.f_frsize), len);
        // Some file systems report no size.
        if disk.f_blocks > 0 && len.max(stated_len) > max_len {
            let why =
                format!("it is larger than half of the free space in data.dir, {max_len} bytes");
            return Err(io::Error::new(ErrorKind::StorageFull, why));
        }
        match io::copy(&mut from.take(PART_LEN), to)? {
            0 => return Ok(len),
            copied => len += copied,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upload_that_is_cut_short_is_refused() {
        let mut db = rusqlite::Connection::open_in_memory().unwrap();
        db.execute_batch("CREATE TABLE t AS SELECT randomblob(30000)")
            .unwrap();
        let whole = db.serialize("main").unwrap().to_vec();
        for missing in [0, 1, 1000, 4096] {
            let mut bytes = &whole[..whole.len() - missing];
            let got = receive(
                &"a.db".parse().unwrap(),
                &mut bytes,
                &mut tempfile::tempfile().unwrap(),
            );
            let refusal = got
                .err()
                .map(|error| error.to_string().contains("cut short"));
            assert_eq!(refusal, (missing > 0).then_some(true));
        }
    }
}
