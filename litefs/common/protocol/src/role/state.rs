//! The states of the role, and what each of them allows.

use litefs_mutation::mutated;

/// One period as the primary.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Turn {
    pub epoch: u64,
    /// How often this process has opened writes.
    pub no: u64,
}

/// Whether a node is the primary. Each database becomes writable or read-only separately, and may
/// lag behind (`Db::is_writable`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Replica {
        /// Is above 0 while programs are still in write transactions of a turn that has ended, and
        /// falls with each one that ends.
        old_writer_count: u32,
    },
    /// The node has won an election, and records on disk that it begins the epoch.
    Accepting,
    /// The node is the primary, and opens the databases to programs.
    Opening(Standing),
    Primary(Standing),
    HandingOver(Standing, Step),
    /// The node takes the databases from programs, and records on disk that it is a replica.
    Demoting {
        was_primary: bool,
    },
}

/// Whether a primary calls itself so.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// The node has begun a cluster, and confirms nothing until other nodes vote (INV-BEGIN-3).
    Founding,
    /// The node has hidden commits that may have been acknowledged. It does not call itself the
    /// primary until its readers see them.
    Settling,
    Known,
}

/// The step that a handoff has reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// The node chooses its successor, and ends the programs that need the role. Writes go on.
    Preparing { lends: bool },
    /// It ends the loans, and revokes writes to all databases or to none (INV-ROLE-5).
    Closing,
    /// It waits until the successor has each commit.
    Draining,
    /// The disk has prevented one of those two. The successor gets all that is logged.
    Salvaging,
    /// Raft's lead moves.
    Transferring,
    /// The role has stayed, so programs get the databases back.
    Reopening,
}

/// Names one step of one handoff.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ticket {
    pub epoch: u64,
    pub(super) handoff_no: u32,
    pub step: Step,
}

/// The reason why a thread wants to move the right to write a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The primary opens a database, or takes it from its programs for a moment.
    Write,
    /// A replica takes a loan, or returns it.
    Borrow,
}

/// Whether commits are in doubt. That outlasts a turn, because a program may keep its transaction.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Doubts {
    #[default]
    None,
    /// A round must settle them.
    Due,
    /// A round runs, and no commit has fallen into doubt since it began.
    Settling,
}

/// All that a node knows of its role. Only [`RoleState::handle`] changes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RoleState {
    pub(super) role: Role,
    /// The present turn, or the last one.
    pub(super) turn: Turn,
    /// The epoch whose lead this node transfers, or has transferred.
    pub(super) given_up: Option<u64>,
    pub(super) doubts: Doubts,
    /// Counts the commands and deploys that keep the role here, once the node has it.
    pub(super) hold_count: u32,
    pub(super) handoff_no: u32,
}

impl Default for RoleState {
    fn default() -> Self {
        Self::replica(0)
    }
}

impl RoleState {
    /// Returns the state in which a replica starts.
    pub fn replica(epoch: u64) -> Self {
        Self {
            role: Role::Replica {
                old_writer_count: 0,
            },
            turn: Turn { epoch, no: 0 },
            given_up: None,
            doubts: Doubts::None,
            hold_count: 0,
            handoff_no: 0,
        }
    }

    /// Returns the state of a fixed primary, or of a former one while it recovers its databases.
    pub fn primary(epoch: u64) -> Self {
        Self {
            role: Role::Primary(Standing::Known),
            ..Self::replica(epoch)
        }
    }

    pub fn role(&self) -> Role {
        self.role
    }

    /// Returns the present turn, or the last one if the node is a replica.
    pub fn turn(&self) -> Turn {
        self.turn
    }

    /// Returns the standing, if the node is the primary.
    pub fn standing(&self) -> Option<Standing> {
        match self.role {
            Role::Opening(standing) | Role::Primary(standing) | Role::HandingOver(standing, _) => {
                Some(standing)
            }
            Role::Replica { .. } | Role::Accepting | Role::Demoting { .. } => None,
        }
    }

