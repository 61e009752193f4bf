//! The real-time clock (RTC) of a virtual machine, which the host keeps.
//!
//! QEMU drives it by the host's time, which goes on while the machine is stopped (`-rtc clock=host`
//! and `QEMU_CLOCK_HOST`). Linux reads the device for each read of `since_epoch`. That file needs
//! no privilege, and leaves `/dev/rtc0` to other programs. `scripts/paused-machine` tests this.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;
use std::time::Duration;

use parking_lot::Mutex;

const PATH: &str = "/sys/class/rtc/rtc0/since_epoch";
/// A clock that fails so many times in a row is given up: a broken one can block each read.
const MAX_FAILURES: u32 = 3;

/// The clock, and how many times in a row it has failed.
static CLOCK: LazyLock<Option<(File, Mutex<u32>)>> = LazyLock::new(|| {
    let file = File::open(PATH).ok()?;
    // No host pauses a real machine, and its RTC may be on a slow bus. Only x86 has this flag.
    let cpu = fs::read_to_string("/proc/cpuinfo").ok()?;
    let is_virtual = cpu.split_whitespace().any(|flag| flag == "hypervisor");
    is_virtual.then(|| (file, Mutex::new(0)))
});

/// Returns the host's time in whole seconds, if this machine has a clock for it.
pub(crate) fn host_time() -> Option<Duration> {
    let (file, failures) = CLOCK.as_ref()?;
    let mut failures = failures.lock();
    if *failures == MAX_FAILURES {
        return None;
    }
    let time = read(file);
    *failures = if time.is_some() { 0 } else { *failures + 1 };
    if *failures == MAX_FAILURES {
        tracing::warn!(
            path = PATH,
            "cannot read the host's clock, so pauses go unnoticed: do not pause this machine"
        );
    }
    time
}

fn read(file: &File) -> Option<Duration> {
    let mut text = [0; 24];
    let len = file.read_at(&mut text, 0).ok()?;
    let seconds = std::str::from_utf8(&text[..len]).ok()?.trim().parse();
    seconds.ok().map(Duration::from_secs)
}
