//! The simulated primary lends databases, and serves requests between the loans.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use litefs_ltx::Pos;

use super::{Call, Link, Reply, Step};
use crate::loans::borrowing::Grant;
use crate::loans::lending::{Answer, Ask, Lending};
use crate::loans::requests::Ticket;
use crate::sim::client::News;
use crate::sim::world::{Forwarding, Id, World};
use crate::timing::LEND_PATIENCE;
use litefs_base::DbName;
use litefs_base::timeouts::LOAN_TTL;

#[derive(Debug, Default)]
pub(crate) struct Lender {
    lending: Lending,
    /// The databases whose write lock litefs holds for a borrower, and since when.
    pub(crate) locked: BTreeMap<DbName, (Link, Instant)>,
    asking: Vec<Asking>,
    pub(crate) requests: Vec<Request>,
}

#[derive(Debug)]
struct Asking {
    link: Link,
    /// By the borrower's clock.
    asked_at: Instant,
    came_at: Instant,
    /// The epoch in which writes are being revoked for it.
    revokes_in: Option<u64>,
}

/// A request of the proxy.
#[derive(Debug)]
pub(crate) struct Request {
    ticket: Ticket,
    came_at: Instant,
    pub(crate) began_at: Option<Instant>,
    pub(crate) lasts: Duration,
}

impl World {
    fn lender(&mut self, id: Id) -> &mut Lender {
        &mut self.loans(id).lender
    }

    pub(crate) fn lending(&mut self, id: Id) -> &mut Lending {
        &mut self.lender(id).lending
    }

    fn lending_epoch(&self, id: Id) -> Option<u64> {
        self.leased_epoch(id)
            .filter(|epoch| self.is_primary_in(id, *epoch))
    }

    /// Returns whether a loan keeps a local writer out, and asks the database back.
    pub(crate) fn waits_for_loan(&mut self, id: Id, db: &DbName) -> bool {
        let (is_locked, now) = (self.lender(id).locked.contains_key(db), self.instant(id));
        if is_locked {
            self.lending(id).writer_waits(db, now);
        }
        is_locked
    }

    /// Asks all databases back for a handoff, and returns whether they are here.
    pub(crate) fn ask_loans_back(&mut self, id: Id) -> bool {
        let now = self.instant(id);
        self.lending(id).want_all(now)
    }

    pub(crate) fn recall_loans(&mut self, id: Id) {
        self.lender(id).locked.clear();
        self.lender(id).asking.clear();
        if !self.lending(id).recall().is_empty() {
            self.count("loans recalled");
        }
    }

    pub(crate) fn take_call(&mut self, id: Id, link: Link, call: Call) -> Option<()> {
        let (now, db, loan) = (self.instant(id), &link.db, &link.loan);
        let reply = match (call, self.lending_epoch(id)) {
            (Call::Return, _) => return self.reclaim(id, &link),
            (Call::Ask(asked_at), Some(_)) => {
                self.lending(id).borrower_arrives(db, loan, now);
                let (came_at, revokes_in) = (now, None);
                self.lender(id).asking.push(Asking {
                    link,
                    asked_at,
                    came_at,
                    revokes_in,
                });
                return None;
            }
            (Call::Renew(at), Some(epoch)) if self.lending(id).renew(db, loan, epoch, now) => {
                Reply::Renewed(self.grant(id, db, at, Duration::ZERO))
            }
            (Call::Renew(_), None) => return None,
            (Call::Commit { tx, after }, Some(epoch))
                if self.lending(id).may_commit(db, loan, epoch, now) =>
            {
                self.take_commit(id, &link, tx, after)?
            }
            _ => Reply::Refused,
        };
        self.reply(id, &link, reply);
        Some(())
    }

    fn grant(&mut self, id: Id, db: &DbName, asked_at: Instant, waited: Duration) -> Grant {
        let (ttl, is_wanted) = (LOAN_TTL, self.lending(id).is_wanted(db));
        Grant {
            asked_at,
            waited,
            ttl,
            is_wanted,
        }
    }

    /// Commits as for a program here. The borrower asks again until the outcome is known.
    fn take_commit(&mut self, id: Id, link: &Link, tx: u64, after: Pos) -> Option<Reply> {
        self.client
            .news
            .push(News::Loan(id, Step::Takes(link.clone())));
        let is_wanted = self.lending(id).is_wanted(&link.db);
        let copy = self.node(id).disk.dbs.get_mut(&link.db)?;
        if !copy.is_primary || copy.is_locked() || copy.is_in_doubt {
            return None;
        }
        let pos = copy.pos();
        if copy.has(tx) {
            return Some(Reply::Taken { tx, pos, is_wanted });
        }
        if pos != after {
            return Some(Reply::Refused);
        }
        copy.writer = Some(tx);
        self.hold(id, &link.db, tx);
        None
    }

