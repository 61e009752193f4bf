//! Keeps a process from calling anybody until a majority has its commits (adr/0029).
//!
//! | module | job |
//! |---|---|
//! | `debts` | counts the commits that the process may have made |
//! | `wrappers` | the functions that connect, send, start a program or exit |
//! | `redirect` | gives those to objects that the loader has bound past this library |
//! | `sockets` | tells a call from a response |
//! | `node` | asks the node to wait for a majority |

mod debts;
mod node;
pub(crate) mod redirect;
pub(crate) mod sockets;
pub(crate) mod wrappers;

use core::ffi::c_int;
use core::sync::atomic::{AtomicBool, Ordering::Relaxed};

use crate::locks::Flock;
use crate::next;
use crate::symbols::Symbols;
use crate::sys::Call;
use crate::terms::{self, Terms, WAITS, WAITS_FOR_READS};
use debts::Debts;
use node::Verdict;

static DEBTS: Debts = Debts::new();
static IS_GO: AtomicBool = AtomicBool::new(false);

const WAITING: &[u8] = b"litefs: this process waits before a call or its exit, until a majority \
    has the commits that it could see; `litefs status` shows the nodes\n";
const LOST: &[u8] = b"litefs: this process was ended before a call or its exit, because its node \
    has stopped, or has lost commits that the process could see; read the data again before you \
    repeat its work\n";
const UNASKED: &[u8] = b"litefs: this process was ended before a call or its exit, because it \
    could not ask its node whether its commits are safe; raise its limit of open files\n";

/// Takes the mount's terms. A process that cannot reach its node, as from another network
/// namespace or a sandbox, could never pay. Its calls do not wait, and so its commits do.
pub(crate) fn accept(mut terms: Terms) {
    if terms.has(WAITS) && (IS_GO.load(Relaxed) || !node::is_within_reach(&terms)) {
        terms.flags &= !WAITS;
    }
    terms::keep(&terms);
}

/// Notes whether the program is written in Go, which makes its system calls past the C library.
/// With cgo it exports `crosscall2` (runtime/cgo/callbacks.go). The loader lists the program first.
pub(crate) fn look_at_program() {
    let mut is_first = true;
    next::visit_objects(&mut |object| {
        let symbols = core::mem::take(&mut is_first)
            .then(|| Symbols::of(object))
            .flatten();
        if symbols.is_some_and(|it| it.function("crosscall2").is_some()) {
            IS_GO.store(true, Relaxed);
        }
    });
}

/// Returns whether the calls of this process wait.
pub(crate) fn are_covered() -> bool {
    terms::known().is_some_and(|terms| terms.has(WAITS))
}

/// Learns that the kernel has set or released a lock.
pub(crate) fn locked(fd: c_int, lock: Flock) {
    if let Some(terms) = terms::known().filter(|terms| terms.has(WAITS)) {
        DEBTS.note(fd, lock, terms.has(WAITS_FOR_READS));
    }
}

/// Waits for this process's commits, if it has some and `is_call` says so.
fn before(is_call: impl FnOnce(&Terms) -> bool) {
    let Some(terms) = terms::known().filter(|terms| terms.has(WAITS)) else {
        return;
    };
    let Some(owed) = DEBTS.owed() else {
        return;
    };
    if is_call(terms) {
        match node::wait(terms, || say(WAITING)) {
            Verdict::Confirmed => DEBTS.pay(owed),
            Verdict::Excused => {}
            Verdict::Lost => end_process(LOST),
            Verdict::Unasked => end_process(UNASKED),
        }
    }
}

fn say(text: &[u8]) {
    // SAFETY: the text has that length.
    let _ = unsafe { Call::WRITE.on(2, [text.as_ptr() as usize, text.len()]) };
}

/// No handler may run, because it could make the call.
fn end_process(why: &[u8]) -> ! {
    const SIGKILL: usize = 9;
    say(why);
    // SAFETY: these calls take no pointer.
    unsafe {
        let _ = (Call::GETPID.with([])).and_then(|pid| Call::KILL.with([pid, SIGKILL]));
        // Process 1 ignores its own SIGKILL (pid_namespaces(7)).
        loop {
            let _ = Call::EXIT_GROUP.on(137, []);
        }
    }
}
