//! Reads the positions of this node's databases, and waits for them to advance.
//!
//! Commits notify nothing while no request waits. The first waiter subscribes to changes, and a
//! task relays them until the last waiter has left.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::moment::Moment;
use super::moves::Moves;
use super::port::NodePorts;
use super::token::{DbProgress, Seen, Token};
use litefs_base::{DatabaseFilter, DbName};

/// How often to look whether a commit that is held is seen: usually, a majority has it within a
/// millisecond.
const SHOWN: Duration = Duration::from_micros(500);

/// Positions of this node, as tokens.
pub(super) struct Positions {
    pub(super) node: Arc<NodePorts>,
    /// Tells of moves while a request waits. Order: before `ChangeHub::subscribers`.
    moves: Mutex<Option<watch::Sender<()>>>,
    /// Held while positions are listed, so that a list with a later moment has no older position.
    /// Order: before the locks of the databases.
    listing: Mutex<Option<Moves>>,
}

/// The databases of a list.
#[derive(Default)]
pub(super) struct Wanted {
    pub(super) filter: DatabaseFilter,
    /// The one database that the filter is about.
    pub(super) only: Option<DbName>,
}

/// The primary's positions.
#[derive(Default)]
pub(super) struct List {
    /// The list misses nothing from before this moment. Earlier releases give none.
    pub(super) moment: Option<Moment>,
    pub(super) token: Token,
    /// A later list can go on from this one, if it has a name.
    pub(super) name: Option<String>,
    /// It leaves out the positions that have not moved since an earlier list.
    pub(super) is_partial: bool,
}

impl Wanted {
    fn has(&self, db: &DbName) -> bool {
        db.is_files() || (self.only.as_ref()).map_or_else(|| self.filter.matches(db), |it| it == db)
    }
}

impl Positions {
    /// Makes it; nothing runs yet.
    pub(super) fn new(node: Arc<NodePorts>) -> Arc<Positions> {
        Arc::new(Positions {
            node,
            moves: Mutex::default(),
            listing: Mutex::default(),
        })
    }

    /// Whether this node has all of a token that is left.
    pub(super) fn has(&self, token: &Token) -> bool {
        token.iter().all(|(db, seen)| self.has_placed(db, seen))
    }

    fn has_placed(&self, db: &DbName, seen: &Seen) -> bool {
        let databases = &self.node.databases;
        match db.is_files() {
            true if !databases.has_files() => true,
            true => self.has_one(db, seen) && databases.shows_files(seen.txid),
            false => self.has_one(db, seen),
        }
    }

    /// The position of a database that this node does not follow counts as reached.
    pub(super) fn has_one(&self, db: &DbName, seen: &Seen) -> bool {
        let databases = &self.node.databases;
        let is_here = (databases.progress(db)).map_or(seen.txid.0 == 0, |at| seen.is_in(&at));
        is_here || !databases.may_come(db)
    }

    /// Returns whether programs here see a position.
    pub(super) fn shows(&self, db: &DbName, seen: &Seen) -> bool {
        self.has_placed(db, seen) && self.is_one_shown(db, seen) && self.has_one(db, seen)
    }

    /// Returns whether a token is ahead of a later epoch. A restore or a failover has then taken
    /// its commits back.
    pub(super) fn has_lost(&self, token: &Token) -> bool {
        token.iter().any(|(db, seen)| {
            (self.node.databases.progress(db).zip(seen.epoch))
                .is_some_and(|(at, epoch)| epoch < at.epoch && seen.txid > at.pos.txid)
        })
    }

    /// Makes the positions of databases those of their last commits here, where this node is
    /// primary.
    pub(super) async fn capture(&self, dbs: &[DbName]) {
        for db in dbs {
            if self.node.databases.is_captured(db) {
                continue;
            }
            let (node, db) = (self.node.clone(), db.clone());
            // A capture that panics is in the log; the position is what it is.
            let _ = tokio::task::spawn_blocking(move || node.databases.capture(&db)).await;
        }
    }

