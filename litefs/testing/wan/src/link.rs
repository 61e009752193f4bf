//! The fate of a packet between two hosts. Time and chance come from the caller.

use std::time::Duration;

use crate::Region;

/// One direction between two hosts. The default has no delay and no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Link {
    /// Half of the round trip.
    pub delay: Duration,
    /// Each packet is later by up to so much. Packets keep their order.
    pub jitter: Duration,
    /// The share of packets that are lost, from 0 to 1.
    pub loss: f64,
    /// A limit of the bandwidth.
    pub narrow: Option<Narrow>,
}

/// A bottleneck with a queue in front of it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Narrow {
    /// The bandwidth, which must be above 0.
    pub mbit_per_second: f64,
    /// A packet that would wait longer in the queue is dropped.
    pub buffer: Duration,
}

impl Link {
    /// Returns a healthy link between two regions.
    pub fn between(from: Region, to: Region) -> Link {
        Link {
            delay: from.round_trip(to) / 2,
            ..Link::default()
        }
    }
}

impl Narrow {
    /// Returns how long the bottleneck is busy with so many bytes.
    pub fn time_for(&self, len: usize) -> Duration {
        Duration::from_secs_f64(len as f64 * 8.0 / (self.mbit_per_second * 1e6))
    }
}

/// A link, and the traffic on it. Times count from any fixed moment.
#[derive(Debug, Clone, Default)]
pub struct Wire {
    /// A change affects only the packets that are sent after it.
    pub link: Link,
    /// All packets are lost.
    pub is_cut: bool,
    free_at: Duration,
    last_arrival: Duration,
    sent_len: u64,
}

impl Wire {
    /// Returns when a packet arrives, or `None` if it is lost. `chance` draws from 0 up to 1.
    pub fn send(
        &mut self,
        now: Duration,
        len: usize,
        mut chance: impl FnMut() -> f64,
    ) -> Option<Duration> {
        if self.is_cut || chance() < self.link.loss {
            return None;
        }
        let begin = self.free_at.max(now);
        self.free_at = match self.link.narrow {
            Some(narrow) if begin - now > narrow.buffer => return None,
            Some(narrow) => begin + narrow.time_for(len),
            None => begin,
        };
        let arrival = self.free_at + self.link.delay + self.link.jitter.mul_f64(chance());
        self.last_arrival = self.last_arrival.max(arrival);
        self.sent_len += len as u64;
        Some(self.last_arrival)
    }

    /// Returns the bytes of all packets that were not lost.
    pub fn sent_len(&self) -> u64 {
        self.sent_len
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn a_narrow_link_queues_packets_until_its_buffer_is_full() {
        let mut wire = Wire::default();
        wire.link.delay = 50 * MS;
        wire.link.narrow = Some(Narrow {
            mbit_per_second: 1.0,
            buffer: 20 * MS,
        });
        let arrivals = [0, 0, 0, 0, 10].map(|at| wire.send(at * MS, 1250, || 0.5));
        let expected = [Some(60), Some(70), Some(80), None, Some(90)];
        assert_eq!(arrivals, expected.map(|at| at.map(|at| at * MS)));
        assert_eq!(wire.sent_len(), 5000);
    }

    #[test]
    fn jitter_keeps_packets_in_order() {
        let mut wire = Wire::default();
        wire.link.jitter = 100 * MS;
        assert_eq!(wire.send(Duration::ZERO, 1, || 0.5), Some(50 * MS));
        assert_eq!(wire.send(MS, 1, || 0.0), Some(50 * MS));
    }

    #[test]
    fn a_link_loses_its_share_and_a_cut_loses_all() {
        let mut wire = Wire::default();
        wire.link.loss = 0.1;
        assert_eq!(wire.send(MS, 1, || 0.09), None);
        assert_eq!(wire.send(MS, 1, || 0.11), Some(MS));
        wire.is_cut = true;
        assert_eq!(wire.send(MS, 1, || 0.11), None);
    }
}
