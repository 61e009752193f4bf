//! A simulated replica borrows databases for its programs.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use litefs_ltx::Pos;

use super::{Call, Link, Reply};
use crate::loans::borrowing::{Action, Borrowing, Purpose, Writers};
use crate::sim::world::{Id, Us, World};
use crate::timing::{FORWARD_PATIENCE, LEND_PATIENCE};
use litefs_base::DbName;

#[derive(Debug, Default)]
pub(crate) struct Borrower {
    /// The requests for loans, and when each times out.
    asking: BTreeMap<DbName, (Link, Instant)>,
    pub(crate) borrowed: BTreeMap<DbName, Borrowed>,
    /// Since when programs wait for each database.
    waiting: BTreeMap<DbName, Instant>,
}

#[derive(Debug)]
pub(crate) struct Borrowed {
    pub(crate) link: Link,
    pub(crate) epoch: u64,
    pub(crate) state: Borrowing,
    /// The primary's position.
    pos: Pos,
    began_at: Instant,
    is_writable: bool,
    /// The open transaction, and when its program commits.
    writer: Option<(u64, Instant)>,
}

impl World {
    fn borrower(&mut self, id: Id) -> &mut Borrower {
        &mut self.loans(id).borrower
    }

    /// A program on a replica asks for the write lock.
    pub(crate) fn write_on_replica(&mut self, id: Id, db: &DbName, lasts: Us) -> Option<()> {
        let (now, no) = (self.instant(id), self.no());
        let node = Some(&self.nodes[&id]).filter(|it| it.is_up && !it.is_paused)?;
        let copy = node.disk.dbs.get(db).filter(|it| !it.is_primary)?;
        let (pos, peer) = (copy.pos(), node.process.stream.target?);
        let since = *self.borrower(id).waiting.entry(db.clone()).or_insert(now);
        self.note_wait("longest wait of a borrower, ms", now - since);
        let borrower = self.borrower(id);
        if let Some(it) = borrower.borrowed.get_mut(db) {
            if it.is_writable && !it.state.is_returning() && it.writer.is_none() && it.pos == pos {
                it.writer = Some((no, now + Duration::from_micros(lasts)));
                borrower.waiting.remove(db);
            }
        } else if (borrower.asking.get(db)).is_none_or(|(_, until)| now >= *until) {
            let (db, loan) = (db.clone(), no.to_string());
            self.ask_for_loan(id, Link { peer, db, loan });
        }
        Some(())
    }

    fn ask_for_loan(&mut self, id: Id, link: Link) {
        let now = self.instant(id);
        self.call(id, &link, Call::Ask(now));
        self.borrower(id)
            .asking
            .insert(link.db.clone(), (link, now + LEND_PATIENCE * 2));
    }

    pub(crate) fn end_borrowing(&mut self, id: Id) {
        for it in self.borrower(id).borrowed.values_mut() {
            it.state.lose();
        }
    }

    pub(crate) fn take_reply(&mut self, id: Id, link: Link, reply: Reply) -> Option<()> {
        let now = self.instant(id);
        let borrower = self.borrower(id);
        if borrower.asking.get(&link.db).is_some_and(|it| it.0 == link) {
            borrower.asking.remove(&link.db);
            match reply {
                Reply::Lent { epoch, pos, grant } => {
                    let borrowed = Borrowed {
                        link: link.clone(),
                        epoch,
                        state: Borrowing::new(epoch, Purpose::Write, grant, now),
                        pos,
                        began_at: now,
                        is_writable: false,
                        writer: None,
                    };
                    borrower.borrowed.insert(link.db, borrowed);
                }
                Reply::InUse => self.ask_for_loan(id, link),
                _ => {}
            }
            return None;
        }
        let it = borrower
            .borrowed
            .get_mut(&link.db)
            .filter(|it| it.link == link)?;
        match reply {
            Reply::Renewed(grant) => it.state.renewed(grant, now),
            Reply::Refused => it.state.lose(),
            Reply::Taken { tx, pos, is_wanted } => {
                it.writer.take_if(|writer| writer.0 == tx)?;
                it.pos = pos;
                it.state.committed(is_wanted, now);
                self.count("forwarded commits");
                self.tend_borrower(id);
            }
            Reply::Lent { .. } | Reply::InUse => {}
        }
        Some(())
    }

    pub(super) fn tend_borrower(&mut self, id: Id) {
        let mut all = std::mem::take(&mut self.borrower(id).borrowed);
        all.retain(|_, it| self.tend_borrowed(id, it));
        self.borrower(id).borrowed = all;
    }

    /// Returns whether the node keeps the loan.
    fn tend_borrowed(&mut self, id: Id, it: &mut Borrowed) -> bool {
        let (now, disk) = (self.instant(id), &self.nodes[&id].disk);
        let (seen, copy) = (disk.seen, disk.dbs.get(&it.link.db));
        if copy.is_some_and(|copy| copy.pos() == it.pos) && it.state.may_open(seen, now) {
            it.is_writable = true;
            it.state.opened(now);
        } else if !it.is_writable && now >= it.began_at + FORWARD_PATIENCE {
            it.state.give_back();
        }
        let mut writers = Writers::Idle;
        if let Some((tx, at)) = it.writer.filter(|(_, at)| now >= *at) {
            if it.state.is_lost() || now >= at + FORWARD_PATIENCE {
                self.count("forwarded commits that fail");
                it.state.lose();
                it.writer = None;
            } else {
                writers = Writers::Sending;
                self.call(id, &it.link, Call::Commit { tx, after: it.pos });
            }
        }
        if let Action::Renew(_) = it.state.next(seen, writers, now) {
            self.call(id, &it.link, Call::Renew(now));
        }
        let is_over = it.state.is_returning() && it.writer.is_none();
        if is_over {
            self.call(id, &it.link, Call::Return);
        }
        !is_over
    }
}
