//! Keeps the databases in the order of their last commits, so that a token costs the same with
//! any number of them.
//!
//! No task follows the commits. Each response first takes the names that have moved since the last.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use super::alias::{Aliases, Key, is_shown};
use super::port::NodePorts;
use super::token::{MAX_ISSUED_COUNT, Seen, Token};
use litefs_base::{Changes, DatabaseFilter, DbName};

/// Of several databases, those go into a token whose last commit is younger; a client's cookie is
/// kept no longer.
const RECENT: Duration = Duration::from_secs(300);

/// Returns the time of the oldest commit that is recent, in milliseconds since 1970.
pub(super) fn since_ms() -> i64 {
    litefs_base::clock::wall_ms() - i64::try_from(RECENT.as_millis()).unwrap_or(0)
}

/// The program's databases.
pub(super) struct Recent {
    node: Arc<NodePorts>,
    /// `proxy.db`.
    named: DatabaseFilter,
    /// `None` until its first use. Order: after `Confirm::proof`, before the locks of the databases.
    index: Mutex<Option<Index>>,
}

/// The databases with the newest commits.
pub(super) struct Newest {
    /// One more than a token has room for, at most. Only the first two may be old.
    pub(super) names: Vec<DbName>,
    /// Whether further databases have recent commits.
    pub(super) has_more: bool,
}

struct Index {
    moves: [Changes; 2],
    /// Has the old databases too.
    aliases: Aliases,
    /// The time and the epoch of each database's last commit.
    commits: HashMap<DbName, (i64, u64)>,
    by_time: BTreeSet<(i64, DbName)>,
    /// The list of positions that the databases were last compared with.
    list: Option<Arc<Token>>,
    /// The databases that may be ahead of that list, by their epochs.
    unlisted: BTreeSet<(u64, DbName)>,
}

impl Index {
    fn remove(&mut self, db: &DbName) {
        if let Some((ms, epoch)) = self.commits.remove(db) {
            self.by_time.remove(&(ms, db.clone()));
            self.unlisted.remove(&(epoch, db.clone()));
        }
    }

    fn put(&mut self, db: DbName, (ms, epoch): (i64, u64)) {
        self.remove(&db);
        self.by_time.insert((ms, db.clone()));
        self.unlisted.insert((epoch, db.clone()));
        self.commits.insert(db, (ms, epoch));
    }

    /// Forgets the old databases. Two stay, to tell one database from several.
    fn expire(&mut self) {
        let since = since_ms();
        while self.by_time.len() > 2
            && let Some((_, db)) = self.by_time.first().filter(|(ms, _)| *ms < since).cloned()
        {
            self.remove(&db);
        }
    }
}

impl Recent {
    pub(super) fn new(node: Arc<NodePorts>, named: DatabaseFilter) -> Recent {
        Recent {
            node,
            named,
            index: Mutex::default(),
        }
    }

