//! The transitions of the role. An event goes in, and at most one action comes out.
//!
//! The sender of an event performs its action, and then sends the result. The lease guard may drop
//! an action while it is busy, because each `Look` repeats the work that is due.

use std::time::Duration;

use litefs_mutation::mutated;

use super::state::{Doubts, Role, RoleState, Standing, Step, Ticket, Turn};
use crate::timing::{GUARD_GRACE, HANDOFF_PATIENCE};

/// Something that has happened, or that a part of the node asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// A takeover has each commit, and is about to record its epoch.
    Accept,
    /// The epoch is on disk. `lease` and `seen` are those of now, and no fence can come before the
    /// sender has performed [`Action::Grant`].
    Open {
        epoch: u64,
        lease: Option<u64>,
        seen: u64,
        standing: Standing,
    },
    /// The result of [`Action::Grant`].
    Granted(Turn),
    /// The takeover has failed after `Accept`.
    Abandon,
    /// The lease guard has read the turn, and then the lease and the highest epoch seen.
    Look {
        turn: Turn,
        lease: Option<u64>,
        seen: u64,
    },
    /// The winner of an epoch asks. Programs have `patience` to end their transactions.
    Fenced { epoch: u64, patience: Duration },
    /// The result of [`Action::Revoke`].
    Revoked { turn: Turn, old_writer_count: u32 },
    /// A new cluster has its voters.
    Founded,
    /// A commit has not got its quorum in time, or a database stays closed for a hidden one.
    Doubt,
    /// The sender begins [`Action::Settle`].
    Settle(Turn),
    /// That round has left no database waiting for a quorum. Any other result is a `Doubt`.
    Settled(Turn),
    /// A command needs the role here. With `awaits_handoff`, a handoff that has begun ends first.
    Hold { awaits_handoff: bool },
    /// That command has ended.
    Release,
    /// A part of the node asks for a handoff.
    HandOver(Request),
    /// The result of [`Action::Step`].
    Stepped(Ticket, Outcome),
    /// The node cannot do a primary's job in an epoch, so the lead moves without a drain. This
    /// shortens a handoff that runs, and starts no second one.
    PassOn { epoch: u64 },
    /// The result of [`Action::Transfer`].
    Transferred { epoch: u64, is_done: bool },
}

/// The kind of a handoff, by the work that may refuse it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    /// No work refuses it: the node stops, is ill, or is being removed.
    Forced,
    /// A command that holds the role refuses it.
    UnlessHeld,
    /// Such a command refuses it, and so does a loan. Nobody has asked for this move.
    UnlessBusy,
}

/// How a step of a handoff has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Done,
    Failed,
    DiskFailed,
}

/// Work for the sender of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    /// Open the databases to programs.
    Grant(Turn),
    /// Take the databases from programs, which have this long to end their transactions. Skip that
    /// unless [`RoleState::owes_revocation`] still holds in this turn.
    Revoke(Turn, Duration),
    /// Connect to the primary again. An old writer that has ended may have committed since the
    /// stream began, and only a new stream reports the node's positions.
    Reconnect,
    /// Close the databases with a commit in doubt, and open those whose commit a majority has.
    Settle(Turn),
    /// Perform a step of a handoff. It is never `Transferring`.
    Step(Ticket),
    /// Transfer Raft's lead. With `is_drained`, the successor need not wait for further voters.
    Transfer { epoch: u64, is_drained: bool },
}

/// The reason why an event has changed nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error("this node is not the primary")]
    NotPrimary,
    /// The sender may try again after the next change.
    #[error("the role is changing")]
    Busy,
    #[error("a command or a deploy holds the role")]
    Held,
    /// The event belongs to a turn or a step that is over (INV-ROLE-8).
    #[error("the role has changed meanwhile")]
    Stale,
}

type Handled = Result<Option<Action>, Refusal>;

impl RoleState {
    /// Takes an event.
    ///
    /// # Errors
    /// The event does not fit the state, which stays as it is.
    pub fn handle(&mut self, event: Event) -> Handled {
        let before = *self;
        let handled = self.decide(event);
        assert!(
            handled.is_ok() || *self == before,
            "{event:?} was refused, and changed {before:?} to {self:?}"
        );
        handled
    }

