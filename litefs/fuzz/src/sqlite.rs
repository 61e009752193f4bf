//! SQLite's files. A program can write any bytes into them.

use litefs_ltx::{PageSize, Pgno};
use litefs_sqlite_format::header::{self, DB_MAGIC, DbHeader};
use litefs_sqlite_format::journal::{self, JOURNAL_MAGIC};
use litefs_sqlite_format::wal::{
    self, ByteOrder, WAL_FRAME_HEADER_LEN, WAL_HEADER_LEN, WalChecksum, WalFrameHeader, WalHeader,
    WalReader, WalSalts,
};
use litefs_sqlite_format::wal_index::{self, BLOCK_LEN, WalIndex, WalIndexHeader};

use crate::{MIB, Target, be32, put, tempdir};

/// The commits of a WAL, encoded again, are the beginning of the file.
pub const WAL: Target = Target {
    check: check_wal,
    seeds: || [ByteOrder::Little, ByteOrder::Big].map(wal_file).to_vec(),
    fixed_bytes: MIB,
};

/// The pages of a journal lie within it, and a rollback writes no others.
pub const JOURNAL: Target = Target {
    check: check_journal,
    seeds: || vec![journal_file()],
    fixed_bytes: MIB,
};

/// The walk of a database's freelist ends, and names only pages of the database.
pub const DB_HEADER: Target = Target {
    check: check_database,
    seeds: || vec![database()],
    fixed_bytes: MIB,
};

/// The header survives a round trip, and the two readers of frames agree. The input is the header,
/// the start of the page numbers, and the start of the hash table.
pub const WAL_INDEX: Target = Target {
    check: check_index,
    seeds: || vec![index(3)],
    fixed_bytes: MIB,
};

fn words(words: &[u32], len: usize) -> Vec<u8> {
    let mut bytes: Vec<u8> = words.iter().flat_map(|word| word.to_be_bytes()).collect();
    bytes.resize(len, 0);
    bytes
}

fn wal_header(order: ByteOrder) -> WalHeader {
    WalHeader {
        order,
        page_size: PageSize::new(512).unwrap(),
        checkpoint_seq: 0,
        salts: WalSalts(5, 6),
    }
}

fn wal_file(order: ByteOrder) -> Vec<u8> {
    let frame = |(pgno, commit)| words(&[pgno, commit, 5, 6, 1, 1], WAL_FRAME_HEADER_LEN + 512);
    [
        wal_header(order).encode().to_vec(),
        [(1, 0), (2, 2), (2, 2)].map(frame).concat(),
    ]
    .concat()
}

fn repair_wal(file: &mut [u8]) -> Option<()> {
    let order = [ByteOrder::Little, ByteOrder::Big][be32(file, 0)? as usize & 1];
    let mut sum = WalChecksum::default().update(order, file.get(..24)?);
    put(file, 24, &sum.encode())?;
    let frame_len = WAL_FRAME_HEADER_LEN + WalHeader::decode(file).ok()?.page_size.len();
    for frame in file[WAL_HEADER_LEN..].chunks_exact_mut(frame_len) {
        sum = sum
            .update(order, &frame[..8])
            .update(order, &frame[WAL_FRAME_HEADER_LEN..]);
        put(frame, 16, &sum.encode())?;
    }
    Some(())
}

fn reader_of(file: &[u8]) -> Option<(WalHeader, WalReader<'_>)> {
    let header = WalHeader::decode(file).ok()?;
    let reader = WalReader::new(header, header.start(), &file[WAL_HEADER_LEN..]);
    Some((header, reader))
}

fn check_wal(input: &[u8]) -> Option<()> {
    let _ = reader_of(input).map(|(_, mut reader)| reader.next_frame());
    let mut file = input.to_vec();
    repair_wal(&mut file)?;
    let (header, mut reader) = reader_of(&file).unwrap();
    let (mut again, mut sum) = (header.encode().to_vec(), header.checksum());
    while let Some(frame) = reader.next_frame() {
        assert_eq!(
            wal::frame_offset(header.page_size, frame.frame_no),
            again.len() as u64
        );
        let head = WalFrameHeader::next(
            &header,
            sum,
            frame.header.pgno,
            frame.header.commit,
            frame.data,
        );
        again.extend_from_slice(&head.encode());
        again.extend_from_slice(frame.data);
        sum = head.checksum;
        assert_eq!(reader.cursor().checksum, sum);
    }
    assert!(file.starts_with(&again) && reader.end().is_some());
    (again.len() > WAL_HEADER_LEN).then_some(())
}

/// Returns the first two pages of four. The second is a trunk of the freelist.
fn database() -> Vec<u8> {
    let first = words(
        &[0x0200_0101, 0x0040_2020, 0, 4, 2, 3],
        512 - DB_MAGIC.len(),
    );
    [&DB_MAGIC[..], &first, &words(&[0, 2, 3, 4], 512)].concat()
}

