//! Gives each process the terms of the preloaded library: whether it tells of its write locks, and
//! whether its calls wait for its commits (adr/0029).

use std::sync::{Arc, OnceLock, Weak};

use litefs_config::Resolved;
use litefs_db::NodeContext;
use litefs_exec::{Origin, Supervisor};
use litefs_proxy::Program;

use crate::locks::Locks;

/// The flags and the layout of `Terms` in litefs/platform/preload/src/terms.rs.
const TELLS: u8 = 1;
const WAITS: u8 = 2;
const WAITS_FOR_READS: u8 = 4;
const REQUEST_OFFSET: usize = 74;

/// The ports of connections that go out (ip(7)).
const PORT_RANGE: &str = "/proc/sys/net/ipv4/ip_local_port_range";

/// The parts of the terms that all processes share.
pub(crate) struct Calls {
    node: Arc<NodeContext>,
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
        socket_name: String,
    ) -> Calls {
        let waits = config.calls_wait() == Some(true);
        if waits && let Err(why) = litefs_exec::preload::install(Some(&config.data.dir)) {
            tracing::warn!(
                %why,
                "programs get no library, so a failover can repeat a mail or a payment; make one \
                 of these directories writable and executable, or use `durability: quorum`"
            );
        }
        let served = (config.proxy.as_ref()).and_then(|it| it.target.authority().port_u16());
        let [first, last] = outgoing_ports().unwrap_or([1, u16::MAX]);
        let tells = matches!(locks, Locks::Told(_));
        Calls {
            node,
            locks: locks.clone(),
            flags: if tells { TELLS } else { 0 } | if waits { WAITS } else { 0 },
            socket_name,
            ports: [served.unwrap_or(0), first, last],
            supervisor: OnceLock::new(),
        }
    }
}

fn outgoing_ports() -> Option<[u16; 2]> {
    let text = std::fs::read_to_string(PORT_RANGE).ok()?;
    let (first, last) = text.trim().split_once('\t')?;
    Some([first.parse().ok()?, last.parse().ok()?])
}

impl litefs_mount::LibraryTerms for Calls {
    fn of(&self, thread: u32) -> Option<Vec<u8>> {
        let supervisor = self.supervisor.get().and_then(Weak::upgrade);
        let supervisor = supervisor.filter(|_| self.flags & WAITS != 0);
        // The proxy holds what a server has read. Nothing holds what others have read.
        let (program, flags) = match supervisor.map(|it| it.origin(thread)) {
            Some(Origin::List) => (Program::Other, self.flags),
            Some(Origin::Worker) => (Program::Worker, self.flags | WAITS_FOR_READS),
            Some(Origin::Outside) | None => (Program::Other, self.flags | WAITS_FOR_READS),
        };
        let path = program.wait_path(self.node.gates().history());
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
}
