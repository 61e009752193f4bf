//! Says which voters and candidates this node hears. The node's warnings are made of that.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use litefs_consensus::{NodeId, View};

use super::election::{Election, peer};
use super::tasks::Elected;
use super::voters::names;
use litefs_rpc::cluster::Peer;

/// The voters that this node does not reach, each with its error.
type Missing = BTreeMap<NodeId, String>;

/// The members at one moment. Only a primary hears any without asking them.
pub struct VoterAttendance {
    pub voters: Vec<Voter>,
    /// The host names of all voters, with commas.
    pub voter_names: String,
    /// The candidates that wait for a vote.
    pub candidates: Vec<Peer>,
    /// The host names of the voters that this node lacks, if it has no primary and no majority.
    pub missing_majority: Option<String>,
    /// Whether the voters are being changed.
    pub is_changing: bool,
    /// How many more voters may fail; negative without a majority.
    pub failure_tolerance: Option<i64>,
}

pub struct Voter {
    pub node: Peer,
    pub is_silent: bool,
    /// Why a request to it has failed, if this node has made one.
    pub error: Option<String>,
}

impl VoterAttendance {
    /// Asks the voters only if this node has no primary.
    pub async fn of(elected: &Elected) -> VoterAttendance {
        let Elected {
            election, voters, ..
        } = elected;
        let view = election.view_with_addresses();
        let missing = missing_majority(election, &view).await;
        let (missing, is_primary) = (missing.as_ref(), election.ports.node.is_primary());
        let voting = view.voters.iter().map(|(id, member)| Voter {
            node: peer(*id, member),
            is_silent: match missing {
                Some(errors) => errors.contains_key(id),
                None => is_primary && voters.is_absent(*id),
            },
            error: missing.and_then(|errors| errors.get(id).cloned()),
        });
        VoterAttendance {
            voters: voting.collect(),
            voter_names: names(view.voters.values()),
            candidates: voters.joining.waiting(&view),
            missing_majority: missing
                .map(|ids| names(ids.keys().filter_map(|id| view.member(*id)))),
            is_changing: view.voter_sets.len() > 1,
            failure_tolerance: missing.map_or_else(|| voters.margin(&view), |_| Some(-1)),
        }
    }
}

/// Returns the voters that do not respond, if this member has no primary and too few remain
/// to elect one. `node::first_sync` reports that for a node that is not ready yet.
async fn missing_majority(election: &Election, view: &View) -> Option<Missing> {
    let ports = &election.ports;
    let has_primary = || ports.node.is_primary() || ports.is_connected.load(Ordering::Acquire);
    if has_primary() || !*ports.ready.borrow() || election.is_outsider() {
        return None;
    }
    let me = election.node_id();
    view.member(me)?;
    let missing = election.unreached_voters(view).await;
    let up = view.voters.keys().filter(|id| !missing.contains_key(*id));
    (!view.is_quorum(&up.copied().collect()) && !has_primary()).then_some(missing)
}
