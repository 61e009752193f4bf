//! The primary looks at the addresses where it expects a member and has none: those of
//! `lease.peers` that Raft does not list, and those of absent and of departed members.
//!
//! It may find a second cluster there, or a second primary of its own cluster. Neither can be
//! merged, so it warns. A member's machine that has come back with an empty disk gets an
//! invitation.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use litefs_consensus::Member;

use crate::dns::Resolver;
use crate::identity::{Identity, invite, invite_if_moved};
use crate::voters::Voters;
use litefs_config::NodeUrl;
use litefs_rpc::cluster::{Overview, two_clusters};

/// The seconds between two looks, unless nodes are starting or a member is absent.
const SELDOM: u32 = 15;
/// How many of the members that departed last are looked for.
const DEPARTED_COUNT: usize = 3;
/// Nodes that are started together take this long at most.
const STARTING: Duration = Duration::from_secs(30);

/// Runs until the process ends.
pub(crate) async fn run(identity: Arc<Identity>, voters: Arc<Voters>, peers: Vec<NodeUrl>) {
    let election = &identity.election;
    let (resolver, mut suspects) = (Resolver::default(), Vec::new());
    for round in (0..SELDOM).cycle() {
        litefs_base::clock::next_second().await;
        if !election.ports.node.is_primary() {
            election.rivals.lock().clear();
            continue;
        }
        let view = election.cluster.view();
        let members = || view.voters.iter().chain(&view.learners);
        let absent = members().filter(|(id, _)| voters.is_absent(**id));
        let absent: Vec<&Member> = absent.map(|(_, member)| member).collect();
        let departed = view.state.departed.iter().rev().take(DEPARTED_COUNT);
        let departed: Vec<&Member> = departed.map(|(_, member)| member).collect();
        let mut urls: Vec<String> = absent.iter().map(|member| member.url.clone()).collect();
        let mut unnamed: Vec<&Member> = Vec::new();
        let is_quiet = absent.is_empty() && suspects.is_empty();
        if round == 0 || identity.uptime() < STARTING || !is_quiet {
            // `membership` reports a name that cannot be resolved.
            let mut named = resolver.urls(&peers).await;
            let is_other = |member: &&&Member| !named.contains(&member.url);
            unnamed = departed.iter().filter(is_other).copied().collect();
            named.extend(unnamed.iter().map(|member| member.url.clone()));
            named.retain(|url| members().all(|(_, member)| member.url != *url));
            urls.extend(named);
        }
        let answers = join_all(urls.iter().map(|url| election.peers.overview(url))).await;
        let mut found = Vec::new();
        for (url, node) in urls.iter().zip(answers) {
            let Ok(node) = node else { continue };
            let is_like = |m: &&Member| m.url == *url && m.hostname == node.node.hostname;
            if unnamed.iter().any(|m| m.url == *url) && !unnamed.iter().any(is_like) {
                continue; // the address of a former member has gone to another machine
            }
            let is_empty = node.cluster_id.is_none() && node.database_count == 0;
            if is_empty && absent.iter().chain(&departed).any(is_like) {
                invite(election, url).await;
            }
            invite_if_moved(election, &node).await;
            found.extend(rival(&identity, &node));
        }
        found.sort_unstable();
        found.dedup();
        // A primary that was deposed a moment ago may not know it yet, so a rival must last.
        let lasting = found.iter().filter(|warning| suspects.contains(*warning));
        let lasting: Vec<String> = lasting.cloned().collect();
        let before = std::mem::replace(&mut *election.rivals.lock(), lasting.clone());
        for warning in lasting.iter().filter(|warning| !before.contains(warning)) {
            tracing::warn!("{warning}");
        }
        suspects = found;
    }
}

/// Returns a warning if this node belongs to another cluster, or is a second primary.
fn rival(identity: &Identity, other: &Overview) -> Option<String> {
    let (ours, theirs) = (identity.ports.cluster_id()?, other.cluster_id.as_ref()?);
    let name = format!("{} at {}", other.node.hostname, other.node.url);
    if *theirs != ours {
        let own_count = identity.ports.positions().len() as u64;
        let advice = two_clusters(theirs, other.database_count, own_count);
        return Some(format!("{name}: {advice}"));
    }
    let is_another = other.node.url != identity.election.me.url || identity.is_twin(other);
    (other.is_primary && is_another).then(|| {
        format!(
            "there are two primaries: {name} accepts writes too, probably on a copy of a volume. \
             Stop the one whose commits are to lose, and export what you need from it. To make it \
             a replica, remove the file node-id from its data.dir, and name the other in its \
             lease.peers"
        )
    })
}