    fn decide(&mut self, event: Event) -> Handled {
        match (self.role, event) {
            (Role::Replica { .. }, Event::Accept) => self.enter(Role::Accepting, None),
            (Role::Demoting { .. }, Event::Accept) => Err(Refusal::Busy),
            (
                Role::Accepting,
                Event::Open {
                    epoch,
                    lease,
                    seen,
                    standing,
                },
            ) => match seen == epoch && self.leased_epoch(lease, seen) == Some(epoch) {
                true => self.open(epoch, standing),
                false => self.demote(GUARD_GRACE),
            },
            (Role::Opening(standing), Event::Granted(turn)) if turn == self.turn => {
                self.enter(Role::Primary(standing), None)
            }
            (Role::Accepting | Role::Opening(_), Event::Abandon) => self.demote(GUARD_GRACE),
            (_, Event::Look { turn, lease, seen }) if turn == self.turn => self.look(lease, seen),
            (_, Event::Fenced { epoch, patience }) => match self.primary_epoch() {
                Some(own) if own < epoch => self.demote(patience),
                _ => Ok(self.revocation(patience)),
            },
            (
                _,
                Event::Revoked {
                    turn,
                    old_writer_count,
                },
            ) if turn == self.turn => self.revoked(old_writer_count),
            (_, Event::Founded) if self.standing() == Some(Standing::Founding) => {
                self.doubts = Doubts::Due;
                self.stand(Standing::Settling)
            }
            (_, Event::Doubt) => {
                self.doubts = Doubts::Due;
                Ok(None)
            }
            (_, Event::Settle(turn)) if self.settlement() == Some(Action::Settle(turn)) => {
                self.doubts = Doubts::Settling;
                Ok(None)
            }
            (_, Event::Settled(turn)) if turn == self.turn => self.settled(),
            (Role::HandingOver(..), Event::Hold { awaits_handoff }) if awaits_handoff => {
                Err(Refusal::Busy)
            }
            (_, Event::Hold { .. }) => {
                self.hold_count += 1;
                Ok(None)
            }
            (_, Event::Release) if self.is_held() => {
                self.hold_count -= 1;
                Ok(None)
            }
            (_, Event::HandOver(request)) => self.hand_over(request),
            (Role::HandingOver(standing, step), Event::Stepped(ticket, outcome))
                if self.ticket() == Some(ticket) =>
            {
                self.stepped(standing, step, outcome)
            }
            (_, Event::PassOn { epoch }) => self.pass_on(epoch),
            (_, Event::Transferred { epoch, is_done }) => self.transferred(epoch, is_done),
            _ => Err(Refusal::Stale),
        }
    }

    /// Makes each transition, and asserts what it leaves and enters.
    fn enter(&mut self, next: Role, action: Option<Action>) -> Handled {
        use Role::{Accepting, Demoting, HandingOver, Opening, Primary, Replica};
        let is_known = matches!(
            (self.role, next),
            (Replica { .. }, Replica { .. } | Accepting)
                | (Accepting, Opening(_) | Demoting { was_primary: false })
                | (Opening(_), Opening(_) | Primary(_))
                | (Primary(_) | HandingOver(..), Primary(_) | HandingOver(..))
                | (
                    Opening(_) | Primary(_) | HandingOver(..),
                    Demoting { was_primary: true }
                )
                | (Demoting { .. }, Replica { .. })
        );
        assert!(is_known, "no transition leads from {self:?} to {next:?}");
        self.role = next;
        let is_transferring = matches!(next, HandingOver(_, Step::Transferring));
        assert!(
            !is_transferring || self.given_up >= Some(self.turn.epoch),
            "INV-ROLE-10: {self:?} has its lease"
        );
        Ok(action)
    }

    fn open(&mut self, epoch: u64, standing: Standing) -> Handled {
        let no = self.turn.no + 1;
        self.turn = Turn { epoch, no };
        if self.is_in_doubt() {
            self.doubts = Doubts::Due; // the result of an earlier turn's round does not count
        }
        self.enter(Role::Opening(standing), Some(Action::Grant(self.turn)))
    }

    /// INV-ELECT-2: the turn ends with this event, before any disk or program is asked.
    fn look(&mut self, lease: Option<u64>, seen: u64) -> Handled {
        let is_over = |epoch| (lease != Some(epoch) || seen > epoch) && !mutated!(LeaseIgnored);
        match self.primary_epoch() {
            Some(epoch) if is_over(epoch) => self.demote(GUARD_GRACE),
            Some(_) => Ok(self.settlement()),
            None => Ok(self.revocation(GUARD_GRACE)),
        }
    }

    fn demote(&mut self, patience: Duration) -> Handled {
        let was_primary = self.standing().is_some();
        let action = Action::Revoke(self.turn, patience);
        self.enter(Role::Demoting { was_primary }, Some(action))
    }

    fn revocation(&self, patience: Duration) -> Option<Action> {
        (self.owes_revocation()).then_some(Action::Revoke(self.turn, patience))
    }

    fn revoked(&mut self, old_writer_count: u32) -> Handled {
        let count_before = match self.role {
            Role::Demoting { .. } => 0,
            Role::Replica { old_writer_count } => old_writer_count,
            _ => return Err(Refusal::Stale),
        };
        let has_fallen = old_writer_count < count_before && !mutated!(LateCommitsUntold);
        let action = has_fallen.then_some(Action::Reconnect);
        self.enter(Role::Replica { old_writer_count }, action)
    }

