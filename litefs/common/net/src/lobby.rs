//! Connections that have proved nothing yet. When there are too many, the oldest has to go, so
//! silent strangers cannot use up the connections that nodes need.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

/// Holds a bounded number of connections.
#[derive(Debug, Clone)]
pub struct Lobby {
    capacity: usize,
    slots: Arc<Mutex<LobbySlots>>,
}

#[derive(Debug, Default)]
struct LobbySlots {
    last_no: u64,
    taken: BTreeMap<u64, CancellationToken>,
}

/// A connection's place in the lobby, until it is dropped.
#[derive(Debug)]
pub struct LobbySlot {
    no: u64,
    slots: Arc<Mutex<LobbySlots>>,
}

impl Lobby {
    /// Makes an empty lobby.
    #[must_use]
    pub fn new(capacity: usize) -> Lobby {
        Lobby {
            capacity,
            slots: Arc::default(),
        }
    }

    /// Seats a new connection; `evicted` is cancelled if it has to make room.
    #[must_use]
    pub fn enter(&self, evicted: CancellationToken) -> LobbySlot {
        let mut slots = self.slots.lock();
        if slots.taken.len() >= self.capacity
            && let Some((_, oldest)) = slots.taken.pop_first()
        {
            oldest.cancel();
        }
        slots.last_no += 1;
        let no = slots.last_no;
        slots.taken.insert(no, evicted);
        LobbySlot {
            no,
            slots: self.slots.clone(),
        }
    }
}

impl Drop for LobbySlot {
    fn drop(&mut self) {
        self.slots.lock().taken.remove(&self.no);
    }
}