    /// Returns the index, with every move from before the call.
    fn index(&self) -> MappedMutexGuard<'_, Index> {
        let mut moved = Vec::new();
        let mut index = MutexGuard::map(self.index.lock(), |index| {
            index.get_or_insert_with(|| {
                // Subscribe first, and list after.
                let moves = [
                    self.node.databases.changes(),
                    self.node.databases.arrivals(),
                ];
                moved = self.node.databases.databases();
                Index {
                    moves,
                    aliases: Aliases::new(self.key(), []),
                    commits: HashMap::new(),
                    by_time: BTreeSet::new(),
                    list: None,
                    unlisted: BTreeSet::new(),
                }
            })
        });
        moved.extend(index.moves.iter_mut().flat_map(Changes::take));
        for db in moved {
            if !db.is_files() {
                let at = self.node.databases.newest_visible(&db);
                index.aliases.note(&db, at.is_some());
                index.put(db, at.map_or((0, 0), |at| (at.timestamp_ms, at.epoch)));
            }
        }
        index.expire();
        index
    }

    pub(super) fn newest(&self) -> Newest {
        let index = self.index();
        let mut all = index.by_time.iter().rev().map(|(_, db)| db);
        Newest {
            names: all.by_ref().take(MAX_ISSUED_COUNT + 1).cloned().collect(),
            has_more: all.next().is_some(),
        }
    }

    /// Returns a token as visitors get it.
    pub(super) fn hide(&self, token: &Token) -> Token {
        self.key().hide(token, &self.named)
    }

    fn key(&self) -> Key {
        Key::of(self.node.cluster.cluster_id().as_deref())
    }

    /// Returns a visitor's token with the names of its databases.
    pub(super) fn reveal(&self, token: Token) -> Token {
        if token.iter().all(|(db, _)| is_shown(&self.named, db)) {
            return token;
        }
        let aliases = &mut self.index().aliases;
        // A new node learns its cluster's id when it joins.
        if !aliases.knows(&token) && aliases.key() != self.key() {
            *aliases = Aliases::new(self.key(), self.node.databases.databases());
        }
        aliases.reveal(&token, &self.named)
    }

    /// Returns a recent position that neither the primary's `list` nor `named` has. It is one of the
    /// newest epoch among those.
    pub(super) fn unlisted(&self, list: &Arc<Token>, named: &Token) -> Option<(DbName, Seen)> {
        let index = &mut *self.index();
        if !index.list.as_ref().is_some_and(|it| Arc::ptr_eq(it, list)) {
            index.list = Some(list.clone());
            let all = index.commits.iter();
            index.unlisted = all.map(|(db, (_, epoch))| (*epoch, db.clone())).collect();
        }
        let (mut listed, mut found) = (Vec::new(), None);
        for entry @ (_, db) in index.unlisted.iter().rev() {
            match self.node.databases.newest_visible(db).map(Seen::from) {
                Some(seen) if !list.has(db, &seen) => {
                    if named.get(db).is_none() {
                        found = Some((db.clone(), seen));
                        break;
                    }
                }
                _ => listed.push(entry.clone()),
            }
        }
        for entry in &listed {
            index.unlisted.remove(entry);
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::super::fake::FakeNode;
    use super::super::port::DatabasePort as _;
    use super::*;

    fn tenants(count: usize) -> (Arc<FakeNode>, Recent) {
        let node = FakeNode::new();
        (0..count).for_each(|no| node.put(&format!("{no:03}.db"), 1, 1));
        (
            node.clone(),
            Recent::new(NodePorts::of(&node), <_>::default()),
        )
    }

    #[test]
    fn only_recent_commits_count_as_more() {
        let (node, recent) = tenants(60);
        let newest = recent.newest();
        assert!(newest.has_more && newest.names.len() == MAX_ISSUED_COUNT + 1);
        (0..60).for_each(|no| node.age(&format!("{no:03}.db")));
        node.put("007.db", 2, 1);
        let newest = recent.newest();
        assert!(!newest.has_more && newest.names.len() == 2);
        assert_eq!(newest.names[0].as_str(), "007.db");
    }

    #[test]
    fn a_position_that_the_primary_has_not_listed_is_found_with_the_newest_epoch() {
        let (node, recent) = tenants(60);
        let mut list = Token::default();
        for db in node.databases() {
            list.set(db.clone(), node.progress(&db).unwrap().into());
        }
        let (list, mut named) = (Arc::new(list), Token::default());
        assert_eq!(recent.unlisted(&list, &named), None);
        node.put("003.db", 2, 2);
        node.put("050.db", 2, 1);
        for want in ["003.db", "050.db"] {
            let (db, seen) = recent.unlisted(&list, &named).unwrap();
            assert_eq!(db.as_str(), want);
            named.set(db, seen);
        }
        assert_eq!(recent.unlisted(&list, &named), None);
        assert!(recent.unlisted(&Arc::default(), &named).is_some());
    }
}
