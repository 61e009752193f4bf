//! One processor's perf event, and the ring in which the kernel leaves its samples
//! (perf_event_open(2), "MMAP layout").

use std::ffi::CString;
use std::io;
use std::mem::offset_of;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, FromRawFd as _, OwnedFd};
use std::sync::atomic::{AtomicU64, Ordering};

use memmap2::{MmapOptions, MmapRaw};
use perf_event_open_sys::bindings::{self as abi, perf_event_attr, perf_event_mmap_page};
use perf_event_open_sys::{ioctls, perf_event_open};

/// Room for some 150 samples. It is a power of two, as the kernel demands.
const DATA_LEN: usize = 16 << 10;
/// A record begins with its type (4 bytes), flags (2) and length (2).
const HEADER_LEN: usize = 8;

#[derive(Debug)]
pub(super) struct Ring {
    /// A page of the kernel's counters, and then the data.
    map: MmapRaw,
    page_len: usize,
    event: OwnedFd,
}

impl Ring {
    /// Opens an event of a tracepoint on each processor that is online.
    pub(super) fn on_all_processors(id: u64, filter: &str) -> io::Result<Vec<Ring>> {
        let filter = CString::new(filter)?;
        // SAFETY: sysconf only returns a number.
        let count = unsafe { libc::sysconf(libc::_SC_NPROCESSORS_CONF) };
        let rings = (0..i32::try_from(count).unwrap_or(1)).map(|no| Ring::open(id, &filter, no));
        let is_offline = |error: &io::Error| error.raw_os_error() == Some(libc::ENODEV);
        (rings.filter(|ring| !ring.as_ref().is_err_and(is_offline)))
            .collect::<io::Result<_>>()
            .map_err(|error| io::Error::other(format!("cannot open a perf event: {error}")))
    }

    fn open(id: u64, filter: &CString, processor: i32) -> io::Result<Ring> {
        let mut attr = perf_event_attr {
            type_: abi::PERF_TYPE_TRACEPOINT,
            size: abi::PERF_ATTR_SIZE_VER0,
            config: id,
            sample_type: (abi::PERF_SAMPLE_TID | abi::PERF_SAMPLE_RAW).into(),
            ..perf_event_attr::default()
        };
        attr.__bindgen_anon_1.sample_period = 1;
        attr.__bindgen_anon_2.wakeup_events = 1;
        attr.set_disabled(1);
        let flags = abi::PERF_FLAG_FD_CLOEXEC.into();
        // SAFETY: `attr` is valid, and at least as long as it says.
        let event = checked(unsafe { perf_event_open(&raw mut attr, -1, processor, -1, flags) })?;
        // SAFETY: the descriptor is new, and has no other owner.
        let event = unsafe { OwnedFd::from_raw_fd(event) };
        // SAFETY: the kernel only reads the text, which ends with a zero.
        checked(unsafe { ioctls::SET_FILTER(event.as_raw_fd(), filter.as_ptr().cast_mut()) })?;
        // SAFETY: sysconf only returns a number.
        let page_len = usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) });
        let page_len = page_len.map_err(io::Error::other)?;
        let len = page_len + DATA_LEN.max(page_len);
        let map = MmapOptions::new().len(len).map_raw(&event)?;
        // SAFETY: this request takes no pointer.
        checked(unsafe { ioctls::ENABLE(event.as_raw_fd(), 0) })?;
        Ok(Ring {
            map,
            page_len,
            event,
        })
    }

    pub(super) fn disable(&self) -> io::Result<()> {
        // SAFETY: this request takes no pointer.
        checked(unsafe { ioctls::DISABLE(self.event.as_raw_fd(), 0) }).map(drop)
    }

    /// Passes each new sample to `take`, without its header. One thread at a time may call this.
    pub(super) fn read(&self, mut take: impl FnMut(&[u8])) {
        let tail = self.counter(offset_of!(perf_event_mmap_page, data_tail));
        let head = self.counter(offset_of!(perf_event_mmap_page, data_head));
        let (begin, end) = (tail.load(Ordering::Relaxed), head.load(Ordering::Acquire));
        if begin == end {
            return;
        }
        let bytes = Vec::from_iter((begin..end).map(|at| self.byte(at)));
        tail.store(end, Ordering::Release);
        let mut rest = &bytes[..];
        while let Some(&[a, b, c, d, _, _, e, f]) = rest.first_chunk()
            && let Some(sample) = rest.get(HEADER_LEN..u16::from_ne_bytes([e, f]).into())
        {
            if u32::from_ne_bytes([a, b, c, d]) == abi::PERF_RECORD_SAMPLE {
                take(sample);
            }
            rest = &rest[HEADER_LEN + sample.len()..];
        }
    }

    fn counter(&self, offset: usize) -> &AtomicU64 {
        // SAFETY: the counters are aligned within the first page, which stays mapped with `self`.
        unsafe { AtomicU64::from_ptr(self.map.as_mut_ptr().add(offset).cast()) }
    }

    #[allow(clippy::cast_possible_truncation, reason = "only the low bits count")]
    fn byte(&self, at: u64) -> u8 {
        let offset = self.page_len + at as usize % (self.map.len() - self.page_len);
        // SAFETY: the offset is within the map. The kernel leaves the bytes from tail to head alone.
        unsafe { self.map.as_ptr().add(offset).read_volatile() }
    }
}

impl AsFd for Ring {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.event.as_fd()
    }
}

fn checked(result: i32) -> io::Result<i32> {
    match result {
        0.. => Ok(result),
        _ => Err(io::Error::last_os_error()),
    }
}
