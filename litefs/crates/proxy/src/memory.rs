//! Remembers kinds of requests for a while, in bounded memory.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const MAX_COUNT: usize = 1024;

/// A set whose members expire. It stores their hashes, under a key that clients cannot know.
pub(super) struct Memory {
    lifetime: Duration,
    hasher: RandomState,
    /// When each member expires. A leaf lock.
    ends: Mutex<HashMap<u64, Instant>>,
}

impl Memory {
    pub(super) fn new(lifetime: Duration) -> Memory {
        Memory {
            lifetime,
            hasher: RandomState::new(),
            ends: Mutex::default(),
        }
    }

    pub(super) fn contains(&self, key: impl Hash, now: Instant) -> bool {
        let ends = self.ends.lock();
        !ends.is_empty() && (ends.get(&self.hasher.hash_one(key))).is_some_and(|end| now < *end)
    }

    /// Adds or renews a member. A full set forgets its oldest.
    pub(super) fn insert(&self, key: impl Hash, now: Instant) {
        let mut ends = self.ends.lock();
        ends.insert(self.hasher.hash_one(key), now + self.lifetime);
        if ends.len() > MAX_COUNT
            && let Some((&oldest, _)) = ends.iter().min_by_key(|(_, end)| **end)
        {
            ends.remove(&oldest);
        }
    }

    pub(super) fn remove(&self, key: impl Hash) {
        self.ends.lock().remove(&self.hasher.hash_one(key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_bounded_in_number_and_time() {
        let (lifetime, now) = (Duration::from_secs(9), Instant::now());
        let memory = Memory::new(lifetime);
        memory.insert("first", now);
        let later = now + Duration::from_secs(1);
        (0..MAX_COUNT).for_each(|i| memory.insert(i, later));
        assert!(!memory.contains("first", later) && memory.contains(7_usize, later));
        assert!(!memory.contains(7_usize, later + lifetime));
    }
}
