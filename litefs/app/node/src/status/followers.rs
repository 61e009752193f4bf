//! Finds the replicas that are no members, so that a status can ask them too.
//!
//! Raft does not list them, and their streams tell only a host name. So each introduces itself to
//! the primary, which lists the introduction with that replica:
//!
//! ```text
//! follower ── introduction ─▶ primary ── tries the address ─▶ follower
//! any node ── status ───────▶ primary, and then each follower whose address works
//! ```
//! The primary drops an address that does not work, because each status would wait for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::future::{join, join_all};
use parking_lot::Mutex;

use super::{Asked, Desk};
use crate::ask;
use litefs_api::status::{Detail, Introduction, NodeStatus};
use litefs_api::summary::Pick;
use litefs_base::clock::{self, millis};
use litefs_config::NodeUrl;
use litefs_rpc::NodeError;
use litefs_rpc::cluster::parse_id;

/// The pause after an introduction that was not complete. It doubles up to [`REPEAT`].
const RETRY: Duration = Duration::from_secs(1);
/// A follower repeats its introduction after this time, with a new round trip.
const REPEAT: Duration = Duration::from_secs(300);
/// The round trip is the least of so many. The first includes the handshake.
const TRIP_COUNT: usize = 4;

/// The introductions of this node's replicas, by id. A leaf lock.
#[derive(Default)]
pub(super) struct Introductions(Mutex<BTreeMap<u64, Introduction>>);

impl Introductions {
    pub(super) fn of(&self, id: &str) -> Option<Introduction> {
        self.0.lock().get(&parse_id(id).ok()?).cloned()
    }

    pub(super) fn round_trips(&self) -> BTreeMap<u64, Duration> {
        let trip = |told: &Introduction| Duration::from_millis(told.round_trip_ms);
        (self.0.lock().iter().map(|(id, told)| (*id, trip(told)))).collect()
    }
}

impl Desk {
    /// Introduces this node to each of its primaries. Runs until the node stops, and ends at once
    /// on a candidate or a witness.
    pub(crate) async fn keep_introducing(self: Arc<Self>) {
        if self.is_candidate || self.election.iter().any(|it| it.is_witness()) {
            return;
        }
        let (mut known, mut due, mut pause) = (None, Instant::now(), RETRY);
        loop {
            let followed = self.followed();
            if followed != known {
                (known, due, pause) = (followed, Instant::now(), RETRY);
            }
            if let Some((url, _)) = known.as_ref().filter(|_| due <= Instant::now()) {
                pause = match self.introduce(url).await {
                    Ok(true) => REPEAT,
                    Ok(false) => pause,
                    Err(error) => {
                        tracing::debug!(error = format!("{error:#}"), "cannot introduce this node");
                        pause
                    }
                };
                (due, pause) = (Instant::now() + pause, (pause * 2).min(REPEAT));
            }
            clock::next_second().await;
        }
    }

    /// Returns the address and the epoch of the primary, while this node has a stream from it.
    fn followed(&self) -> Option<(String, u64)> {
        let url = self.target.borrow().clone()?;
        let epoch = self.ports.epochs.followed.load(Ordering::Acquire);
        (self.ports.is_connected.load(Ordering::Acquire)).then_some((url, epoch))
    }

    /// Returns whether the primary has all that this node can tell.
    async fn introduce(&self, primary_url: &str) -> anyhow::Result<bool> {
        let mut trip = Duration::MAX;
        for _ in 0..TRIP_COUNT {
            trip = trip.min(self.peers.round_trip(primary_url).await?);
        }
        let own = Introduction {
            node: self.me.clone(),
            round_trip_ms: millis(trip),
        };
        Ok(ask::introduce(&self.peers, primary_url, &own).await? || self.me.url.is_empty())
    }

    /// Keeps a replica's introduction, and returns whether the replica responds at its address.
    ///
    /// # Errors
    /// That node is no replica of this one.
    pub(crate) async fn take_introduction(
        &self,
        mut told: Introduction,
    ) -> Result<bool, NodeError> {
        let id = parse_id(&told.node.id).ok();
        let id = id
            .filter(|id| self.replica_ids().contains(id))
            .ok_or_else(|| {
                let what = format!("{} does not follow this node", told.node.hostname);
                NodeError::conflict(what, "send the introduction to the primary")
            })?;
        let is_reached = told.node.url.parse::<NodeUrl>().is_ok()
            && (ask::status(&self.peers, &told.node.url, Detail::Nodes).await)
                .is_ok_and(|status| status.node.id == told.node.id);
        if !is_reached {
            told.node.url.clear();
        }
        // Other replicas may have come during that request.
        let listed = self.replica_ids();
        let mut all = self.introductions.0.lock();
        all.retain(|id, _| listed.contains(id));
        all.insert(id, told);
        Ok(is_reached)
    }

    fn replica_ids(&self) -> BTreeSet<u64> {
        (self.replicas.list_of(&[]).iter().map(|it| it.node_id)).collect()
    }

    /// Asks the nodes at these addresses, and the followers that the primary among them lists.
    pub(super) async fn ask_with_followers(
        &self,
        own: &NodeStatus,
        urls: &BTreeSet<String>,
        detail: Detail,
        pick: Option<&Pick>,
    ) -> Vec<Asked> {
        let followers_of = |lister: &NodeStatus| {
            let others = follower_urls(lister, own)
                .difference(urls)
                .cloned()
                .collect::<Vec<_>>();
            join_all(others.into_iter().map(|url| self.ask(url, detail, pick)))
        };
        let with_followers = urls.iter().map(|url| async move {
            let asked = self.ask(url.clone(), detail, pick).await;
            let followers = match &asked {
                ((_, Ok(status)), _) => followers_of(status).await,
                _ => Vec::new(),
            };
            (asked, followers)
        });
        let (listed, mut followers) = join(join_all(with_followers), followers_of(own)).await;
        let (mut all, of_others): (Vec<_>, Vec<_>) = listed.into_iter().unzip();
        followers.extend(of_others.into_iter().flatten());
        // A follower that does not respond has the row that the primary gives it.
        followers.retain(|((_, answer), _)| answer.is_ok());
        all.append(&mut followers);
        all
    }
}

/// Returns the addresses of the followers of `lister`, if that is a primary of the own cluster.
fn follower_urls(lister: &NodeStatus, own: &NodeStatus) -> BTreeSet<String> {
    let is_primary = lister.is_primary && lister.cluster_id == own.cluster_id;
    let connected = (lister.replicas.iter()).filter(|it| is_primary && it.is_connected);
    let nodes = connected.filter_map(|it| Some(&it.introduction.as_ref()?.node));
    let others = nodes.filter(|node| node.id != own.node.id && !node.url.is_empty());
    (others.map(|node| node.url.trim_end_matches('/').to_owned())).collect()
}
