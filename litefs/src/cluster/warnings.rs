//! Logs what keeps a cluster from surviving a failure. `litefs status` shows the same.

use std::sync::Arc;
use std::time::{Duration, Instant};

use consensus::View;

use super::election::Election;
use super::voters::names;
use crate::api::status::{TWO_VOTERS, silent_voters_warning, ttl_too_short, without_vote};

/// A new cluster of three has two voters for a moment. Each round trip adds to that.
const PASSING: Duration = Duration::from_secs(5);
/// A candidate copies the databases before it gets its vote.
const JOINING: Duration = Duration::from_secs(30);

/// A warning that is logged once when it has lasted, and again after it was gone.
#[derive(Default)]
struct Lasting {
    since: Option<Instant>,
    is_logged: bool,
}

impl Lasting {
    fn look(&mut self, warning: Option<String>, after: Duration) {
        let Some(warning) = warning else {
            *self = Lasting::default();
            return;
        };
        let has_lasted = self.since.get_or_insert_with(Instant::now).elapsed() >= after;
        if has_lasted && !std::mem::replace(&mut self.is_logged, true) {
            tracing::warn!("{warning}");
        }
    }
}

/// Runs until the process ends.
pub(super) async fn run(election: Arc<Election>) {
    let [mut two, mut waiting, mut short, mut silent] = [(); 4].map(|()| Lasting::default());
    loop {
        crate::base::clock::next_second().await;
        let (cluster, view) = (&election.cluster, election.cluster.view());
        let has_two = (view.voters.len() == 2).then(|| TWO_VOTERS.to_owned());
        two.look(has_two, PASSING + election.peers.slack() * 4);
        let asking = election.roster.joining.waiting(&view);
        let lacks_votes = (!asking.is_empty()).then(|| without_vote(&asking, view.voters.len()));
        waiting.look(lacks_votes, JOINING);
        let too_short = |needed| ttl_too_short(cluster.timing().lease, needed);
        short.look(cluster.needed_ttl().map(too_short), Duration::from_secs(2));
        silent.look(silent_voters(&election, &view), Duration::ZERO);
    }
}

/// Names the voters that the primary does not hear.
fn silent_voters(election: &Election, view: &View) -> Option<String> {
    let absent = view
        .voters
        .iter()
        .filter(|(id, _)| election.is_absent(**id));
    let absent = names(absent.map(|(_, member)| member));
    let margin = election.margin(view)?;
    (election.ports.node.is_primary() && !absent.is_empty())
        .then(|| silent_voters_warning(&absent, margin))
}
