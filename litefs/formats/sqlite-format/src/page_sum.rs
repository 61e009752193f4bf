//! Checksums that SQLite's extension `cksumvfs` keeps in the last 8 bytes of each page.
//!
//! | offset from the end | length | field |
//! |---|---|---|
//! | 8 | 4 | sum of the even words and, after each, of the other sum |
//! | 4 | 4 | sum of the odd words and, after each, of the other sum |
//!
//! Words and sums have 32 bits and are little-endian. A database has these checksums if its header
//! reserves exactly 8 bytes a page. The extension writes and checks them in the database file
//! alone: in a WAL a page has those of an earlier version, or none. Readers get SQLITE_IOERR_DATA
//! for a page of the file whose checksum is wrong. Source: `ext/misc/cksumvfs.c` in SQLite's source
//! tree; ncruces/go-sqlite3 does the same for all databases that have room for it.

use super::header::DbHeader;

const LEN: usize = 8;

fn sum_of(content: &[u8]) -> [u8; LEN] {
    let (mut even, mut odd) = (0u32, 0u32);
    for pair in content.as_chunks::<LEN>().0 {
        let (a, b) = pair.split_at(LEN / 2);
        let word = |bytes: &[u8]| bytes.first_chunk().map_or(0, |b| u32::from_le_bytes(*b));
        even = even.wrapping_add(word(a)).wrapping_add(odd);
        odd = odd.wrapping_add(word(b)).wrapping_add(even);
    }
    let mut sum = [0; LEN];
    sum[..LEN / 2].copy_from_slice(&even.to_le_bytes());
    sum[LEN / 2..].copy_from_slice(&odd.to_le_bytes());
    sum
}

/// Returns whether a page ends in its checksum.
#[must_use]
pub fn is_right(page: &[u8]) -> bool {
    page.split_last_chunk::<LEN>()
        .is_some_and(|(content, sum)| *sum == sum_of(content))
}

/// Writes the checksum of a page into its last bytes.
pub fn put(page: &mut [u8]) {
    if let Some((content, sum)) = page.split_last_chunk_mut::<LEN>() {
        *sum = sum_of(content);
    }
}

/// Returns whether the pages of a database have checksums, by its first page in the database file:
/// there is room for them, and it has the right one. Other extensions may use the room otherwise.
#[must_use]
pub fn are_kept(first_page: &[u8]) -> bool {
    DbHeader::parse(first_page).is_some_and(|header| {
        usize::from(header.reserved) == LEN
            && header.page_size.len() == first_page.len()
            && is_right(first_page)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_changed_byte_makes_the_checksum_wrong() {
        let mut page: Vec<u8> = (0..512u32).map(|i| i.to_le_bytes()[0]).collect();
        assert!(!is_right(&page));
        put(&mut page);
        assert!(is_right(&page));
        // Computed by the C code of the extension.
        assert_eq!(page[504..], [24, 252, 207, 99, 136, 187, 56, 103]);
        for at in [0, 100, 503, 504, 511] {
            page[at] ^= 1;
            assert!(!is_right(&page), "byte {at}");
            page[at] ^= 1;
        }
        assert!(!is_right(&page[..4]));
    }
}