    fn reclaim(&mut self, id: Id, link: &Link) -> Option<()> {
        let epoch = self.lending(id).reclaim(&link.db, &link.loan)?;
        if self.is_primary_in(id, epoch) {
            self.lending_epoch(id)?; // the lease may come back
        }
        let (pos, now) = (self.nodes[&id].disk.dbs[&link.db].pos(), self.instant(id));
        self.lender(id).locked.remove(&link.db);
        self.lending(id).reclaimed(&link.db, &link.loan, pos, now);
        self.note(|| format!("{id} takes back {link:?}"));
        Some(())
    }

    pub(super) fn tend_lender(&mut self, id: Id) {
        let now = self.instant(id);
        for (db, (link, _)) in self.lender(id).locked.clone() {
            if self.lending(id).time_left(&db, &link.loan, now) == Some(Duration::ZERO) {
                self.count("loans that expire");
                self.reclaim(id, &link);
                self.client.news.push(News::Loan(id, Step::Expires(link)));
            }
        }
        for mut asking in std::mem::take(&mut self.lender(id).asking) {
            if let Some(reply) = self.try_lend(id, &mut asking) {
                self.reply(id, &asking.link, reply);
            } else if asking.revokes_in.is_some() || now < asking.came_at + LEND_PATIENCE {
                self.lender(id).asking.push(asking);
            } else {
                let link = &asking.link;
                self.lending(id).borrower_leaves(&link.db, &link.loan, now);
                self.reply(id, link, Reply::InUse);
            }
        }
        self.serve_requests(id);
    }

    fn try_lend(&mut self, id: Id, asking: &mut Asking) -> Option<Reply> {
        let (now, Link { db, loan, .. }) = (self.instant(id), &asking.link);
        self.capture(id, db);
        let node = &self.nodes[&id];
        let copy = node.disk.dbs.get(db)?;
        let is_free = copy.is_primary && !copy.is_in_doubt && node.process.role.lends();
        let (pos, is_locked) = (copy.pos(), copy.is_locked());
        let epoch = asking.revokes_in.or_else(|| self.lending_epoch(id))?;
        if asking.revokes_in.take().is_none() {
            let ask = Ask {
                db,
                id: loan,
                epoch,
                pos,
                is_proxied: true,
            };
            let answer = self.lending(id).ask(ask, now, || is_free);
            if answer == Answer::Revoke {
                // New writers wait from now on, as at `db::write_access::turnstile`.
                self.lender(id)
                    .locked
                    .insert(db.clone(), (asking.link.clone(), now));
                self.client.news.push(News::Loan(id, Step::Lends));
                asking.revokes_in = Some(epoch);
            }
            if answer != Answer::Lent {
                return None;
            }
        } else if is_locked || !is_free || !self.lending(id).revoked(db, loan, now) {
            self.lender(id).locked.remove(db);
            self.lending(id).not_revoked(db, pos, now);
            return None;
        }
        self.note(|| format!("{id} lends {:?}", asking.link));
        let grant = self.grant(id, db, asking.asked_at, now - asking.came_at);
        Some(Reply::Lent { epoch, pos, grant })
    }

    /// Lets forms overlap without a gap, beside long polls of one page.
    fn serve_requests(&mut self, id: Id) {
        let now = self.instant(id);
        if self.setting.forwarding == Forwarding::WithRequests
            && self.nodes[&id].process.is_primary()
        {
            let (page, ms) = match self.one_in(30) {
                true => (0, 10_000),
                false => (self.no(), self.random(50..200)),
            };
            let request = Request {
                ticket: self.lending(id).request_arrives(page),
                came_at: now,
                began_at: None,
                lasts: Duration::from_millis(ms),
            };
            self.lender(id).requests.push(request);
        }
        for mut it in std::mem::take(&mut self.lender(id).requests) {
            match it.began_at {
                Some(at) if now >= at + it.lasts => {
                    self.lending(id).request_ends(it.ticket);
                    continue;
                }
                Some(_) => {}
                None if self.lending(id).try_begin_request(it.ticket, now) => {
                    it.began_at = Some(now);
                    self.client.news.push(News::Loan(id, Step::BeginsRequest));
                }
                None => self.note_wait("longest wait of a request, ms", now - it.came_at),
            }
            self.lender(id).requests.push(it);
        }
    }
}