    /// Returns the databases in use that a list has.
    pub(super) fn wanted_in_use(&self, wanted: &Wanted) -> Vec<DbName> {
        let mut names = self.node.databases.in_use();
        names.retain(|db| wanted.has(db));
        names
    }

    /// Lists the primary's positions. `since` names the last list that the asker has.
    pub(super) fn list(&self, epoch: u64, wanted: &Wanted, since: Option<&str>) -> List {
        let mut moves = self.listing.lock();
        let mut list = List {
            moment: Some(Moment::now(epoch)),
            ..List::default()
        };
        let names = match &wanted.only {
            Some(only) => vec![only.clone(), DbName::files()],
            None => {
                moves.take_if(|moves| !moves.goes_on_in(epoch));
                let moves =
                    moves.get_or_insert_with(|| Moves::new(epoch, self.node.databases.changes()));
                // A database is in use from before it has a new position until it has announced
                // that. So ask for these first.
                let in_use = self.node.databases.in_use();
                list.name = Some(moves.next_list());
                // Only a whole list can say that a database has no position any more.
                let has_position =
                    |db: &DbName| !wanted.has(db) || self.node.databases.progress(db).is_some();
                let moved = since.and_then(|since| moves.since(since));
                let moved = moved.filter(|moved| moved.iter().all(has_position));
                list.is_partial = moved.is_some();
                let mut names = moved.map_or_else(
                    || self.node.databases.databases(),
                    |it| [it, in_use].concat(),
                );
                names.retain(|db| wanted.has(db));
                names
            }
        };
        let has_files = self.node.databases.has_files();
        for name in names.into_iter().filter(|db| has_files || !db.is_files()) {
            if let Some(at) = self.node.databases.progress(&name) {
                list.token.set(name, at.into());
            }
        }
        list
    }

    /// Returns the positions of these databases; of several, only the recent ones and the newest.
    /// An empty token would make the next read `strong`.
    pub(super) fn token(&self, dbs: &[DbName]) -> Token {
        let here = |db: &DbName| Some((db.clone(), self.node.databases.newest_visible(db)?));
        let mut found: Vec<(DbName, DbProgress)> = dbs.iter().filter_map(here).collect();
        if found.iter().filter(|(db, _)| !db.is_files()).count() > 1 {
            let since = super::recent::since_ms();
            let newest = found.iter().max_by_key(|(db, at)| (at.timestamp_ms, db));
            let newest = newest.map(|(db, _)| db.clone());
            found.retain(|(db, at)| at.timestamp_ms >= since || Some(db) == newest.as_ref());
        }
        let mut token = Token::default();
        for (db, at) in found {
            token.set(db, at.into());
        }
        token
    }

    /// Shortens a token to the positions that this node lacks, and the newest. Returns the others.
    pub(super) fn shorten(&self, token: &mut Token, named: &DatabaseFilter) -> Token {
        token.shorten(named, |db, seen| match self.node.databases.progress(db) {
            Some(at) if seen.is_in(&at) => at.timestamp_ms,
            _ => i64::MAX,
        })
    }

    /// Waits until this node has all of a token that is left.
    pub(super) async fn reach(self: &Arc<Self>, token: &Token) {
        if self.has(token) {
            return;
        }
        let mut moves = self.subscribe();
        // What moved before the subscription is seen here, what moves after it is told.
        while !self.has(token) && moves.changed().await.is_ok() {}
    }

    /// Waits until programs here see what this node has of a token: a replica may have shown a
    /// client a commit that its primary still holds (INV-PROXY-5). Of a token that no history has
    /// any more, its client may have seen all that came before.
    pub(super) async fn show(&self, token: &Token) {
        while !self.is_shown(token) {
            #[expect(clippy::disallowed_methods, reason = "polls the wal-index")]
            tokio::time::sleep(SHOWN).await;
        }
    }

