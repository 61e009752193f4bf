//! The files of a backup, its URL, and the times and TXIDs of a restore.

use std::io::Write;

use litefs_ltx::{Decoder, StreamReader};

use crate::{MIB, Target};

/// No parser panics. A file that is read as a stream gives the pages that it gives in memory.
pub const BACKUP: Target = Target {
    check,
    seeds,
    // A file of records is unpacked into memory, up to its limit.
    fixed_bytes: 100 * MIB,
};

fn streamed(input: &[u8]) -> std::io::Result<Vec<u8>> {
    let mut reader = StreamReader::new(input)?;
    let (mut page, mut sums) = (vec![0; reader.header().page_size.len()], Vec::new());
    while let Some(pgno) = reader.next_page(&mut page)? {
        sums.extend(litefs_ltx::page_checksum(pgno, &page).get().to_be_bytes());
    }
    reader.finish().map(|()| sums)
}

fn check(input: &[u8]) -> Option<()> {
    let streamed = streamed(input);
    if let (Ok(streamed), Ok(_)) = (&streamed, litefs_ltx::verify(input)) {
        let mut decoder = Decoder::new(input).unwrap();
        let (mut page, mut sums) = (vec![0; decoder.header().page_size.len()], Vec::new());
        while let Some(pgno) = decoder.next_page(&mut page).unwrap() {
            sums.extend(litefs_ltx::page_checksum(pgno, &page).get().to_be_bytes());
        }
        assert_eq!(*streamed, sums);
    }
    (litefs_backup::parse_anything(input) || streamed.is_ok()).then_some(())
}

fn seeds() -> Vec<Vec<u8>> {
    let mut files = crate::ltx::history(2);
    let mut frame = lz4_flex::frame::FrameEncoder::new(Vec::new());
    for file in &files {
        frame.write_all(&[0; 8]).unwrap();
        frame
            .write_all(&u32::try_from(file.len()).unwrap().to_be_bytes())
            .unwrap();
        frame.write_all(file).unwrap();
    }
    files.push(frame.finish().unwrap());
    let texts = [
        "s3://bucket/a%20b?endpoint=http://127.0.0.1:9000&region=auto",
        "abs://account@box/path",
        "2026-12-01 14:00:05 +01:00",
        "yesterday 9:30 UTC",
        "1h 30 minutes ago",
        "000000000000002a/8000000000000001",
        r#"{"format":1,"writer":{"cluster":"c","epoch":1,"url":"","app":"","process":"p"},
            "checkedMs":1,"faults":{},"databases":{"a":{"line":2,"verified":0}}}"#,
    ];
    files.extend(texts.map(Vec::from));
    files
}
