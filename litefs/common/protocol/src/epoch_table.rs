//! Where each epoch began in the history of a database. It decides without I/O.
//!
//! A position names a state, and not a commit. The same statement on the same state gives the same
//! position, so two primaries that each raise a counter reach one position with two commits.
//!
//! INV-LOST-5: a commit is known by its epoch and its TXID. Two histories that have the same epoch
//! at a TXID have the same commits up to there, as two logs of Raft do (section 5.3 of its paper).
//!
//! Format of the file and of the frame: docs/internals/formats/epochs.md.

use litefs_ltx::Txid;
use litefs_mutation::mutated;

/// The most entries of a table. The epochs of older commits are forgotten.
pub const MAX_STARTS: usize = 32;
/// The epoch of commits whose epoch is not known.
const UNKNOWN: u64 = 0;
/// Marks a number that stands for a borrower's commits which no primary has accepted.
const PRIVATE: u64 = 1 << 63;

const MAGIC: &[u8; 4] = b"LFE1";

/// The first commit of an epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Start {
    /// The TXID of that commit.
    pub first: Txid,
    /// The epoch of this and the following commits, or zero if it is not known.
    pub epoch: u64,
}

/// Whether two histories have the same commit at a TXID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Descent {
    /// Both have it from one epoch.
    Shared,
    /// They have it from two epochs, so these are two commits.
    Parted,
    /// One of them does not know the epoch.
    Unknown,
}

impl Descent {
    /// Compares the epochs of two commits with the same TXID.
    #[must_use]
    pub fn between(ours: Option<u64>, theirs: Option<u64>) -> Descent {
        match ours.zip(theirs) {
            _ if mutated!(KnownByPosition) => Descent::Shared,
            Some((ours, theirs)) if ours == theirs => Descent::Shared,
            Some(_) => Descent::Parted,
            None if mutated!(UnknownDescentCounts) => Descent::Shared,
            None => Descent::Unknown,
        }
    }
}

/// The starts of the epochs of one history, by ascending TXID. The last epoch has no end.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EpochTable(Vec<Start>);

impl EpochTable {
    /// Checks starts that come from a peer or a disk.
    ///
    /// # Errors
    /// They are too many, or out of order.
    pub fn new(starts: Vec<Start>) -> Result<EpochTable, String> {
        if starts.len() > MAX_STARTS {
            return Err(format!("{} epochs, at most {MAX_STARTS}", starts.len()));
        }
        match starts.is_sorted_by(|a, b| a.first < b.first) {
            true => Ok(EpochTable(starts)),
            false => Err("the TXIDs of the epochs do not ascend".to_owned()),
        }
    }

    /// Returns the entries, oldest first.
    #[must_use]
    pub fn starts(&self) -> &[Start] {
        &self.0
    }

    /// Returns the epoch in which a transaction was committed, if that is known.
    #[must_use]
    pub fn epoch_at(&self, txid: Txid) -> Option<u64> {
        Some(epoch_in(&self.0, txid)).filter(|epoch| *epoch != UNKNOWN)
    }

    /// Compares this history with another one at a TXID.
    #[must_use]
    pub fn descent_at(&self, txid: Txid, theirs: &EpochTable) -> Descent {
        match txid {
            Txid::ZERO => Descent::Shared,
            _ => Descent::between(self.epoch_at(txid), theirs.epoch_at(txid)),
        }
    }

    /// Notes that the commits after a TXID are of one epoch, or of an unknown one. Returns whether
    /// that is news.
    pub fn begin(&mut self, after: Txid, epoch: Option<u64>) -> bool {
        let (first, epoch) = (Txid::ZERO, epoch.unwrap_or(UNKNOWN));
        self.splice(after, &[Start { first, epoch }])
    }

    /// Notes that the commits after a TXID are those of another history. Returns whether that is
    /// news.
    pub fn follow(&mut self, after: Txid, theirs: &EpochTable) -> bool {
        self.splice(after, &theirs.0)
    }

    /// Gives the commits after a TXID an epoch that no other history has.
    pub fn disown(&mut self, after: Txid, random: u64) {
        self.begin(after, Some(PRIVATE | random));
    }

    /// Returns the last TXID before the commits that [`disown`](Self::disown) has set apart, if the
    /// history ends with such commits at `end`.
    #[must_use]
    pub fn disowned_after(&self, end: Txid) -> Option<Txid> {
        let last = self.0[..count_upto(&self.0, end)].last()?;
        (last.epoch & PRIVATE != 0).then(|| last.first.prev())
    }

    /// Returns the last TXID before the first commit that is known to be of a later epoch, if the
    /// history has one up to `end`.
    #[must_use]
    pub fn later_after(&self, epoch: u64, end: Txid) -> Option<Txid> {
        let mut starts = self.0[..count_upto(&self.0, end)].iter();
        let later = starts.find(|it| it.epoch & PRIVATE == 0 && it.epoch > epoch);
        later.map(|it| it.first.prev())
    }

    fn splice(&mut self, after: Txid, theirs: &[Start]) -> bool {
        let first = Txid(after.0.saturating_add(1));
        let (epoch, later) = (
            epoch_in(theirs, first),
            &theirs[count_upto(theirs, first)..],
        );
        if epoch_in(&self.0, first) == epoch && self.0[count_upto(&self.0, first)..] == *later {
            return false;
        }
        self.0.truncate(count_upto(&self.0, after));
        if epoch_in(&self.0, after) != epoch && first > after {
            self.0.push(Start { first, epoch });
        }
        self.0.extend(later);
        self.0.drain(..self.0.len().saturating_sub(MAX_STARTS));
        true
    }