    fn settlement(&self) -> Option<Action> {
        let is_open = matches!(self.role, Role::Primary(_) | Role::HandingOver(..));
        (is_open && self.doubts == Doubts::Due).then_some(Action::Settle(self.turn))
    }

    fn settled(&mut self) -> Handled {
        if self.doubts == Doubts::Settling {
            self.doubts = Doubts::None;
        }
        match self.standing() {
            Some(Standing::Settling) => self.stand(Standing::Known),
            _ => Ok(None),
        }
    }

    fn stand(&mut self, standing: Standing) -> Handled {
        let next = match self.role {
            Role::Opening(_) => Role::Opening(standing),
            Role::HandingOver(_, step) => Role::HandingOver(standing, step),
            _ => Role::Primary(standing),
        };
        self.enter(next, None)
    }

    fn hand_over(&mut self, request: Request) -> Handled {
        match self.role {
            _ if self.standing().is_none() => Err(Refusal::NotPrimary),
            Role::Primary(_) if self.is_held() && request != Request::Forced => Err(Refusal::Held),
            Role::Primary(standing) if self.takes_writes() => {
                self.handoff_no = self.handoff_no.wrapping_add(1);
                let lends = request != Request::UnlessBusy;
                self.step(standing, Step::Preparing { lends })
            }
            _ => Err(Refusal::Busy),
        }
    }

    fn step(&mut self, standing: Standing, step: Step) -> Handled {
        self.enter(Role::HandingOver(standing, step), None)?;
        Ok(self.ticket().map(Action::Step))
    }

    fn stepped(&mut self, standing: Standing, step: Step, outcome: Outcome) -> Handled {
        let epoch = self.turn.epoch;
        match (step, outcome) {
            (Step::Transferring, _) => Err(Refusal::Stale),
            (Step::Preparing { .. }, Outcome::Done) => self.step(standing, Step::Closing),
            (Step::Preparing { .. }, _) | (Step::Reopening, Outcome::Done) => {
                self.enter(Role::Primary(standing), None)
            }
            // If the lease comes back, a new turn opens all databases.
            (Step::Reopening, _) => self.demote(Duration::ZERO),
            (Step::Closing, Outcome::Done) if !mutated!(DrainSkipped) => {
                self.step(standing, Step::Draining)
            }
            // The node leads a newer epoch, and is passing that on.
            _ if self.given_up >= Some(epoch) => self.demote(GUARD_GRACE),
            (Step::Closing | Step::Draining, Outcome::Done) => self.transfer(epoch, true),
            (Step::Salvaging, _) => self.transfer(epoch, false),
            (_, Outcome::DiskFailed) => self.step(standing, Step::Salvaging),
            (_, Outcome::Failed) => self.step(standing, Step::Reopening),
        }
    }

    fn pass_on(&mut self, epoch: u64) -> Handled {
        let is_given_up = self.given_up >= Some(epoch) && !mutated!(SecondTransfer);
        if is_given_up || self.standing().is_some() && mutated!(IllPrimaryStays) {
            return Err(Refusal::Busy);
        }
        self.transfer(epoch, mutated!(UndrainedAsDrained))
    }

    /// A node that has not opened the epoch stays in its state, because its disk may hang there.
    fn transfer(&mut self, epoch: u64, is_drained: bool) -> Handled {
        self.given_up = Some(epoch);
        let action = Some(Action::Transfer { epoch, is_drained });
        match self.open_standing(epoch) {
            Some(standing) => self.enter(Role::HandingOver(standing, Step::Transferring), action),
            None => Ok(action),
        }
    }

    /// After a failure the node may still lead in Raft, so that no other would take over. If the
    /// transfer has begun, Raft itself has given the lease up (INV-LEASE-3).
    fn transferred(&mut self, epoch: u64, is_done: bool) -> Handled {
        if !is_done && self.given_up == Some(epoch) && !mutated!(GivenUpForNothing) {
            self.given_up = None;
        }
        match self.open_standing(epoch) {
            Some(_) if is_done => self.demote(HANDOFF_PATIENCE),
            Some(standing) => {
                // A step of the same name may still run, from before the transfer.
                self.handoff_no = self.handoff_no.wrapping_add(1);
                self.step(standing, Step::Reopening)
            }
            None => Ok(self.revocation(HANDOFF_PATIENCE)),
        }
    }

    fn open_standing(&self, epoch: u64) -> Option<Standing> {
        let is_open = !self.is_changing() && self.turn.epoch == epoch;
        self.standing().filter(|_| is_open)
    }
}
