//! Keeps the last result of a computation, for the many requests between two commits.

use parking_lot::Mutex;

/// The last key, and its value. A leaf lock.
pub(super) struct Last<K, V>(Mutex<Option<(K, V)>>);

impl<K, V> Default for Last<K, V> {
    fn default() -> Last<K, V> {
        Last(Mutex::new(None))
    }
}

impl<K: PartialEq, V: Clone> Last<K, V> {
    /// Returns the value of a key. The result of `make` must depend on the key alone.
    pub(super) fn get(&self, key: K, make: impl FnOnce(&K) -> V) -> V {
        match &mut *self.0.lock() {
            Some((known, value)) if *known == key => value.clone(),
            last => {
                let value = make(&key);
                last.insert((key, value)).1.clone()
            }
        }
    }
}
