//! Makes each process wait for its commits before it calls anybody (adr/0029).
//!
//! A process with the preloaded library gets its terms here. Any other waits here in `COMMIT`.

mod tally;

use std::sync::{Arc, OnceLock, Weak};
use std::time::Instant;

use litefs_base::timeouts::{ADMISSION, COMMIT_PATIENCE, snapshot_time};
use litefs_config::Resolved;
use litefs_db::{Db, LoggedDb as _, NodeContext};
use litefs_doctor::calls::Place;
use litefs_exec::{Origin, Supervisor};
use litefs_protocol::timing::COMMIT_POLL;
use litefs_proxy::Program;
use litefs_store::Store;
use litefs_stream::parker::Parker;

use crate::locks::Locks;
use tally::Tally;

/// The flags and the layout of `Terms` in litefs/platform/preload/src/terms.rs.
const TELLS: u8 = 1;
const WAITS: u8 = 2;
const WAITS_FOR_READS: u8 = 4;
const REQUEST_OFFSET: usize = 74;
/// The request has room for so much of a program's name.
const NAME_LEN: usize = 32;

/// The ports of connections that go out (ip(7)).
const PORT_RANGE: &str = "/proc/sys/net/ipv4/ip_local_port_range";

/// The parts of the terms that all processes share.
pub(crate) struct Calls {
    node: Arc<NodeContext>,
    store: Arc<Store>,
    pub(crate) tally: Tally,
    pub(crate) locks: Locks,
    flags: u8,
    socket_name: String,
    /// The program's port, and the two ends of [`PORT_RANGE`].
    ports: [u16; 3],
    /// Is set once the programs of `exec` start.
    pub(crate) supervisor: OnceLock<Weak<Supervisor>>,
}

impl std::fmt::Debug for Calls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Calls")
    }
}

impl Calls {
    /// Installs the library, if calls are to wait.
    pub(crate) fn new(
        config: &Resolved,
        locks: &Locks,
        node: Arc<NodeContext>,
        store: Arc<Store>,
        socket_name: String,
    ) -> Calls {
        let waits = config.calls_wait() == Some(true);
        if waits && let Err(why) = litefs_exec::preload::install(Some(&config.data.dir)) {
            tracing::warn!(
                %why,
                "programs get no library, so each commit that they sync waits for a majority; \
                 make one of these directories writable and executable"
            );
        }
        let served = (config.proxy.as_ref()).and_then(|it| it.target.authority().port_u16());
        let [first, last] = outgoing_ports().unwrap_or([1, u16::MAX]);
        let tells = matches!(locks, Locks::Told(_));
        Calls {
            node,
            store,
            tally: Tally::default(),
            locks: locks.clone(),
            flags: if tells { TELLS } else { 0 } | if waits { WAITS } else { 0 },
            socket_name,
            ports: [served.unwrap_or(0), first, last],
            supervisor: OnceLock::new(),
        }
    }

    fn origin(&self, thread: u32) -> Origin {
        let supervisor = self.supervisor.get().and_then(Weak::upgrade);
        let supervisor = supervisor.filter(|_| self.flags & WAITS != 0);
        supervisor.map_or(Origin::Outside, |it| it.origin(thread))
    }

    /// Returns whether a primary will confirm what this node commits to a database.
    fn may_commit_to(&self, db: &Db) -> bool {
        self.node.is_primary() || self.store.loans.get().is_some_and(|loans| loans.lasts(db))
    }
}

/// Returns the name of a thread's process. A thread may have a name of its own, so this reads the
/// command (proc_pid_cmdline(5)).
fn name_of(thread: u32) -> String {
    name_in(&std::fs::read(format!("/proc/{thread}/cmdline")).unwrap_or_default())
}

