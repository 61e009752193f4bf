//! Large buffers that several threads need at about the same time, held in memory once.

use std::sync::{Arc, Weak};

use bytes::Bytes;

/// Finds a buffer again for as long as some thread still uses it. It keeps none alive.
#[derive(Debug)]
pub struct SharedBytes<K>(Vec<(K, Weak<Bytes>)>);

struct Owner(Arc<Bytes>);

impl AsRef<[u8]> for Owner {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl<K> Default for SharedBytes<K> {
    fn default() -> SharedBytes<K> {
        SharedBytes(Vec::new())
    }
}

impl<K> SharedBytes<K> {
    /// Returns a buffer that is in use, with its key.
    pub fn find(&self, is_wanted: impl Fn(&K) -> bool) -> Option<(&K, Bytes)> {
        let mut wanted = self.0.iter().filter(|(key, _)| is_wanted(key));
        wanted.find_map(|(key, bytes)| Some((key, Bytes::from_owner(Owner(bytes.upgrade()?)))))
    }

    /// Adds a buffer. It can be found while the result, or a slice of that, is alive.
    pub fn add(&mut self, key: K, bytes: Bytes) -> Bytes {
        self.0.retain(|(_, bytes)| bytes.strong_count() > 0);
        let bytes = Arc::new(bytes);
        self.0.push((key, Arc::downgrade(&bytes)));
        Bytes::from_owner(Owner(bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_is_found_only_while_it_is_in_use() {
        let mut shared = SharedBytes::default();
        let slice = shared.add(1, vec![1, 2, 3].into()).slice(1..);
        let find = |wanted| shared.find(|key| *key == wanted).map(|(_, bytes)| bytes);
        assert_eq!(find(1).unwrap()[1..].as_ptr(), slice.as_ptr());
        assert!(find(2).is_none());
        drop(slice);
        assert!(find(1).is_none());
    }
}