    /// Returns the epoch in which the node is the primary, whether or not its lease still runs.
    pub fn primary_epoch(&self) -> Option<u64> {
        self.standing().map(|_| self.turn.epoch)
    }

    /// Returns the epoch of the turn that has not ended on disk. A node whose lease has just ended
    /// may not have closed its databases yet, so a fence must not take its report as final.
    pub fn unclosed_epoch(&self) -> Option<u64> {
        let is_demoting = self.role == Role::Demoting { was_primary: true };
        (self.standing().is_some() || is_demoting).then_some(self.turn.epoch)
    }

    /// Returns the primary's epoch once the databases are open, and their readers see each commit.
    pub fn announced_epoch(&self) -> Option<u64> {
        let is_open = !matches!(self.role, Role::Opening(_));
        (is_open && self.standing() == Some(Standing::Known)).then_some(self.turn.epoch)
    }

    /// Returns the epoch in which the node may take over, or go on as the primary. `lease` is the
    /// epoch of Raft's lease, and `seen` the highest that the node has seen.
    pub fn leased_epoch(&self, lease: Option<u64>, seen: u64) -> Option<u64> {
        lease.filter(|epoch| self.given_up < Some(*epoch) && seen <= *epoch)
    }

    /// Returns the epoch in which the node is the primary, and has the lease.
    pub fn writing_epoch(&self, lease: Option<u64>, seen: u64) -> Option<u64> {
        (self.leased_epoch(lease, seen)).filter(|epoch| self.primary_epoch() == Some(*epoch))
    }

    /// Returns whether something new may begin: a request, a database or a loan. A handoff would
    /// lose its commits.
    pub fn takes_writes(&self) -> bool {
        let is_open = matches!(
            self.role,
            Role::Opening(_)
                | Role::Primary(_)
                | Role::HandingOver(_, Step::Preparing { .. } | Step::Reopening)
        );
        is_open && self.given_up < Some(self.turn.epoch)
    }

    /// Returns whether a new loan may begin.
    pub fn lends(&self) -> bool {
        let stops = matches!(
            self.role,
            Role::HandingOver(_, Step::Preparing { lends: false })
        );
        self.takes_writes() && !stops
    }

    /// Returns whether a thread may move the right to write a database. `writing_epoch` is that of
    /// now. No grant or revocation of the role may come between the answer and the act.
    pub fn permits(&self, purpose: Purpose, writing_epoch: Option<u64>) -> bool {
        match purpose {
            Purpose::Write => {
                self.takes_writes() && writing_epoch == Some(self.turn.epoch)
                    || mutated!(ReopenedAfterFence)
            }
            Purpose::Borrow => matches!(self.role, Role::Replica { .. }),
        }
    }

    /// Returns whether the disk may not yet say what the node is. Nothing of another primary may be
    /// applied then: a start would take the files for newer than the log.
    pub fn is_changing(&self) -> bool {
        matches!(
            self.role,
            Role::Accepting | Role::Opening(_) | Role::Demoting { .. }
        )
    }

    /// Returns whether programs may still write, although the node is no primary.
    pub fn owes_revocation(&self) -> bool {
        matches!(
            self.role,
            Role::Demoting { .. }
                | Role::Replica {
                    old_writer_count: 1..
                }
        )
    }

    /// Returns the step of the handoff that runs.
    pub fn ticket(&self) -> Option<Ticket> {
        let Role::HandingOver(_, step) = self.role else {
            return None;
        };
        Some(Ticket {
            epoch: self.turn.epoch,
            handoff_no: self.handoff_no,
            step,
        })
    }

    /// Returns whether some database may have a commit in doubt.
    pub fn is_in_doubt(&self) -> bool {
        self.doubts != Doubts::None
    }

    /// Returns whether a command or a deploy keeps the role here.
    pub fn is_held(&self) -> bool {
        self.hold_count > 0
    }
}