/// Returns the program's file, and that of its script. Other arguments may be secrets. Only the
/// space needs an escape in a URL.
fn name_in(command: &[u8]) -> String {
    const SCRIPTS: [&str; 8] = [".py", ".rb", ".js", ".mjs", ".ts", ".php", ".exs", ".sh"];
    let command = String::from_utf8_lossy(command);
    let mut files = (command.split(['\0', ' '])).filter_map(|word| word.rsplit('/').next());
    let program = files.next().unwrap_or_default();
    let script = files
        .next()
        .filter(|file| SCRIPTS.iter().any(|end| file.ends_with(end)));
    let name = Vec::from_iter([program].into_iter().chain(script)).join(" ");
    let is_plain = |sign: &char| sign.is_ascii_alphanumeric() || "-._ ".contains(*sign);
    name.chars().filter(is_plain).take(NAME_LEN).collect()
}

fn outgoing_ports() -> Option<[u16; 2]> {
    let text = std::fs::read_to_string(PORT_RANGE).ok()?;
    let (first, last) = text.trim().split_once('\t')?;
    Some([first.parse().ok()?, last.parse().ok()?])
}

impl litefs_mount::Waits for Calls {
    fn terms_of(&self, thread: u32) -> Option<Vec<u8>> {
        // The proxy holds what a server has read. Nothing holds what others have read.
        let (program, flags) = match self.origin(thread) {
            Origin::List => (Program::Other, self.flags),
            Origin::Worker => (Program::Worker, self.flags | WAITS_FOR_READS),
            Origin::Outside => (Program::Other, self.flags | WAITS_FOR_READS),
        };
        let path = program.wait_path(
            &name_of(thread).replace(' ', "+"),
            self.node.gates().history(),
        );
        let request =
            format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
        let len = |text: &str| u8::try_from(text.len()).ok();
        let mut terms = vec![flags, len(&self.socket_name)?, len(&request)?, 0];
        terms.extend(self.ports.iter().flat_map(|port| port.to_ne_bytes()));
        terms.extend(self.socket_name.bytes());
        terms.resize(REQUEST_OFFSET, 0);
        terms.extend(request.bytes());
        Some(terms)
    }

    fn holds_commits(&self) -> bool {
        self.flags & WAITS != 0
    }

    /// Waits as long as a response would. The program has SQLite's write lock, so the wait also
    /// ends once writes are to be revoked.
    fn confirm(&self, db: &Db, thread: u32) -> bool {
        let (began, parker) = (Instant::now(), Parker::of_this_thread());
        let patience = match self.node.is_founding() {
            true => ADMISSION,
            false => COMMIT_PATIENCE + snapshot_time(db.history().base_and_len().1),
        };
        let mut confirmed = std::pin::pin!(db.gate().own_mark().confirmed());
        let is_confirmed = loop {
            match parker.wait(Instant::now() + COMMIT_POLL, &mut confirmed) {
                Some(is_confirmed) => break is_confirmed,
                None if began.elapsed() >= patience || !self.may_commit_to(db) => break false,
                None => {}
            }
        };
        match is_confirmed {
            true => self
                .tally
                .add(&name_of(thread), Place::Commit, began.elapsed()),
            false => tracing::error!(
                db = %db.name(), pos = %db.pos(), program = name_of(thread),
                "no majority has this commit in time: the program gets an I/O error, and the \
                 cluster decides later whether the commit took place"
            ),
        }
        is_confirmed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_the_program_and_its_script_and_no_other_argument() {
        for (command, name) in [
            (
                "/usr/bin/python3\0jobs/mail.py\0--key\0a\0",
                "python3 mail.py",
            ),
            ("sqlite3\0app.db\0", "sqlite3"),
            ("puma 6.4 (tcp://0.0.0.0:3000)", "puma"),
            ("a&b=\r\nc", "abc"),
            ("", ""),
        ] {
            assert_eq!(name_in(command.as_bytes()), name);
        }
        assert_eq!(name_in(&[b'a'; 999]).len(), NAME_LEN);
    }
}
