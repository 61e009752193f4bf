//! Asks the voters how much room their volumes have. It asks only while files are written.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tokio::runtime::Handle;

use litefs_base::room::Room;
use litefs_cluster::election::Election;
use litefs_files::{Rooms, Survey};

/// A voter is asked again so long after the last request.
const FRESH: Duration = Duration::from_millis(500);
/// How long after a request its response is waited for.
const PATIENCE: Duration = Duration::from_millis(500);

/// A silent voter keeps its last figures this long, because it has to catch up after a restart. A
/// longer absence must not stop uploads. The voter then minds its own volume, as a follower does.
const SILENCE: Duration = Duration::from_secs(20);

#[derive(Default)]
struct Voter {
    room: Option<Room>,
    asked_at: Option<Instant>,
    is_asked: bool,
    was_heard: bool,
    silent_since: Option<Instant>,
}

#[derive(Default)]
struct Known {
    /// A leaf lock.
    voters: Mutex<BTreeMap<u64, Voter>>,
    heard: Condvar,
}

pub(crate) fn survey(election: Option<Arc<Election>>) -> Survey {
    // The files outlive the election, which refers to them.
    let election = election.as_ref().map(Arc::downgrade).unwrap_or_default();
    let (runtime, known) = (Handle::current(), Arc::<Known>::default());
    Box::new(move |waits| {
        let Some(election) = election.upgrade() else {
            return Rooms::new();
        };
        let mut members = election.view_with_addresses().voters;
        members.remove(&election.node_id());
        let mut voters = known.voters.lock();
        voters.retain(|id, _| members.contains_key(id));
        for (id, member) in &members {
            let voter = voters.entry(*id).or_default();
            if !voter.is_asked && voter.asked_at.is_none_or(|it| it.elapsed() >= FRESH) {
                (voter.is_asked, voter.asked_at) = (true, Some(Instant::now()));
                runtime.spawn(ask(
                    known.clone(),
                    election.clone(),
                    *id,
                    member.url.clone(),
                ));
            }
        }
        let due = |it: &Voter| {
            it.asked_at
                .filter(|_| it.is_asked && (waits || !it.was_heard))
        };
        while let Some(asked_at) = voters.values().filter_map(due).max()
            && !known
                .heard
                .wait_until(&mut voters, asked_at + PATIENCE)
                .timed_out()
        {}
        let room_of = |id| voters.get(id)?.room;
        (members.iter())
            .filter_map(|(id, it)| Some((it.hostname.clone(), room_of(id)?)))
            .collect()
    })
}

async fn ask(known: Arc<Known>, election: Arc<Election>, id: u64, url: String) {
    let overview = election.peers.overview(&url).await;
    if let Some(voter) = known.voters.lock().get_mut(&id) {
        voter.silent_since = overview
            .is_err()
            .then(|| voter.silent_since.unwrap_or_else(Instant::now));
        let is_recent = voter.silent_since.is_some_and(|it| it.elapsed() < SILENCE);
        voter.room = overview.map_or(voter.room.filter(|_| is_recent), |it| it.room);
        (voter.is_asked, voter.was_heard) = (false, true);
    }
    known.heard.notify_all();
}
