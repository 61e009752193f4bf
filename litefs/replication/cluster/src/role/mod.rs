//! Switches a running node, with all its databases, between primary and replica.
//!
//! `protocol::role` decides each change, and this folder performs it.
//!
//! | file | job |
//! |---|---|
//! | this one | the driver: it gives each event to the machine, and publishes the new state |
//! | `access` | grants and revokes writes, and gives permits for that to others |
//! | `lease_guard` | looks at the lease, and gives the work that is due to a second thread |
//! | `doubts` | settles commits in doubt |
//!
//! Everything else reads the state with `NodeRole::now`.

mod access;
mod doubts;
pub(crate) mod lease_guard;

use std::sync::{Arc, OnceLock, mpsc};
use std::time::{Duration, Instant};

use litefs_consensus::Cluster;
use parking_lot::Mutex;
use tokio::sync::watch;

use self::access::Access;
use crate::ports::{Ports, StoreSink};
use crate::primary_programs::PrimaryPrograms;
use litefs_base::DbName;
use litefs_base::wait::Wait;
use litefs_db::NodeContext;
use litefs_mount::watcher::Watcher;
use litefs_protocol::role::{Action, Event, Refusal, RoleState};
use litefs_store::Store;
use litefs_writer_fencing::lock_holders::Holders;

pub(crate) use self::access::Promotion;
pub use self::access::{Permit, is_undecided};
pub use litefs_protocol::role::Purpose;

/// The calls with which a change of the role ends write forwarding.
pub trait Forwarding: Send + Sync {
    /// Returns whether a database is lent, or is being taken back.
    fn is_lent(&self, name: &DbName) -> bool;
    /// Asks all borrowers to return their databases, and waits at most `patience` for them.
    /// Returns whether all are back.
    fn ask_back(&self, patience: Duration) -> bool;
    /// Ends all loans to other nodes. The databases stay closed to writers.
    fn recall(&self);
    /// Revokes writes to all borrowed databases. Blocks for at most `patience`.
    fn end_borrowing(&self, patience: Duration);
}

/// A message to the lease guard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Call {
    Look,
    Stop,
}

/// Owns the role of this node.
pub struct Roles {
    pub ports: Arc<Ports>,
    node: Arc<NodeContext>,
    store: Arc<Store>,
    pub sink: Arc<StoreSink>,
    pub watcher: Arc<Watcher>,
    pub programs: Arc<PrimaryPrograms>,
    /// The address that the receiver follows.
    target: watch::Sender<Option<String>>,

    /// The state, and when the last turn ended. A leaf lock, which is held for no I/O.
    machine: Mutex<(RoleState, Option<Instant>)>,
    access: Access,
    /// Programs that may have to be cut off.
    holders: Arc<Holders>,
    /// The databases that this node lends or borrows.
    pub loans: OnceLock<Arc<dyn Forwarding>>,
    /// The source of the lease. A static lease has none.
    pub(crate) cluster: OnceLock<Cluster>,
    /// Wakes the lease guard.
    guard: OnceLock<mpsc::Sender<Call>>,
}

/// Keeps the role on this node, once it has it, until this is dropped. A failover and a stop of the
/// node still end the role.
pub struct Hold(Arc<Roles>);

impl Drop for Hold {
    fn drop(&mut self) {
        self.0.tell(Event::Release);
    }
}

/// Ends the process if a panic unwinds past it. A change of the role that stops half way would leave
/// programs writing on a replica, or a leader without writes. The others survive a dead node.
pub(crate) struct EndsOnPanic;

impl Drop for EndsOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            std::process::abort(); // the panic is in the log
        }
    }
}

impl Roles {
    pub fn new(
        ports: Arc<Ports>,
        watcher: Arc<Watcher>,
        programs: Arc<PrimaryPrograms>,
        holders: Arc<Holders>,
        target: watch::Sender<Option<String>>,
    ) -> Arc<Roles> {
        let roles = Arc::new(Roles {
            node: ports.node.clone(),
            store: ports.store.clone(),
            sink: StoreSink::new(ports.clone()),
            machine: Mutex::new((ports.node.role.now(), None)),
            ports,
            watcher,
            programs,
            target,
            access: Access::default(),
            holders,
            loans: OnceLock::new(),
            cluster: OnceLock::new(),
            guard: OnceLock::new(),
        });
        let weak = Arc::downgrade(&roles);
        roles.node.role.view.on_doubt(move || {
            weak.upgrade().inspect(|roles| roles.tell(Event::Doubt));
        });
        roles
    }

