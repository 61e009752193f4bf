//! The node and its databases, as the backup's writer sees them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use litefs_backup::writer::{Database, Node, Pages};
use litefs_backup::{Error, Identity, Private, State};
use litefs_consensus::Cluster;
use litefs_ltx::{PageSize, Pgno, Pos, Txid};
use tokio::runtime::Handle;
use tokio::sync::{Notify, watch};

use super::WriterContext;
use super::pulse::Pulse;
use litefs_api::status::Detail;
use litefs_base::{DbName, Permissions, chain, clock};

use super::destination::Destination;
use crate::ask;
use litefs_cluster::inheritance;
use litefs_cluster::peers::Peers;
use litefs_cluster::ports::Ports;
use litefs_cluster::role::Roles;
use litefs_db::log::{ReadAfter, Record};
use litefs_db::{Db, DbError, Ended, OutgoingSnapshot};
use litefs_store::seed::BackupPort as _;

/// Bytes of pages that are read at a time.
const READ_LEN: usize = 256 << 10;

pub(super) struct Source {
    ports: Arc<Ports>,
    destination: Arc<Destination>,
    cluster: Option<Cluster>,
    roles: Arc<Roles>,
    me: Identity,
    news: Arc<Notify>,
    /// Whether the backup has been taken or refused.
    pub(super) decided: watch::Sender<bool>,
    pub(super) pulse: Arc<Pulse>,
    runtime: Handle,
}

impl Source {
    pub(super) fn new(
        ports: &Arc<Ports>,
        destination: &Arc<Destination>,
        context: &WriterContext,
        me: &Identity,
        news: Arc<Notify>,
    ) -> Source {
        Source {
            ports: ports.clone(),
            destination: destination.clone(),
            cluster: context.cluster.clone(),
            roles: context.roles.clone(),
            me: me.clone(),
            news,
            decided: watch::Sender::new(false),
            pulse: Arc::new(Pulse::new()),
            runtime: Handle::current(),
        }
    }
}

impl Node for Source {
    fn has_role(&self) -> bool {
        self.roles.writing_epoch_at(self.ports.newest_epoch()) == Some(self.me.epoch)
    }

    fn lease(&self) -> Duration {
        (self.cluster.as_ref()).map_or(Duration::ZERO, |cluster| cluster.timing().lease)
    }

    fn names(&self) -> Vec<String> {
        let store = &self.ports.store;
        let open = store.all().into_iter().map(|db| db.name().clone());
        let all = open.chain(store.all_ended().into_iter().map(|(name, _)| name));
        let taken = all.filter(|name| self.destination.takes(name));
        taken.map(|name| name.to_string()).collect()
    }

    fn database(&self, name: &str) -> Option<Box<dyn Database>> {
        let name: DbName = name
            .parse()
            .ok()
            .filter(|name| self.destination.takes(name))?;
        Some(match self.ports.store.get(name.as_str()) {
            Some(db) => Box::new(Open {
                db,
                ports: self.ports.clone(),
                epoch: self.me.epoch,
            }),
            None => Box::new(Removed(self.ports.store.ended(&name)?)),
        })
    }

    fn takes(&self, name: &str) -> bool {
        name.parse().is_ok_and(|name| self.destination.takes(&name))
    }

    fn goes_first(&self) -> Option<(String, Txid)> {
        let (needed, _) = self.ports.store.files_needed()?;
        Some((litefs_base::FILES_DB.to_owned(), needed.txid))
    }

    fn settings(&self) -> Option<serde_json::Value> {
        inheritance::settings(&self.cluster.as_ref()?.view().state)
    }

    fn is_alive(&self, writer: &Identity) -> bool {
        let is_own = writer.cluster == self.me.cluster;
        let view = self.cluster.as_ref().map(Cluster::view);
        let mut members = view
            .iter()
            .flat_map(|view| view.voters.values().chain(view.learners.values()));
        if writer.url == self.me.url || is_own && members.any(|member| member.url == writer.url) {
            return false;
        }
        let peers = Peers::new(&self.ports.dialer);
        let status = self
            .runtime
            .block_on(ask::status(&peers, &writer.url, Detail::Nodes));
        // A former primary of this cluster may still run as a replica.
        status.is_ok_and(|status| {
            status.cluster_id.as_ref() == Some(&writer.cluster) && (status.is_primary || !is_own)
        })
    }

    fn origin(&self) -> Option<String> {
        let state = self.cluster.as_ref().map(|cluster| cluster.view().state);
        let agreed = (state.map(|state| state.origin.clone())).filter(|it| !it.is_empty());
        let origin = agreed.or_else(|| Some(self.destination.origin()?.cluster));
        origin.filter(|_| !*self.decided.borrow())
    }

    fn claim_is_decided(&self) {
        self.destination.forget_origin();
        self.destination.remember_directory();
        self.decided.send_replace(true);
    }

    fn now_ms(&self) -> i64 {
        clock::wall_ms()
    }

    fn boot_ms(&self) -> i64 {
        clock::boot_ms()
    }

    fn woke_ms(&self) -> Option<i64> {
        self.pulse.woke_ms()
    }

