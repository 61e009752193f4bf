//! The newest packed ranges of a node. All its replicas share them.

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicI64, Ordering};

use bytes::Bytes;
use litefs_ltx::{Decoder, Pgno, Pos};
use parking_lot::Mutex;

use super::format::{self, LARGE_LEN};
use crate::range::{LtxRange, RangeMeta};
use litefs_base::{DbName, clock};
use litefs_txlog::SharedBytes;

/// The most memory that the cache takes.
const MAX_LEN: usize = 8 << 20;
/// The memory of an entry beside its bytes.
const ENTRY_LEN: usize = 256;
/// How long deltas are made after the last sign of a far node. It may be about to connect again.
const WANTED_MS: i64 = 10 * 60 * 1000;
/// A range with more bytes of pages is not packed, because the stream waits meanwhile. Only
/// compaction makes such ranges, and it compresses them.
const MAX_RAW_LEN: usize = 80 << 20;
/// A range with more bytes of pages gets no delta, because a program may be waiting.
const MAX_DELTA_RAW_LEN: usize = 4 << 20;

/// Whether a packed range may refer to old pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Packing {
    /// It needs nothing else.
    Alone,
    /// Its receiver is at the position where the range begins.
    Delta,
}

type Key = (DbName, Pos, Pos);

fn key_of(db: &DbName, meta: &RangeMeta) -> Key {
    (db.clone(), meta.pre_pos(), meta.post_pos())
}

/// The newest deltas, within [`MAX_LEN`].
#[derive(Debug, Default)]
pub struct PackedRanges {
    /// Milliseconds since 1970.
    wanted_until_ms: AtomicI64,
    /// A leaf lock.
    entries: Mutex<Entries>,
    /// The large ranges that senders hold. Held while one is packed, so that the next sender finds
    /// it. A leaf lock.
    large: Mutex<SharedBytes<Key>>,
}

#[derive(Debug, Default)]
struct Entries {
    by_key: HashMap<Key, Bytes>,
    oldest_first: VecDeque<Key>,
    len: usize,
}

impl PackedRanges {
    /// Notes that the cluster has a far node, so that commits get deltas.
    pub fn want(&self) {
        let until_ms = clock::wall_ms() + WANTED_MS;
        self.wanted_until_ms.store(until_ms, Ordering::Relaxed);
    }

    /// Returns whether the cluster has a far node.
    #[must_use]
    pub fn is_wanted(&self) -> bool {
        let until_ms = self.wanted_until_ms.load(Ordering::Relaxed);
        until_ms != 0 && clock::wall_ms() < until_ms
    }

    /// Returns the shortest form of a range that is at hand or can be made now.
    #[must_use]
    pub fn shortest(&self, db: &DbName, range: &LtxRange, packing: Packing) -> Bytes {
        let delta = (packing == Packing::Delta).then(|| self.get(db, &range.meta));
        let packed = delta.flatten().or_else(|| self.pack_alone(db, range));
        packed.unwrap_or_else(|| range.ltx.clone())
    }

    /// Caches a range as a delta against the previous versions of its pages, if the cluster has a
    /// distant node. `read_old` reads a page as it was before the range.
    pub fn keep_delta(
        &self,
        db: &DbName,
        meta: &RangeMeta,
        ltx: &[u8],
        read_old: &mut dyn FnMut(Pgno, &mut [u8]) -> bool,
    ) {
        if self.is_wanted()
            && raw_len(ltx).is_some_and(|len| len <= MAX_DELTA_RAW_LEN)
            && let Some(packed) = format::pack(meta, ltx, read_old)
        {
            self.put(db, meta, exact(packed));
        }
    }

    fn pack_alone(&self, db: &DbName, range: &LtxRange) -> Option<Bytes> {
        let pack = || format::pack(&range.meta, &range.ltx, &mut |_, _| false).map(exact);
        let raw_len = raw_len(&range.ltx)?;
        if raw_len <= LARGE_LEN {
            return pack();
        }
        if raw_len > MAX_RAW_LEN || format::is_smaller(range.ltx.len(), raw_len) {
            return None;
        }
        let key = key_of(db, &range.meta);
        let mut large = self.large.lock();
        match large.find(|known| *known == key) {
            Some((_, packed)) => Some(packed),
            None => Some(large.add(key, pack()?)),
        }
    }

    fn get(&self, db: &DbName, meta: &RangeMeta) -> Option<Bytes> {
        self.entries.lock().by_key.get(&key_of(db, meta)).cloned()
    }

    fn put(&self, db: &DbName, meta: &RangeMeta, packed: Bytes) {
        let key = key_of(db, meta);
        let entries = &mut *self.entries.lock();
        if packed.len() + ENTRY_LEN > MAX_LEN || entries.by_key.contains_key(&key) {
            return;
        }
        entries.len += packed.len() + ENTRY_LEN;
        entries.by_key.insert(key.clone(), packed);
        entries.oldest_first.push_back(key);
        while entries.len > MAX_LEN
            && let Some(oldest) = entries.oldest_first.pop_front()
        {
            let removed = entries.by_key.remove(&oldest);
            entries.len -= removed.map_or(0, |packed| packed.len() + ENTRY_LEN);
        }
    }
}

/// Returns how many bytes the pages of an LTX file have.
fn raw_len(ltx: &[u8]) -> Option<usize> {
    let decoder = Decoder::new(ltx).ok()?;
    Some(decoder.index().ok()?.entries().len() * decoder.header().page_size.len())
}

/// Frees the spare capacity, which the cache does not count.
fn exact(packed: Vec<u8>) -> Bytes {
    packed.into_boxed_slice().into()
}

#[cfg(test)]
mod tests {
    use super::super::tests::meta;
    use super::*;

    #[test]
    fn the_cache_stays_within_its_bound_and_keeps_the_newest_ranges() {
        let (cache, db) = (PackedRanges::default(), "a.db".parse().unwrap());
        let bytes = Bytes::from(vec![0; MAX_LEN]);
        let has = |txid| cache.get(&db, &meta(txid, 512)).is_some();
        for txid in 2..100 {
            let packed = bytes.slice(..1 << 20);
            cache.put(&db, &meta(txid, 512), packed);
        }
        cache.put(&db, &meta(100, 512), bytes);
        assert!((2..=100).filter(|txid| has(*txid)).eq(93..100));
    }
}
