//! Lets the thread of a stream sleep through small gated commits (`base::errands`).
//!
//! It lends its [`Writer`] while it has sent everything. The thread that captures a commit then
//! sends it, and the one that confirms it says so. Neither waits for the socket. Whatever they
//! cannot finish wakes the stream's thread.

use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use tokio::io::AsyncWriteExt as _;

use super::{Writer, closed, confirming};
use crate::parker::Parker;
use crate::send::SendError;
use litefs_base::errands::{self, Needs};

/// A small commit takes a round to be read, one to be sent, and two to find that nothing follows.
const ROUND_COUNT: usize = 6;

/// Says whether errands may use the writer.
#[derive(Debug, Default)]
pub(super) enum Lent {
    #[default]
    No,
    /// An errand may take it, or has it.
    ToErrands,
    /// An errand has left work, or has failed.
    Back(Option<SendError>),
}

/// The wakers of one stream, for new commits and for confirmations.
pub(super) struct Errands([Waker; 2]);

type Job = fn(&mut Writer, &Errands) -> Result<bool, SendError>;

impl Errands {
    pub(super) fn of(writer: &Arc<Mutex<Writer>>) -> Arc<Errands> {
        Arc::new_cyclic(|errands: &Weak<Errands>| {
            let waker = |needs, job: Job| {
                let (writer, errands) = (Arc::downgrade(writer), errands.clone());
                errands::waker(needs, move || {
                    let both = writer.upgrade().zip(errands.upgrade());
                    both.is_some_and(|(writer, errands)| errands.run(&writer, job))
                })
            };
            Errands([
                waker(Needs::Disk, Writer::send_commits),
                waker(Needs::Memory, Writer::send_confirmed_alone),
            ])
        })
    }

    fn run(&self, writer: &Mutex<Writer>, job: Job) -> bool {
        let Some(mut writer) = writer.try_lock() else {
            return false;
        };
        if !writer.is_lent() {
            return false;
        }
        match job(&mut writer, self) {
            Ok(true) if writer.is_lent() && writer.is_done() && writer.session.is_all_gated() => {}
            result => writer.lent = Lent::Back(result.err()),
        }
        writer.is_lent()
    }

    /// Sleeps until there may be something to do for the stream's thread.
    pub(super) fn rest(
        &self,
        writer: &mut MutexGuard<'_, Writer>,
        parker: &Parker,
        until: Instant,
    ) -> Result<(), SendError> {
        if writer.has_commits(self)? | writer.has_confirmations(self)? {
            return Ok(());
        }
        let (bells, is_all_gated) = (writer.bells.clone(), writer.session.is_all_gated());
        let (registration, sender) = (writer.registration.clone(), writer.sender.clone());
        let rung = async {
            tokio::select! {
                biased;
                () = bells.urgent.notified() => {}
                () = bells.hiding.notified(), if !is_all_gated => {}
                () = registration.ended.cancelled() => {}
                () = sender.closing.cancelled() => {}
            }
        };
        if is_all_gated {
            writer.lent = Lent::ToErrands;
        }
        MutexGuard::unlocked(writer, || parker.wait_once(until, rung));
        match std::mem::take(&mut writer.lent) {
            Lent::Back(Some(error)) => Err(error),
            _ => Ok(()),
        }
    }
}

impl Writer {
    pub(super) fn is_lent(&self) -> bool {
        matches!(self.lent, Lent::ToErrands)
    }

    /// Checks the epoch. Only the stream's thread waits for a lease that may come back.
    pub(super) fn may_send(&mut self) -> Result<bool, SendError> {
        if !self.is_lent() {
            return self.check_epoch().map(|()| true);
        }
        if self.sender.source.epoch() != Some(self.epoch) {
            self.lent = Lent::Back(None);
        }
        Ok(self.is_lent())
    }

    /// Takes the databases that have moved. Without any, the next one starts its errand.
    fn has_commits(&mut self, errands: &Errands) -> Result<bool, SendError> {
        let polled = pin!(self.changes.recv()).poll(&mut Context::from_waker(&errands.0[0]));
        let Poll::Ready(names) = polled else {
            return Ok(false);
        };
        for db in names.ok_or_else(|| closed("the store is closed"))? {
            self.session.changed(&db)?;
        }
        Ok(true)
    }

    /// The same for confirmations.
    fn has_confirmations(&mut self, errands: &Errands) -> Result<bool, SendError> {
        let mut context = Context::from_waker(&errands.0[1]);
        let polled = pin!(confirming::next(&mut self.confirmations)).poll(&mut context);
        let Poll::Ready(Some(names)) = polled else {
            return Ok(false);
        };
        self.send_confirmations(&names).map(|()| true)
    }

    fn send_commits(&mut self, errands: &Errands) -> Result<bool, SendError> {
        for _ in 0..ROUND_COUNT {
            let is_idle = self.round()?;
            if !self.is_lent() {
                break;
            }
            if is_idle && !self.has_commits(errands)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn send_confirmed_alone(&mut self, errands: &Errands) -> Result<bool, SendError> {
        if !self.may_send()? {
            return Ok(false);
        }
        while self.has_confirmations(errands)? {}
        self.encode_frames();
        self.write_out().map(|()| true)
    }

    /// Writes what the socket takes at once, and leaves the rest to the stream's thread.
    pub(super) fn try_write_out(&mut self) -> Result<(), SendError> {
        let polled = pin!(async {
            self.write.write_all_buf(&mut self.wire).await?;
            self.write.flush().await
        })
        .poll(&mut Context::from_waker(Waker::noop()));
        match polled {
            Poll::Ready(written) => written.map_err(SendError::Write),
            Poll::Pending => {
                self.lent = Lent::Back(None);
                Ok(())
            }
        }
    }
}
