//! Remembers which reads write, by the shape of their URLs. It does no I/O.
//!
//! A shape is a path whose ids are all alike, with the names in the query. Two paths that write and
//! differ in one segment give a further shape, with any text there. The first segment never varies
//! in that way: `/login` and `/logout` say nothing about `/about`.
//!
//! A replica cannot tell for certain which request has written, and many reads write only now and
//! then. So a shape is forwarded for a number of requests, and then tried here again. That number
//! grows if the try writes again.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};

use hyper::http::uri::PathAndQuery;
use parking_lot::Mutex;

const MAX_COUNT: usize = 2048;
/// Later segments do not vary.
const MAX_DEPTH: usize = 8;
/// A longer segment is an id.
const MAX_WORD_LEN: usize = 24;
/// So many reads in a row without a commit on the primary end the forwarding, by level.
const PATIENCE: [u32; 4] = [2, 16, 16, 128];
/// It also ends after so many requests, because on a busy primary every read sees a commit. The
/// first number is small: a read may only have run beside the write of another program.
const MAX_REQUEST_COUNT: [u32; 4] = [4, 32, 512, 4096];

/// The shapes. It stores their hashes, under a key that clients cannot know.
#[derive(Default)]
pub(super) struct Shapes {
    hasher: RandomState,
    /// A leaf lock.
    table: Mutex<Table>,
}

#[derive(Default)]
struct Table {
    entries: HashMap<u64, Entry>,
    /// Counts the uses of entries.
    clock: u64,
}

struct Entry {
    state: State,
    used_at: u64,
}

#[derive(Clone, Copy)]
enum State {
    /// One path of this shape has written, with this segment at the place that varies.
    Once(u64),
    Forwarded {
        level: usize,
        patience: u32,
        left_count: u32,
    },
    /// The next request is tried here.
    OnTrial { level: usize },
}

/// The hash of a shape, and that of the segment which varies in it.
type Key = (u64, Option<u64>);

impl Shapes {
    /// Notes that a read may have written on this replica.
    pub(super) fn suspect(&self, url: &PathAndQuery) {
        self.forward(url, 1);
    }

    /// Notes that a suspected read has run beside a commit on this primary. On a busy one each read
    /// does, so that raises no level: this node may be a replica soon.
    pub(super) fn suspect_still(&self, url: &PathAndQuery) {
        self.forward(url, 0);
    }

    fn forward(&self, url: &PathAndQuery, rise: usize) {
        let mut table = self.table.lock();
        for (key, segment) in self.keys(url) {
            let level = match (table.entries.get(&key).map(|entry| entry.state), segment) {
                (Some(State::Forwarded { .. }), _) => continue,
                (Some(State::OnTrial { level }), _) => (level + rise).min(PATIENCE.len() - 1),
                (Some(State::Once(first)), Some(segment)) if first != segment => 0,
                (_, Some(segment)) => {
                    table.set(key, State::Once(segment));
                    continue;
                }
                (_, None) => 0,
            };
            let state = State::Forwarded {
                level,
                patience: PATIENCE[level],
                left_count: MAX_REQUEST_COUNT[level],
            };
            table.set(key, state);
        }
    }

    /// Notes that a read has not written on this replica.
    pub(super) fn acquit(&self, url: &PathAndQuery) {
        self.change(url, |state| match state {
            State::OnTrial { .. } => None,
            state => Some(state),
        });
    }

    /// Returns whether a read is likely to write.
    pub(super) fn is_writing(&self, url: &PathAndQuery) -> bool {
        let table = self.table.lock();
        let is_forwarded = |(key, _): &Key| {
            (table.entries.get(key)).is_some_and(|it| matches!(it.state, State::Forwarded { .. }))
        };
        !table.entries.is_empty() && self.keys(url).iter().any(is_forwarded)
    }

    /// Notes whether there was a commit during a read that was likely to write.
    pub(super) fn note_outcome(&self, url: &PathAndQuery, has_committed: bool) {
        self.change(url, |state| {
            let State::Forwarded {
                level,
                patience,
                left_count,
            } = state
            else {
                return Some(state);
            };
            let patience = match has_committed {
                true => PATIENCE[level.max(1)],
                false => patience - 1,
            };
            Some(match patience == 0 || left_count == 1 {
                true => State::OnTrial { level },
                false => State::Forwarded {
                    level,
                    patience,
                    left_count: left_count - 1,
                },
            })
        });
    }

    fn change(&self, url: &PathAndQuery, next: impl Fn(State) -> Option<State>) {
        let mut table = self.table.lock();
        if table.entries.is_empty() {
            return;
        }
        for (key, _) in self.keys(url) {
            if let Some(state) = table.entries.remove(&key).and_then(|it| next(it.state)) {
                table.set(key, state);
            }
        }
    }

