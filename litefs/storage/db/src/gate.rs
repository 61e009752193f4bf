//! The gate of one database: it follows the positions, and releases the marks that wait for them.
//!
//! The marker `gated` tells the next start that the files may show commits that are not confirmed.
//! It holds a confirmed position. An old one is safe, so only its creation is synced.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Weak};

use litefs_ltx::{Pos, Txid};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::gating::{Gates, Mark, Marked, Part};
use crate::{DbError, DbFiles, Marker, steps};
use litefs_base::disk::OpenMode;
use litefs_protocol::confirmation::Confirmation;

/// The gate of one database. It is off unless the database's durability is `gated`.
#[derive(Debug)]
pub struct Gate {
    files: DbFiles,
    this: Weak<Gate>,
    /// Spares other databases the lock.
    is_on: AtomicBool,
    /// A [`Sight`].
    sight: AtomicU8,
    /// Order: after the database's lock, before `Status::published` and `Gates::ahead`.
    state: Mutex<Option<State>>,
    /// Held while the marker changes. Order: before `state`.
    marker: Mutex<Saved>,
    /// The epoch and the position at which this primary last switched the gate off. A leaf lock.
    released: Mutex<Option<(u64, Pos)>>,
}

#[derive(Debug)]
struct State {
    known: Confirmation,
    /// The marks that wait, oldest first. Dropping a sender tells them that their commit is lost.
    marks: VecDeque<(Txid, watch::Sender<bool>)>,
    was_ever_confirmed: bool,
}

/// Whether programs may have seen what a database contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sight {
    Seen,
    /// litefs is checking that they have not.
    Checked,
    /// They have seen nothing that is unconfirmed, and have not opened the database since.
    Unseen,
}

/// What the marker says.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Saved {
    #[default]
    Nothing,
    Gated(Option<Pos>),
}

impl Gate {
    pub(crate) fn new(files: &DbFiles) -> Arc<Gate> {
        let saved = match files.is_marked(Marker::Gated) {
            true => Saved::Gated((files.read_marker(Marker::Gated)).and_then(|t| t.parse().ok())),
            false => Saved::Nothing,
        };
        Arc::new_cyclic(|this| Gate {
            files: files.clone(),
            this: this.clone(),
            is_on: AtomicBool::new(false),
            sight: AtomicU8::new(Sight::Seen as u8),
            state: Mutex::default(),
            marker: Mutex::new(saved),
            released: Mutex::default(),
        })
    }

    fn gates(&self) -> &Gates {
        self.files.node.gates()
    }

