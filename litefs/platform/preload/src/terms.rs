//! The terms on which a process uses the mount. It asks for them once, at its first lock there.

use core::cell::UnsafeCell;
use core::ops::RangeInclusive;
use core::sync::atomic::{AtomicU64, Ordering};

use crate::atomic::update;

/// The mount's response. `Calls::of` in litefs/app/node/src/calls.rs writes it.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct Terms {
    pub(crate) flags: u8,
    name_len: u8,
    request_len: u8,
    unused: u8,
    /// The port at which the proxy reaches the program.
    pub(crate) served_port: u16,
    /// The first and the last port that the kernel gives to a connection that goes out.
    outgoing_ports: [u16; 2],
    name: [u8; 64],
    request: [u8; 182],
}

/// The mount wants to hear of write locks.
pub(crate) const TELLS: u8 = 1;
/// Calls wait for commits.
pub(crate) const WAITS: u8 = 2;
/// They also wait for the commits of other processes, which this one may have read.
pub(crate) const WAITS_FOR_READS: u8 = 4;

impl Terms {
    pub(crate) const NONE: Terms = Terms {
        flags: 0,
        name_len: 0,
        request_len: 0,
        unused: 0,
        served_port: 0,
        outgoing_ports: [0; 2],
        name: [0; 64],
        request: [0; 182],
    };

    pub(crate) fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    pub(crate) fn outgoing_ports(&self) -> RangeInclusive<u16> {
        let [first, last] = self.outgoing_ports;
        first..=last
    }

    /// Returns the name of the node's abstract socket.
    pub(crate) fn socket_name(&self) -> &[u8] {
        self.name.get(..self.name_len.into()).unwrap_or_default()
    }

    /// Returns the HTTP request that waits for this process's commits.
    pub(crate) fn request(&self) -> &[u8] {
        (self.request.get(..self.request_len.into())).unwrap_or_default()
    }

    #[cfg(test)]
    pub(crate) fn with(name: &str, request: &str, outgoing_ports: [u16; 2]) -> Terms {
        let mut terms = Terms {
            name_len: name.len().try_into().unwrap(),
            request_len: request.len().try_into().unwrap(),
            outgoing_ports,
            ..Terms::NONE
        };
        terms.name[..name.len()].copy_from_slice(name.as_bytes());
        terms.request[..request.len()].copy_from_slice(request.as_bytes());
        terms
    }
}

const UNKNOWN: u64 = 0;
const WRITING: u64 = 1;
const KNOWN: u64 = 2;

/// A value that is written once. No thread waits for it, because it may have interrupted the writer.
struct Kept(AtomicU64, UnsafeCell<Terms>);

// SAFETY: only the thread that has set `WRITING` writes, and others read only after `KNOWN`.
unsafe impl Sync for Kept {}

static KEPT: Kept = Kept(AtomicU64::new(UNKNOWN), UnsafeCell::new(Terms::NONE));

/// Returns the terms, once this process or its parent has used the mount.
pub(crate) fn known() -> Option<&'static Terms> {
    // SAFETY: see `Kept`.
    (KEPT.0.load(Ordering::Acquire) == KNOWN).then(|| unsafe { &*KEPT.1.get() })
}

/// Keeps the first terms that it is given.
pub(crate) fn keep(terms: &Terms) {
    if update(&KEPT.0, |state| state.max(WRITING)) == UNKNOWN {
        // SAFETY: see `Kept`.
        unsafe { KEPT.1.get().write(*terms) };
        KEPT.0.store(KNOWN, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use std::mem::offset_of;

    use super::*;

    #[test]
    fn the_fields_are_where_the_node_writes_them() {
        let offsets = [
            offset_of!(Terms, served_port),
            offset_of!(Terms, outgoing_ports),
            offset_of!(Terms, name),
            offset_of!(Terms, request),
            size_of::<Terms>(),
        ];
        assert_eq!(offsets, [4, 6, 10, 74, 256]);
    }
}
