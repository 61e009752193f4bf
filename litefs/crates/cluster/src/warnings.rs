//! Logs what keeps a cluster from taking writes or from surviving a failure, and when that ends.
//! `litefs status` shows the same.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use consensus::View;
use futures_util::future::join_all;

use super::election::Election;
use super::voters::{Voters, names};
use litefs_api::cluster::show_id;
use litefs_api::status::{TWO_VOTERS, silent_voters_warning, ttl_too_short, without_vote};
use litefs_base::complaint::Complaint;

/// A new cluster of three has two voters for a moment. Each round trip adds to that.
const PASSING: Duration = Duration::from_secs(5);
/// A candidate copies the databases before it gets its vote.
const JOINING: Duration = Duration::from_secs(30);
/// Voters that are restarted together miss each other for a moment.
const RESTARTING: Duration = Duration::from_secs(2);

/// A warning that is logged when it has lasted, by the rule of `Complaint`.
#[derive(Default)]
struct Lasting {
    since: Option<Instant>,
    complaint: Complaint,
}

impl Lasting {
    /// Returns whether a warning that was logged has ended. Another `subject` is logged at once.
    fn look(&mut self, warning: Option<String>, subject: &str, after: Duration) -> bool {
        let Some(warning) = warning else {
            self.since = None;
            return self.complaint.end();
        };
        let now = Instant::now();
        if now - *self.since.get_or_insert(now) >= after && self.complaint.admit(subject, now) {
            tracing::warn!("{warning}");
        }
        false
    }
}

/// Runs until the process ends.
pub(super) async fn run(election: Arc<Election>, voters: Arc<Voters>) {
    let [mut two, mut waiting, mut short, mut silent, mut minority] =
        [(); 5].map(|()| Lasting::default());
    let mut is_observed = false;
    loop {
        litefs_base::clock::next_second().await;
        let (cluster, view) = (&election.cluster, election.cluster.view());
        let has_two = (view.voters.len() == 2).then(|| TWO_VOTERS.to_owned());
        two.look(has_two, "", PASSING + election.peers.slack() * 4);
        let asking = voters.joining.waiting(&view);
        let lacks_votes = (!asking.is_empty()).then(|| without_vote(&asking, view.voters.len()));
        waiting.look(lacks_votes, "", JOINING);
        let too_short = |needed| ttl_too_short(cluster.timing().lease, needed);
        let too_short = cluster.needed_ttl().map(too_short);
        short.look(too_short, "", Duration::from_secs(2));

        let is_primary = election.ports.node.is_primary();
        let absent = absent_voters(&voters, &view);
        let margin = voters.margin(&view);
        let margin = margin.filter(|_| is_primary && !absent.is_empty());
        let warning = margin.map(|margin| silent_voters_warning(&absent, margin));
        if silent.look(warning, &absent, Duration::ZERO) && is_primary {
            tracing::info!(voters = names(view.voters.values()), "all voters answer");
        }

        let missing = missing_majority(&election).await;
        let warning = missing.as_deref().map(no_majority);
        if minority.look(warning, missing.as_deref().unwrap_or(""), RESTARTING) {
            tracing::info!("this node reaches a primary or a majority again");
        }
        let lasts = minority
            .since
            .is_some_and(|since| since.elapsed() >= RESTARTING);
        if lasts && !is_observed {
            let quiet_ms = election.ports.quiet_ms();
            (election.ports.node.hooks.observations)
                .note(incident::What::Cut { quiet_ms, missing });
        }
        is_observed = lasts;
    }
}

/// Names the voters that this node does not hear. Only a primary hears any.
fn absent_voters(voters: &Voters, view: &View) -> String {
    let absent = (view.voters.iter()).filter(|(id, _)| voters.is_absent(**id));
    names(absent.map(|(_, member)| member))
}

/// Names the voters that do not respond, if this voter has no primary and the others are too few
/// to elect one. `node::first_sync` reports that for a node that is not ready yet.
async fn missing_majority(election: &Election) -> Option<String> {
    let ports = &election.ports;
    let has_primary = || ports.node.is_primary() || ports.is_connected.load(Ordering::Acquire);
    if has_primary() || !*ports.ready.borrow() || election.is_outsider() {
        return None;
    }
    let view = election.peers.with_addresses(election.cluster.view());
    let me = election.node_id();
    view.voters.get(&me)?;
    let asked = view.voters.iter().map(|(id, member)| async move {
        if *id == me {
            return Some(me);
        }
        let overview = election.peers.overview(&member.url).await.ok()?;
        (overview.node.id == show_id(*id)).then_some(*id)
    });
    let up = join_all(asked).await.into_iter().flatten().collect();
    if view.is_quorum(&up) || has_primary() {
        return None;
    }
    let missing = view.voters.iter().filter(|(id, _)| !up.contains(*id));
    Some(names(missing.map(|(_, member)| member)))
}

fn no_majority(missing: &str) -> String {
    format!(
        "this node has no majority and no primary, so its programs cannot write: it does not reach \
         {missing}. Start them or repair the network; if they are gone for good, run `litefs \
         cluster recover`. If the cluster was recovered elsewhere, stop this node instead"
    )
}