    /// Returns the file. It is true of a log whose last record has at most the epoch `covers`.
    #[must_use]
    pub fn encode(&self, covers: u64) -> Vec<u8> {
        let starts = self.0.iter().flat_map(|start| [start.first.0, start.epoch]);
        let numbers = [covers, self.0.len() as u64].into_iter().chain(starts);
        let mut bytes = MAGIC.to_vec();
        bytes.extend(numbers.flat_map(u64::to_be_bytes));
        bytes.extend(crc32fast::hash(&bytes).to_be_bytes());
        bytes
    }

    /// Reads a file, and returns its table and the epoch that it covers. Bytes may follow the
    /// checksum, because a shorter table is written over a longer one.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<(EpochTable, u64)> {
        let (numbers, _) = bytes.strip_prefix(MAGIC)?.as_chunks();
        let mut numbers = numbers.iter().copied().map(u64::from_be_bytes);
        let covers = numbers.next()?;
        let count = (usize::try_from(numbers.next()?).ok()).filter(|n| *n <= MAX_STARTS)?;
        let start = |_| {
            let (first, epoch) = (Txid(numbers.next()?), numbers.next()?);
            Some(Start { first, epoch })
        };
        let table = EpochTable::new((0..count).map(start).collect::<Option<_>>()?).ok()?;
        bytes
            .starts_with(&table.encode(covers))
            .then_some((table, covers))
    }
}

/// Returns how many starts are not after a TXID.
fn count_upto(starts: &[Start], txid: Txid) -> usize {
    starts.partition_point(|start| start.first <= txid)
}

fn epoch_in(starts: &[Start], txid: Txid) -> u64 {
    (starts[..count_upto(starts, txid)].last()).map_or(UNKNOWN, |start| start.epoch)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns the table of a history whose commits have these epochs.
    fn of(epochs: &[u64]) -> EpochTable {
        let mut table = EpochTable::default();
        for (after, epoch) in (0..).zip(epochs) {
            table.begin(Txid(after), Some(*epoch));
        }
        table
    }

    #[test]
    fn a_later_epoch_begins_with_its_first_known_commit() {
        let table = of(&[2, 2, UNKNOWN, PRIVATE, 3, 4]);
        assert_eq!(table.later_after(2, Txid(6)), Some(Txid(4)));
        assert_eq!(table.later_after(2, Txid(4)), None);
        assert_eq!(table.later_after(4, Txid(6)), None);
    }

    #[test]
    fn two_histories_part_where_their_epochs_differ() {
        let (ours, theirs) = (of(&[0, 1, 1, 1]), of(&[1, 1, 2]));
        let found = [0, 1, 2, 3, 4].map(|txid| ours.descent_at(Txid(txid), &theirs));
        let (shared, parted) = (Descent::Shared, Descent::Parted);
        assert_eq!(found, [shared, Descent::Unknown, shared, parted, parted]);
    }

    #[test]
    fn a_full_table_forgets_its_oldest_epoch() {
        let table = of(&Vec::from_iter(1..=MAX_STARTS as u64 + 1));
        let epochs = [1, 2].map(|txid| table.epoch_at(Txid(txid)));
        assert_eq!(epochs, [None, Some(2)]);
    }

    #[test]
    fn disowned_commits_part_from_those_of_their_epoch() {
        let (mut ours, theirs) = (of(&[4, 4, 4]), of(&[4, 4, 4]));
        ours.disown(Txid(2), 4);
        assert_eq!(ours.descent_at(Txid(2), &theirs), Descent::Shared);
        assert_eq!(ours.descent_at(Txid(3), &theirs), Descent::Parted);
        let ends = [2, 3].map(|end| ours.disowned_after(Txid(end)));
        assert_eq!(ends, [None, Some(Txid(2))]);
    }

    #[test]
    fn a_file_of_version_1_is_read_and_no_damaged_one() {
        let bytes = include_bytes!("../../../testdata/epochs-v1.bin");
        assert_eq!(EpochTable::decode(bytes), Some((of(&[1, 1, 3]), 4)));
        for bit in 0..bytes.len() * 8 {
            let mut damaged = *bytes;
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(EpochTable::decode(&damaged), None);
            assert_eq!(EpochTable::decode(&bytes[..bit / 8]), None);
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: proptest::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn a_table_that_follows_another_has_the_epochs_of_both(
            ours in prop::collection::vec(0..4_u64, 12),
            theirs in prop::collection::vec(0..4_u64, 12),
            kept in 0..12_usize,
            rest: Vec<u8>,
        ) {
            let mut table = of(&ours);
            let is_news = table.follow(Txid(kept as u64), &of(&theirs));
            prop_assert_eq!(is_news, ours[kept..] != theirs[kept..]);
            prop_assert_eq!(&table, &of(&[&ours[..kept], &theirs[kept..]].concat()));
            let file = [table.encode(7), rest].concat();
            prop_assert_eq!(EpochTable::decode(&file), Some((table, 7)));
        }
    }
}
