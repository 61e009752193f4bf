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
    seats: Arc<Mutex<Seats>>,
}

#[derive(Debug, Default)]
struct Seats {
    last_no: u64,
    taken: BTreeMap<u64, CancellationToken>,
}

/// A connection's place in the lobby, until it is dropped.
#[derive(Debug)]
pub struct Seat {
    no: u64,
    seats: Arc<Mutex<Seats>>,
}

impl Lobby {
    /// Makes an empty lobby.
    #[must_use]
    pub fn new(capacity: usize) -> Lobby {
        Lobby {
            capacity,
            seats: Arc::default(),
        }
    }

    /// Seats a new connection; `evicted` is cancelled if it has to make room.
    #[must_use]
    pub fn enter(&self, evicted: CancellationToken) -> Seat {
        let mut seats = self.seats.lock();
        if seats.taken.len() >= self.capacity
            && let Some((_, oldest)) = seats.taken.pop_first()
        {
            oldest.cancel();
        }
        seats.last_no += 1;
        let no = seats.last_no;
        seats.taken.insert(no, evicted);
        Seat {
            no,
            seats: self.seats.clone(),
        }
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.seats.lock().taken.remove(&self.no);
    }
}