    /// Returns whether [`show`](Self::show) would end at once.
    pub(super) fn is_shown(&self, token: &Token) -> bool {
        token.iter().all(|(db, seen)| self.is_one_shown(db, seen))
    }

    fn is_one_shown(&self, db: &DbName, seen: &Seen) -> bool {
        let at = self.node.databases.progress(db);
        at.is_none_or(|at| seen.txid < at.pos.txid) || self.node.databases.is_seen(db)
    }

    /// Waits until this node has reached the positions in `token`, and its readers can see those
    /// transactions.
    pub(super) async fn reach_and_show(self: &Arc<Self>, token: &Token) {
        loop {
            self.reach(token).await;
            self.show(token).await;
            // A primary counts its pending commit. If it loses its role meanwhile, it falls back
            // behind that commit (INV-PROXY-5).
            if self.has(token) {
                return;
            }
        }
    }

    fn subscribe(self: &Arc<Self>) -> watch::Receiver<()> {
        let relay = || {
            // It has subscribed when the call returns, not only when the task begins.
            tokio::spawn(pass_on(self.clone(), self.node.databases.changes()));
            watch::Sender::new(())
        };
        self.moves.lock().get_or_insert_with(relay).subscribe()
    }
}

/// A node that stops leaves its waiters waiting: they have not reached their positions.
async fn pass_on(positions: Arc<Positions>, mut changes: litefs_base::Changes) {
    while changes.recv().await.is_some() {
        let unheard = positions.moves.lock().take_if(|it| it.send(()).is_err());
        if unheard.is_some() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fake::FakeNode;
    use super::*;
    use crate::port::DatabasePort as _;

    fn seen(txid: u64) -> Token {
        let at = FakeNode::progress_at(txid, 1);
        Token::of("app.db".parse().unwrap(), at.into())
    }

    #[tokio::test]
    async fn waits_for_a_move_and_subscribes_only_meanwhile() {
        let node = FakeNode::new();
        node.put("app.db", 1, 1);
        let positions = Positions::new(crate::NodePorts::of(&node));
        positions.reach(&seen(1)).await;
        assert!(positions.moves.lock().is_none());
        let waiting = {
            let positions = positions.clone();
            tokio::spawn(async move { positions.reach(&seen(3)).await })
        };
        tokio::task::yield_now().await;
        node.put("app.db", 2, 1);
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());
        node.put("app.db", 3, 1);
        waiting.await.unwrap();
        assert!(positions.moves.lock().iter().all(watch::Sender::is_closed));
        node.put("app.db", 4, 1);
        while positions.moves.lock().is_some() {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_that_is_held_is_waited_for_by_who_saw_it() {
        let node = FakeNode::new();
        node.put("app.db", 7, 1);
        node.hide_last(true);
        let positions = Positions::new(crate::NodePorts::of(&node));
        let shown = async |txid| {
            let token = seen(txid);
            let wait = positions.show(&token);
            tokio::time::timeout(Duration::from_secs(1), wait)
                .await
                .is_ok()
        };
        assert!(shown(6).await, "an older one is seen");
        assert!(!shown(7).await);
        assert!(
            !shown(8).await,
            "it did not take place, and the client may have seen 7"
        );
        node.put("app.db", 8, 1);
        assert!(shown(7).await, "the next began when it was seen");
        node.hide_last(false);
        assert!(shown(8).await);
    }

    #[test]
    fn of_several_databases_the_recent_ones_go_into_a_token() {
        let node = FakeNode::new();
        for i in 0..60 {
            node.put(&format!("{i:02}.db"), i + 1, 1);
        }
        let positions = Positions::new(crate::NodePorts::of(&node));
        let names = node.databases();
        assert_eq!(positions.token(&names).len(), 60);
        let one = "07.db".parse().unwrap();
        node.age("07.db");
        assert_eq!(positions.token(&[one]).len(), 1);
        assert_eq!(positions.token(&names[..]).len(), 59);
        names.iter().for_each(|db| node.age(db.as_str()));
        assert_eq!(positions.token(&names).len(), 1);
    }
}