    fn keys(&self, url: &PathAndQuery) -> Vec<Key> {
        let pairs = url.query().into_iter().flat_map(|query| query.split('&'));
        let mut names = Vec::from_iter(pairs.filter_map(|pair| pair.split('=').next()));
        names.sort_unstable();
        names.dedup();
        let names = self.hasher.hash_one(names);
        let segments = url.path().split('/').skip(1);
        let words = Vec::from_iter(segments.map(|it| (!is_id(it)).then_some(it)));
        let varying = (1..words.len().min(MAX_DEPTH)).map(|index| {
            let shape = (names, &words[..index], &words[index + 1..]);
            let segment = self.hasher.hash_one(words[index]);
            (self.hasher.hash_one(shape), Some(segment))
        });
        let exact = (self.hasher.hash_one((names, &words)), None);
        varying.chain([exact]).collect()
    }
}

impl Table {
    /// A full table forgets the entry that was used longest ago.
    fn set(&mut self, key: u64, state: State) {
        self.clock += 1;
        let used_at = self.clock;
        self.entries.insert(key, Entry { state, used_at });
        if self.entries.len() > MAX_COUNT
            && let Some((&oldest, _)) = self.entries.iter().min_by_key(|(_, it)| it.used_at)
        {
            self.entries.remove(&oldest);
        }
    }
}

fn is_id(segment: &str) -> bool {
    segment.len() > MAX_WORD_LEN || segment.bytes().any(|byte| byte.is_ascii_digit())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url(text: &str) -> PathAndQuery {
        text.parse().unwrap()
    }

    fn after(suspects: &[&str]) -> Shapes {
        let shapes = Shapes::default();
        suspects.iter().for_each(|text| shapes.suspect(&url(text)));
        shapes
    }

    /// Returns how many requests go to the primary before one is tried here.
    fn forwarded_count(shapes: &Shapes, has_committed: bool) -> u32 {
        let mut count = 0;
        while shapes.is_writing(&url("/a")) {
            shapes.note_outcome(&url("/a"), has_committed);
            count += 1;
        }
        count
    }

    #[test]
    fn a_busy_primary_forwards_few_reads_once_it_is_a_replica() {
        let (shapes, url) = (Shapes::default(), PathAndQuery::from_static("/"));
        for _ in 0..1000 {
            shapes.note_outcome(&url, true);
            shapes.suspect_still(&url);
            assert!(shapes.is_writing(&url));
        }
        (0..MAX_REQUEST_COUNT[0]).for_each(|_| shapes.note_outcome(&url, true));
        assert!(!shapes.is_writing(&url));
    }

    #[test]
    fn a_read_that_wrote_stands_for_all_of_its_shape_and_for_no_other() {
        for (suspects, next, want) in [
            (&["/notes/2"][..], "/notes/31", true),
            (&["/notes/2/edit"], "/notes/9f1c-77/edit", true),
            (&["/notes/2/edit"], "/notes/2", false),
            (&["/notes/2"], "/notes/new", false),
            (&["/notes/2"], "/notes", false),
            (&["/search?q=a&page=1"], "/search?page=7&q=b", true),
            (&["/search?q=a"], "/search", false),
            (&["/blog/one", "/blog/one"], "/blog/three", false),
            (&["/blog/one", "/blog/two"], "/blog/three", true),
            (&["/u/ann/seen", "/u/bob/seen"], "/u/eve/seen", true),
            (&["/u/ann/seen", "/u/bob/seen"], "/u/eve/posts", false),
            (&["/login", "/logout"], "/about", false),
        ] {
            let is_writing = after(suspects).is_writing(&url(next));
            assert_eq!(is_writing, want, "{next} after {suspects:?}");
        }
    }

    #[test]
    fn a_wrong_suspicion_costs_two_requests() {
        let shapes = after(&["/a"]);
        assert_eq!(forwarded_count(&shapes, false), 2);
        shapes.acquit(&url("/a"));
        shapes.suspect(&url("/a"));
        assert_eq!(forwarded_count(&shapes, false), 2);
    }

    #[test]
    fn a_wrong_suspicion_costs_four_requests_if_the_primary_is_busy() {
        let shapes = after(&["/a"]);
        for _ in 0..3 {
            assert_eq!(forwarded_count(&shapes, true), 4);
            shapes.acquit(&url("/a"));
            shapes.suspect(&url("/a"));
        }
    }

    #[test]
    fn a_read_that_always_writes_is_tried_here_ever_more_rarely() {
        for (has_committed, want) in [
            (true, [4, 32, 512, 4096, 4096]),
            (false, [2, 16, 16, 128, 128]),
        ] {
            let shapes = Shapes::default();
            let counts = [(); 5].map(|()| {
                shapes.suspect(&url("/a"));
                forwarded_count(&shapes, has_committed)
            });
            assert_eq!(counts, want);
        }
    }

    #[test]
    fn clients_cannot_grow_the_table() {
        let shapes = Shapes::default();
        (0..3000).for_each(|no| shapes.suspect(&url(&format!("/a/b?name{no}"))));
        assert_eq!(shapes.table.lock().entries.len(), MAX_COUNT);
    }
}