    fn look_at_status(&self) {
        self.news.notify_one();
    }
}

fn local(error: DbError) -> Error {
    Error::Local(chain(&error))
}

/// Returns the permissions of a database that is private.
pub(crate) fn private(db: &Db) -> Option<Private> {
    let found = db.files().permissions(db.published());
    found.filter(|it| it.is_private()).map(recorded)
}

fn recorded(Permissions { mode, owner, .. }: Permissions) -> Private {
    Private { mode, owner }
}

struct Open {
    db: Arc<Db>,
    ports: Arc<Ports>,
    /// The epoch in which this node is the primary.
    epoch: u64,
}

impl Database for Open {
    fn end(&self) -> State {
        let at = self.db.published();
        State {
            pos: at.pos,
            page_size: PageSize::new(at.page_size).unwrap_or(PageSize::DEFAULT),
            page_count: at.page_count,
            time_ms: at.timestamp_ms,
        }
    }

    fn confirmed(&self) -> Result<Txid, Error> {
        let confirmed = self.db.capture_and_confirm().map_err(local)?;
        // The next primary may never have withheld commits, and could not go on from them.
        let ends = self.ports.admission().stream_ends();
        Ok(ends.map_or(confirmed, |ends| {
            confirmed.min(ends.of(self.db.name()).txid)
        }))
    }

    fn private(&self, last: Option<Private>) -> Option<Private> {
        let at = self.db.published();
        let found = self.db.files().permissions(at);
        match found.filter(|_| at.page_count > 0 || at.hidden.is_some()) {
            Some(found) => Some(recorded(found)),
            None => last,
        }
    }

    fn has_passed(&self, pos: Pos) -> Option<bool> {
        let end = self.db.log().end_pos();
        match pos.txid < end.txid {
            true => self.db.history().has_been_at(pos, self.epoch),
            false => Some(pos == end),
        }
    }

    fn epoch_at(&self, txid: Txid) -> Option<u64> {
        self.db.history().epoch_at(txid)
    }

    fn len_after(&self, txid: Txid) -> u64 {
        self.db.log().len_after(txid)
    }

    fn read_after(&self, txid: Txid, max_len: usize) -> Vec<Record> {
        match self.db.log().read_after(txid, max_len) {
            Ok(ReadAfter::Records(records)) => records,
            Ok(ReadAfter::CaughtUp) => Vec::new(),
            Ok(ReadAfter::NotAvailable { .. }) => self.db.history().spared_after(txid),
            Err(error) => {
                tracing::warn!(db = %self.db.name(), error = chain(&error), "the backup cannot read the log");
                Vec::new()
            }
        }
    }

    fn reset_after(&self, txid: Txid) -> Option<i64> {
        self.db.history().reset_after(txid)
    }

    fn hold(&self, after: Option<Txid>) {
        match after {
            Some(_) => self.db.history().hold_for_backup(after),
            None => self.db.history().hold_all_for_backup(),
        }
    }

    fn release(&self) {
        self.db.history().hold_for_backup(None);
    }

    fn pin(&self) -> Result<Box<dyn Pages>, Error> {
        let pinned = OutgoingSnapshot::open(self.db.clone(), Vec::new(), None, Pos::ZERO);
        Ok(Box::new(Pinned(pinned.map_err(local)?)))
    }
}

struct Pinned(OutgoingSnapshot);

impl Pages for Pinned {
    fn start(&self) -> State {
        State {
            pos: self.0.start(),
            page_size: self.0.page_size(),
            page_count: self.0.page_count(),
            time_ms: 0,
        }
    }

    fn next_pages(&mut self) -> Result<Vec<(Pgno, Bytes)>, Error> {
        self.0.next_pages(READ_LEN).map_err(local)
    }

    fn is_exact(&self) -> bool {
        self.0.is_exact()
    }

    fn corrections(&mut self) -> Result<Vec<(Pgno, Bytes)>, Error> {
        self.0.corrections().map_err(local)
    }

    fn end(&self) -> Result<Txid, Error> {
        Ok(self.0.end().map_err(local)?.txid)
    }
}

/// A database of which only its last position is left.
struct Removed(Ended);

impl Database for Removed {
    fn end(&self) -> State {
        State {
            pos: self.0.pos,
            page_size: PageSize::DEFAULT,
            page_count: 0,
            time_ms: self.0.when_ms,
        }
    }

    fn confirmed(&self) -> Result<Txid, Error> {
        Ok(self.0.pos.txid)
    }

    fn private(&self, last: Option<Private>) -> Option<Private> {
        last
    }

    fn has_passed(&self, pos: Pos) -> Option<bool> {
        (pos.txid >= self.0.pos.txid).then_some(pos == self.0.pos)
    }

    fn len_after(&self, _: Txid) -> u64 {
        0
    }

    fn read_after(&self, _: Txid, _: usize) -> Vec<Record> {
        Vec::new()
    }

    fn reset_after(&self, _: Txid) -> Option<i64> {
        None
    }

    fn hold(&self, _: Option<Txid>) {}

    fn release(&self) {}

    fn pin(&self) -> Result<Box<dyn Pages>, Error> {
        Err(Error::Local("the database was removed".into()))
    }
}