fn check_database(input: &[u8]) -> Option<()> {
    let leaves = journal::freelist_leaves(input).unwrap();
    let header = DbHeader::parse(input)?;
    assert!(header.page_size.get() - u32::from(header.reserved) >= 480);
    let page_count = header::page_count(&header, input.len() as u64);
    assert!(
        leaves
            .iter()
            .all(|leaf| (2..=page_count).contains(&leaf.get()))
    );
    if let Some(page) = input.get(..header.page_size.len()) {
        let _ = litefs_sqlite_format::page_sum::are_kept(page);
    }
    Some(())
}

/// Returns two segments and the name of a super-journal. The checksum of a record covers only every
/// 200th byte, so it needs no repair.
fn journal_file() -> Vec<u8> {
    let mut file = Vec::new();
    for (pgno, page) in (1..).zip(database().chunks(512)) {
        let head = words(&[1, 9, 4, 32, 512, 0, pgno], 28);
        file.extend([&JOURNAL_MAGIC[..], &head, page, &words(&[9], 28)].concat());
    }
    [
        &file[..],
        b"a",
        &words(&[1, b'a'.into()], 8),
        &JOURNAL_MAGIC,
    ]
    .concat()
}

fn check_journal(input: &[u8]) -> Option<()> {
    const PAGE_COUNT: u32 = 8;
    let name = journal::super_journal(input).unwrap();
    assert!(name.is_none_or(|name| input[..input.len() - 16].ends_with(&name)));
    let all = journal::journal_pages(input).ok()?;
    let changed = journal::changed_pages(input, PAGE_COUNT).unwrap();
    for (pgno, offset) in &all.pages {
        assert!(offset + u64::from(all.page_size.get()) <= input.len() as u64);
        let is_changed = changed.journaled_or_new.contains(pgno) || changed.leaves.contains(pgno);
        assert_eq!(is_changed, pgno.get() <= PAGE_COUNT);
    }
    let playback = journal::playback(input).unwrap();
    for page in &playback.pages {
        assert!(all.pages.contains(page) && page.0.get() <= playback.page_count);
    }
    playback.pages.first().map(drop)
}

const PAGE_NUMBERS_OFFSET: usize = 136;
const PAGE_NUMBERS_LEN: usize = 64;

/// Returns an input with three frames, whose header claims `mx_frame` of them.
pub(crate) fn index(mx_frame: u32) -> Vec<u8> {
    let header = WalIndexHeader {
        mx_frame,
        ..WalIndexHeader::of_empty(&wal_header(ByteOrder::NATIVE), 2)
    };
    let mut index = WalIndex::new(Vec::new());
    index.build([Pgno::ONE; 3], &header).unwrap();
    let shm = index.shm();
    [
        &header.encode(),
        &shm[PAGE_NUMBERS_OFFSET..][..PAGE_NUMBERS_LEN],
        &shm[BLOCK_LEN / 2..][..800],
    ]
    .concat()
}

fn check_index(input: &[u8]) -> Option<()> {
    let _ = WalIndexHeader::decode_copies(input);
    let (head, rest) = input.split_at_checked(wal_index::HEADER_LEN)?;
    let (numbers, slots) = rest.split_at_checked(PAGE_NUMBERS_LEN)?;
    let sum = WalChecksum::default().update(ByteOrder::NATIVE, &head[..40]);
    let head = [&head[..40], &sum.0.to_ne_bytes(), &sum.1.to_ne_bytes()].concat();
    let mut shm = vec![0; 2 * BLOCK_LEN];
    put(&mut shm, 0, &head.repeat(2))?;
    put(&mut shm, PAGE_NUMBERS_OFFSET, numbers)?;
    put(&mut shm, BLOCK_LEN / 2, slots)?;
    let mut index = WalIndex::new(shm);
    let header = index.header().ok()?;
    assert_eq!(WalIndexHeader::decode(&header.encode()).unwrap(), header);

    let (dir, last) = (tempdir(), header.mx_frame);
    std::fs::write(dir.path().join("shm"), index.shm()).unwrap();
    let file = std::fs::File::open(dir.path().join("shm")).unwrap();
    for first in [1, last].into_iter().filter(|_| last > 0) {
        let mapped: Option<Vec<Pgno>> = (first..=last).map(|no| index.page_of(no)).collect();
        assert_eq!(wal_index::read_pages(&file, first, last), mapped);
    }
    if let Some(frame_no) = index.find(Pgno::ONE, last).ok()? {
        assert!(frame_no <= last && index.page_of(frame_no) == Some(Pgno::ONE));
    }
    index.append(last + 1, Pgno::ONE).ok()?;
    assert_eq!(index.page_of(last + 1), Some(Pgno::ONE));
    Some(())
}