    /// Gives an event to the machine, and publishes its new state. The caller performs the action.
    /// It waits for no disk and no program, so any thread may call it under any lock.
    pub(crate) fn send(&self, event: Event) -> Result<Option<Action>, Refusal> {
        let (state, left_at) = &mut *self.machine.lock();
        let before = *state;
        let action = state.handle(event)?;
        if before == *state {
            return Ok(action);
        }
        if before.standing().is_some() && state.standing().is_none() {
            self.node.gates().note_led();
            *left_at = Some(Instant::now());
        }
        self.node.role.view.publish(*state);
        if before.announced_epoch() != state.announced_epoch() {
            self.ports.announce_own(state.announced_epoch());
        }
        let has_moved =
            before.role() != state.role() || before.takes_writes() != state.takes_writes();
        if has_moved {
            self.node.hooks.role_changed.notify();
        }
        if has_moved || !before.is_in_doubt() && state.is_in_doubt() {
            // Only the guard of a node that stops takes no call.
            let _ = self.guard.get().map(|guard| guard.send(Call::Look));
        }
        Ok(action)
    }

    /// Sends an event that may come too late. The lease guard does any work that it leaves.
    pub(crate) fn tell(&self, event: Event) {
        let _ = self.send(event);
    }

    /// Sends an event again after each change, for as long as the machine is busy.
    pub(crate) async fn ask(&self, event: Event) -> Result<Option<Action>, Refusal> {
        let mut wait = Wait::on([&self.node.hooks.role_changed]);
        loop {
            match self.send(event) {
                Err(Refusal::Busy) if wait.next().await.is_ok() => {}
                answer => return answer,
            }
        }
    }

    /// Holds the role from now on.
    pub fn hold(self: &Arc<Self>) -> Hold {
        self.tell(Event::Hold {
            awaits_handoff: false,
        });
        Hold(self.clone())
    }

    /// Holds the role once a handoff that has begun is over, so the caller sees its result.
    pub(crate) async fn hold_after_handoff(self: &Arc<Self>) -> Hold {
        let awaits_handoff = true;
        // Only a handoff delays this event, and nothing refuses it.
        let _ = self.ask(Event::Hold { awaits_handoff }).await;
        Hold(self.clone())
    }

    /// Returns the epoch in which programs here may write: this node is its primary, and has the
    /// lease.
    pub fn writing_epoch(&self) -> Option<u64> {
        self.writing_epoch_at(*self.ports.epochs.seen.read())
    }

    /// Does the same for a caller that holds `Epochs::seen`. A second read lock could deadlock
    /// behind a waiting writer.
    pub fn writing_epoch_at(&self, seen: u64) -> Option<u64> {
        match self.cluster.get() {
            Some(_) => {
                let lease = self.lease();
                self.node.role.now().writing_epoch(lease, seen)
            }
            None => self.node.role.now().primary_epoch(),
        }
    }

    /// Returns the epoch of Raft's lease.
    fn lease(&self) -> Option<u64> {
        Some(self.cluster.get()?.lease()?.epoch)
    }

    /// Returns whether the requests and jobs of this node's last turn as the primary have had time
    /// to end.
    pub fn has_long_been_replica(&self) -> bool {
        let (_, left_at) = *self.machine.lock();
        left_at.is_none_or(|at| at.elapsed() > Duration::from_secs(30))
    }

    /// Ends the programs of a deploy that could write too early on a primary. Blocks.
    ///
    /// # Errors
    /// They are not gone in time.
    pub fn clear_way(&self) -> anyhow::Result<()> {
        anyhow::ensure!(
            self.store.admission.prepare_for_role(),
            "a program of the new release was killed, and has not ended yet"
        );
        Ok(())
    }

    /// Tells programs and other nodes that this one is the primary.
    fn make_known(&self, epoch: u64) {
        self.ports.observe_opening(epoch);
        self.ports.lag.set_primary(None);
        self.node.invalidate_name(".primary".as_ref());
    }
}