    /// Returns whether output waits for the commits of this database.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.is_on.load(Ordering::SeqCst)
    }

    /// Returns whether marks cover this database: it is gated, and programs may have seen it.
    #[must_use]
    pub fn is_in_marks(&self) -> bool {
        self.is_on() && !self.is_unseen()
    }

    fn is_unseen(&self) -> bool {
        self.sight.load(Ordering::SeqCst) == Sight::Unseen as u8
    }

    /// Makes marks skip this database, unless a program has used it or uses it during the check.
    pub(crate) fn leave_out_if(&self, is_unused: impl FnOnce() -> bool) {
        let change = |from: Sight, to: Sight| {
            let order = Ordering::SeqCst;
            (self
                .sight
                .compare_exchange(from as u8, to as u8, order, order))
            .is_ok()
        };
        if change(Sight::Seen, Sight::Checked) {
            match is_unused() && !self.is_ahead() {
                true => change(Sight::Checked, Sight::Unseen),
                false => change(Sight::Checked, Sight::Seen),
            };
        }
    }

    /// Notes a request for the database's files. If it is a program's, marks cover the database.
    pub fn note_use(&self, is_of_program: impl FnOnce() -> bool) {
        if self.sight.load(Ordering::SeqCst) != Sight::Seen as u8 && is_of_program() {
            let mut locked = self.state.lock();
            self.sight.store(Sight::Seen as u8, Ordering::SeqCst);
            if let Some(state) = &mut *locked {
                self.release(state);
            }
        }
    }

    /// Returns the last transaction that is confirmed, if the gate is on.
    #[must_use]
    pub fn confirmed(&self) -> Option<Txid> {
        self.read(|state| state.known.confirmed())
    }

    /// Returns the position that the primary of an epoch has confirmed, if the gate is on.
    #[must_use]
    pub fn confirmed_in(&self, epoch: u64) -> Option<Pos> {
        self.read(|state| state.known.told_in(epoch).unwrap_or(Pos::ZERO))
    }

    /// Returns whether programs see a captured commit that is not confirmed.
    #[must_use]
    pub fn is_ahead(&self) -> bool {
        self.read(|state| state.known.is_ahead()) == Some(true)
    }

    /// Takes a mark of this database alone. The caller has captured its commits.
    #[must_use]
    pub fn own_mark(&self) -> Mark {
        Mark(Vec::from_iter(self.mark()))
    }

    /// Returns whether programs see commits, and no majority is known to have had any of them.
    pub(crate) fn was_never_confirmed(&self) -> bool {
        self.read(|state| state.known.mark().is_some() && !state.was_ever_confirmed) == Some(true)
    }

    /// Notes that a majority has a position of the primary of an epoch.
    pub fn tell(&self, epoch: u64, pos: Pos) {
        self.change(|known| known.tell(epoch, pos));
        self.gates().news.changed.notify();
    }

    /// Confirms on the primary of an epoch. `newest` gets a test for the positions of this history,
    /// and returns the newest of them that a majority has.
    pub fn confirm(&self, epoch: u64, newest: impl FnOnce(&dyn Fn(Pos) -> bool) -> Option<Pos>) {
        let mut is_news = false;
        self.change(|known| {
            let (before, newest) = (known.told_in(epoch), newest(&|pos| known.has(pos)));
            newest.inspect(|pos| known.confirm(epoch, *pos));
            is_news = known.told_in(epoch) != before;
        });
        if is_news {
            self.files.node.hooks.observations.note_confirmation();
            self.gates().heard.news.notify_waiters();
            self.gates().news.publish(&self.files.name);
        }
    }

    /// Returns the result of `offer`, which gets a test for the positions of this history.
    pub fn offer(&self, offer: impl FnOnce(&dyn Fn(Pos) -> bool) -> Option<Pos>) -> Option<Pos> {
        self.read(|state| offer(&|pos| state.known.has(pos)))?
    }

    /// Confirms the part of an offer that is on disk, and returns its end (INV-GATE-9).
    pub fn take_offer(&self, epoch: u64, offer: Pos, durable: Pos) -> Option<Txid> {
        let mut taken = None;
        self.change(|known| taken = known.take_offer(epoch, offer, durable));
        self.gates().news.changed.notify();
        taken
    }

    /// Returns how far [`switch_off`](Gate::switch_off) has released the primary of an epoch.
    #[must_use]
    pub fn released_in(&self, epoch: u64) -> Option<Pos> {
        Some(self.released.lock().filter(|it| it.0 == epoch)?.1)
    }

    /// Tells the decisions something, and acts on the result.
    pub(crate) fn change(&self, change: impl FnOnce(&mut Confirmation)) {
        if self.is_on()
            && let Some(state) = &mut *self.state.lock()
        {
            change(&mut state.known);
            self.release(state);
        }
    }

    /// Tells the decisions something. If they count the unconfirmed commits as lost, the history
    /// number changes, and no mark so far is released.
    pub(crate) fn give_up_if(&self, is_lost: impl FnOnce(&mut Confirmation) -> bool) {
        if self.is_on()
            && let Some(state) = &mut *self.state.lock()
        {
            if is_lost(&mut state.known) {
                self.give_up(state);
            }
            self.release(state);
        }
    }

    fn give_up(&self, state: &mut State) {
        // The number changes before any mark of the new history can be taken.
        self.gates().history.send_modify(|number| *number += 1);
        state.marks.clear();
    }

    /// Notes the position that the files have.
    pub(crate) fn shows(&self, pos: Pos) {
        if !self.is_on() {
            return;
        }
        let Some(state) = &mut *self.state.lock() else {
            return;
        };
        if state.known.shows(pos) {
            self.give_up(state);
        }
        // A mark from the time of a replacement waits for its result.
        if let Some((mark @ Txid(u64::MAX), _)) = state.marks.back_mut() {
            *mark = pos.txid;
        }
        self.release(state);
    }

    /// Switches the gate on. `pos` reads the position that programs see.
    pub(crate) fn switch_on(&self, pos: impl FnOnce() -> Pos) {
        if self.is_on() {
            return;
        }
        let saved = *self.marker.lock();
        let mut locked = self.state.lock();
        if self.is_on.swap(true, Ordering::SeqCst) {
            return;
        }
        let mut known = Confirmation::at(pos());
        if let Saved::Gated(Some(pos)) = saved {
            known.confirm(0, pos);
        }
        self.release(locked.insert(State {
            known,
            marks: VecDeque::new(),
            was_ever_confirmed: matches!(saved, Saved::Gated(Some(_))),
        }));
        self.gates().on_count.fetch_add(1, Ordering::SeqCst);
        drop(locked);
        self.gates().news.publish(&self.files.name);
    }

    /// Returns whether programs see an unconfirmed commit that the primary of an epoch may lack.
    #[must_use]
    pub fn may_differ_from(&self, epoch: u64) -> bool {
        self.read(|state| state.known.may_differ_from(epoch)) == Some(true)
    }

    /// Switches the gate off, and lets all output go.
    ///
    /// # Errors
    /// The marker cannot be removed. The gate is off all the same.
    pub fn switch_off(&self) -> Result<(), DbError> {
        let mut saved = self.marker.lock();
        let mut locked = self.state.lock();
        if let Some(state) = locked.take() {
            let (node, known) = (&self.files.node, &state.known);
            let last = known.pos_at(known.mark().unwrap_or(known.confirmed()));
            let epoch = node.is_primary().then(|| node.epoch());
            *self.released.lock() = epoch.zip(last);
            self.is_on.store(false, Ordering::SeqCst);
            self.leave();
            for (_, mark) in state.marks {
                mark.send_replace(true);
            }
            self.gates().news.publish(&self.files.name);
        }
        drop(locked);
        if *saved != Saved::Nothing {
            self.files.unmark_unsynced(Marker::Gated)?;
            *saved = Saved::Nothing;
        }
        Ok(())
    }

    /// Returns whether the gate was on when the node last ran.
    pub(crate) fn is_marked(&self) -> bool {
        *self.marker.lock() != Saved::Nothing
    }

    /// Makes sure that the next start switches the gate on, if it is on.
    ///
    /// # Errors
    /// The disk fails.
    pub fn keep_on(&self) -> Result<(), DbError> {
        let mut saved = self.marker.lock();
        if *saved == Saved::Nothing && self.is_on() {
            self.files.mark(Marker::Gated)?;
            *saved = Saved::Gated(None);
        }
        Ok(())
    }

    /// Writes the confirmed position into the marker, so that a restart needs no primary to know
    /// it.
    ///
    /// # Errors
    /// The disk fails.
    pub fn save(&self) -> Result<(), DbError> {
        let Some(Some(pos)) = self.read(|state| state.known.confirmed_pos()) else {
            return Ok(());
        };
        let mut saved = self.marker.lock();
        if pos.txid == Txid::ZERO || !matches!(*saved, Saved::Gated(old) if old != Some(pos)) {
            return Ok(());
        }
        let (path, disk) = (self.files.marker_path(Marker::Gated), &self.files.node.disk);
        let (step, text) = (steps::MARKER_WRITE, pos.to_string());
        (disk.open(step, &path, OpenMode::Write))
            .and_then(|file| disk.write_all_at(step, &file, text.as_bytes(), 0))
            .map_err(DbError::io("write", &path))?;
        *saved = Saved::Gated(Some(pos));
        Ok(())
    }

    fn read<T>(&self, read: impl FnOnce(&State) -> T) -> Option<T> {
        (self.is_on()).then(|| self.state.lock().as_ref().map(read))?
    }

    /// Releases the marks that are confirmed, and lists this gate if further marks need it.
    fn release(&self, state: &mut State) {
        let confirmed = state.known.confirmed();
        state.was_ever_confirmed |= confirmed > Txid::ZERO;
        while let Some((_, mark)) = state.marks.pop_front_if(|(txid, _)| *txid <= confirmed) {
            mark.send_replace(true);
        }
        let mut ahead = self.gates().ahead.lock();
        match state.known.mark().filter(|_| !self.is_unseen()) {
            Some(_) => ahead.insert(
                self.this.as_ptr().addr(),
                self.this.clone() as Weak<dyn Marked>,
            ),
            None => ahead.remove(&self.this.as_ptr().addr()),
        };
    }

    fn leave(&self) {
        self.gates().ahead.lock().remove(&self.this.as_ptr().addr());
        self.gates().on_count.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Marked for Gate {
    fn mark(&self) -> Option<Part> {
        let mut locked = self.state.lock();
        let State { known, marks, .. } = locked.as_mut()?;
        let mut txid = known.mark()?;
        // No program sees the pieces of an unfinished file, so a large one holds no output.
        if self.files.name.is_files()
            && let Some((files, end)) = self.files.node.placed_files().zip(known.pos_at(txid))
        {
            txid = Some(files.last_name(end).txid).filter(|it| *it > known.confirmed())?;
        }
        if marks.back().is_none_or(|(last, _)| *last != txid) {
            // Without a majority, only the timeouts of the requests bound the list.
            while marks.pop_front_if(|(_, mark)| mark.is_closed()).is_some() {}
            marks.push_back((txid, watch::Sender::new(false)));
        }
        marks.back().map(|(_, mark)| Part {
            db: self.files.name.clone(),
            txid,
            is_confirmed: mark.subscribe(),
        })
    }
}

impl Drop for Gate {
    fn drop(&mut self) {
        if self.is_on() {
            self.leave();
        }
    }
}
