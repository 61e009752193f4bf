//! Asks the primary for its positions, for `strong` and `bounded` reads and shortened tokens.
//!
//! The answer gives the positions at some moment after the request was sent. A node that has
//! reached them is at least as fresh as the request. So only this node's clock is needed, and a
//! delayed stream cannot make a read look fresh.

use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::learning::PageClassifier;
use super::moment::Moment;
use super::nodes::Nodes;
use super::peer::Peer;
use super::port::{Primary, replaced};
use super::positions::{List, Positions, Wanted};
use super::token::{self, Token};
use litefs_base::{DatabaseFilter, DbName};
use litefs_rpc::client::path_with_query;

/// Route of the node's port.
const PATH: &str = "/v1/positions";
/// How long the primary may take to answer.
const PATIENCE: Duration = Duration::from_secs(2);
/// Questions to a far primary in one round trip, and open questions at most. A read waits for the
/// next one to be asked.
const OVERLAP: u32 = 16;
/// Answers that this node was not at yet, of which so many are kept, for `bounded`.
const KEPT: usize = 64;
/// The primary's clock may gain one part in so many on this node's.
const DRIFT: u32 = 100;

/// What `GET /v1/positions` says.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PositionsReply {
    /// Epoch of the primary.
    pub(super) epoch: u64,
    /// Where each database is, each as a token.
    pub(super) positions: Vec<String>,
    /// When they were listed. Earlier releases do not say it.
    pub(super) moment: Option<Moment>,
    /// The value of `since` that asks for the changes after this list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) list: Option<String>,
    /// The other databases are where the list of `since` has them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_partial: bool,
    /// The version of the table of pages, if the primary has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) pages: Option<u64>,
}

impl From<List> for PositionsReply {
    fn from(list: List) -> PositionsReply {
        let texts = (list.token.iter()).map(|(db, seen)| Token::of(db.clone(), *seen).to_text());
        PositionsReply {
            epoch: list.moment.map_or(0, |it| it.epoch),
            positions: texts.collect(),
            moment: list.moment,
            list: list.name,
            is_partial: list.is_partial,
            pages: None,
        }
    }
}

/// Where the primary was, after it was asked.
#[derive(Debug, Clone)]
pub(super) struct Evidence {
    pub(super) asked_at: Instant,
    pub(super) token: Arc<Token>,
    /// The positions that this node did not show when the answer came. A read looks only at these,
    /// so idle databases cost it nothing.
    pub(super) lacking: Arc<Token>,
    moment: Option<Moment>,
    /// The primary's name for this list.
    list: Option<String>,
}

impl Evidence {
    /// Completes a list by the one after which it was asked for.
    fn of(
        list: List,
        base: Option<Evidence>,
        asked_at: Instant,
        positions: &Positions,
    ) -> Option<Evidence> {
        let earlier = base.iter().filter(|_| list.is_partial);
        let mut lacking = Token::default();
        let earlier = earlier.flat_map(|base| base.lacking.iter());
        let unmoved = earlier.filter(|(db, _)| list.token.get(db).is_none());
        for (db, seen) in unmoved.chain(list.token.iter()) {
            if !positions.shows(db, seen) {
                lacking.set(db.clone(), *seen);
            }
        }
        let token = match list.is_partial {
            false => Arc::new(list.token),
            true => {
                let mut all = base?.token;
                for (db, seen) in list.token.iter() {
                    if all.get(db) != Some(seen) {
                        Arc::make_mut(&mut all).set(db.clone(), *seen);
                    }
                }
                all
            }
        };
        Some(Evidence {
            asked_at,
            token,
            lacking: Arc::new(lacking),
            moment: list.moment,
            list: list.name,
        })
    }
}

/// A question. It has a task of its own: a read that stops waiting would close the connection.
#[derive(Clone)]
struct Question {
    asked_at: Instant,
    answer: Shared<BoxFuture<'static, Option<Evidence>>>,
}

/// Asks the primary about some databases. Reads that wait at the same time share a question.
pub(super) struct Confirm {
    positions: Arc<Positions>,
    nodes: Arc<Nodes>,
    path: String,
    wanted: Wanted,
    /// Held until the next question may be asked. Order: first.
    last: tokio::sync::Mutex<Option<Question>>,
    /// Each open question has a permit.
    open: Arc<Semaphore>,
    /// Order: before the locks of the databases.
    proof: Mutex<Proof>,
    classifier: Option<Arc<PageClassifier>>,
}

/// How old this node is at most.
#[derive(Default)]
struct Proof {
    /// When was asked what this node has had all of since.
    caught_up_at: Option<Instant>,
    /// What it did not have yet when it was looked at, oldest first.
    open: Vec<Evidence>,
    /// This node has every commit from before this moment.
    reached: Option<Moment>,
    /// The last answer. It stays true while the primary is silent.
    last: Option<Heard>,
    /// The last question got no answer.
    is_silent: bool,
    /// When that question was asked.
    last_asked_at: Option<Instant>,
}

struct Heard {
    evidence: Evidence,
    /// The moment of the first answer that had these positions.
    same_since: Option<Moment>,
}

impl Proof {
    fn add(&mut self, mut evidence: Evidence) {
        let same_since = match &self.last {
            Some(last) if last.evidence.token == evidence.token => {
                // `Recent` need not compare its databases with the same list again.
                evidence.token = last.evidence.token.clone();
                last.same_since.or(evidence.moment)
            }
            _ => evidence.moment,
        };
        self.last = Some(Heard {
            evidence: evidence.clone(),
            same_since,
        });
        if self.open.len() == KEPT {
            // Every other one: a long bound can do with few, and a short one with the last.
            let mut keep = false;
            self.open.retain(|_| {
                keep = !keep;
                keep
            });
        }
        self.open.push(evidence);
    }

    fn settle(&mut self, positions: &Positions) {
        let reached = self.open.iter().rposition(|e| positions.has(&e.lacking));
        if let Some(at) = reached {
            self.caught_up_at = self.caught_up_at.max(Some(self.open[at].asked_at));
            self.reached = self.open[at].moment;
            self.open.drain(..=at);
        }
    }
}

impl Confirm {
    pub(super) fn new(
        positions: Arc<Positions>,
        nodes: Arc<Nodes>,
        filter: DatabaseFilter,
        only: Option<DbName>,
    ) -> Confirm {
        let mut list = String::new();
        for pattern in filter.patterns() {
            if !list.is_empty() {
                list.push(',');
            }
            token::encode(pattern.as_str(), &mut list);
        }
        Confirm {
            positions,
            nodes,
            path: path_with_query(PATH, "db", &list),
            wanted: Wanted { filter, only },
            last: tokio::sync::Mutex::default(),
            open: Arc::new(Semaphore::new(OVERLAP as usize)),
            proof: Mutex::default(),
            classifier: None,
        }
    }

    /// Asks about all databases, and passes the version of the primary's table of pages on.
    pub(super) fn of_proxy(
        positions: Arc<Positions>,
        nodes: Arc<Nodes>,
        classifier: Arc<PageClassifier>,
    ) -> Confirm {
        Confirm {
            path: path_with_query(PATH, "db", "**"),
            classifier: Some(classifier),
            ..Confirm::new(positions, nodes, DatabaseFilter::default(), None)
        }
    }

    /// Returns the answer to a question that was asked since a moment, and asks one if needed.
    pub(super) async fn ask(self: &Arc<Self>, since: Instant) -> Option<Evidence> {
        let mut last = self.last.lock().await;
        let is_of_use =
            |last: &&Question| last.asked_at >= since && !matches!(last.answer.peek(), Some(None));
        let answer = match last.as_ref().filter(is_of_use) {
            Some(question) => question.answer.clone(),
            None => {
                if let Some(Question { asked_at, answer }) = last.clone() {
                    let _ = tokio::time::timeout_at((asked_at + self.pace()).into(), answer).await;
                }
                let permit = self.open.clone().acquire_owned().await.ok()?;
                let asked_at = Instant::now();
                let asking = self.clone().find_out(asked_at);
                let task = tokio::spawn(asking.inspect(move |_| drop(permit)));
                let answer = task.map(|done| done.ok().flatten()).boxed().shared();
                last.insert(Question { asked_at, answer }).answer.clone()
            }
        };
        drop(last);
        answer.await
    }

    /// Returns how long a question waits for the one before it.
    fn pace(&self) -> Duration {
        let round_trip = match self.positions.node.cluster.primary() {
            Primary::At(url) => self.nodes.peer(&url).and_then(|peer| peer.round_trip()),
            Primary::Here | Primary::Unknown => None,
        };
        round_trip.map_or(PATIENCE, |round_trip| round_trip / OVERLAP)
    }

    async fn find_out(self: Arc<Self>, asked_at: Instant) -> Option<Evidence> {
        let base = {
            let proof = self.proof.lock();
            let last = proof.last.as_ref().filter(|_| !proof.is_silent);
            last.map(|last| last.evidence.clone())
        };
        let since = base.as_ref().and_then(|base| base.list.as_deref());
        let listed = self.list(since).await;
        let evidence =
            listed.and_then(|listed| Evidence::of(listed, base, asked_at, &self.positions));
        let mut proof = self.proof.lock();
        // A later question may have been answered first.
        if proof.last_asked_at <= Some(asked_at) {
            proof.last_asked_at = Some(asked_at);
            proof.is_silent = evidence.is_none();
            if let Some(evidence) = &evidence {
                proof.add(evidence.clone());
            }
            proof.settle(&self.positions);
        }
        evidence
    }

    /// Gets the positions from whichever node is the primary, also if that changes meanwhile.
    async fn list(&self, since: Option<&str>) -> Option<List> {
        loop {
            let url = match self.positions.node.cluster.primary() {
                Primary::Here => return own(&self.positions, &self.wanted, since).await,
                Primary::At(url) => url,
                Primary::Unknown => return None,
            };
            let peer = self.nodes.peer(&url)?;
            tokio::select! {
                listed = tokio::time::timeout(PATIENCE, self.fetch(&peer, since)) => {
                    return listed.inspect_err(|_| self.nodes.probe(&peer)).ok()?;
                }
                () = replaced(&*self.positions.node.cluster, &url) => {}
            }
        }
    }

    /// Whether this node is known to be no older than `bound`.
    pub(super) fn is_within(&self, bound: Duration, now: Instant) -> bool {
        let mut proof = self.proof.lock();
        proof.settle(&self.positions);
        proof
            .caught_up_at
            .is_some_and(|at| now.saturating_duration_since(at) <= bound)
    }

    /// Returns whether this node is known to have every commit from before a moment.
    pub(super) fn covers(&self, moment: Moment) -> bool {
        let mut proof = self.proof.lock();
        if proof.reached < Some(moment) {
            proof.settle(&self.positions);
        }
        proof.reached >= Some(moment)
    }

    /// Returns a moment by which the primary had these positions, unless it cannot be known.
    /// First `complete` gets the primary's last list, and may add positions.
    pub(super) fn moment_after(
        &self,
        token: &mut Token,
        complete: impl FnOnce(&Arc<Token>, &mut Token),
    ) -> Option<Moment> {
        let proof = self.proof.lock();
        let Some(Heard {
            evidence,
            same_since,
        }) = &proof.last
        else {
            static NO_LIST: LazyLock<Arc<Token>> = LazyLock::new(Arc::default);
            complete(&NO_LIST, token);
            return None;
        };
        complete(&evidence.token, token);
        if token.iter().all(|(db, seen)| evidence.token.has(db, seen)) {
            return *same_since;
        }
        if proof.is_silent {
            return None;
        }
        // The primary read its clock after it was asked, so that clock is at most here by now.
        let age = evidence.asked_at.elapsed();
        Some(evidence.moment?.plus(age + age / DRIFT))
    }

    /// Returns the moment of the primary's last list, if that was asked for at `since` or later.
    pub(super) fn moment_since(&self, since: Instant) -> Option<Moment> {
        let proof = self.proof.lock();
        let evidence = &proof.last.as_ref()?.evidence;
        evidence.moment.filter(|_| evidence.asked_at >= since)
    }

    /// Returns whether the last question got no answer.
    pub(super) fn is_primary_silent(&self) -> bool {
        self.proof.lock().is_silent
    }

    async fn fetch(&self, peer: &Arc<Peer>, since: Option<&str>) -> Option<List> {
        let mut path = self.path.clone();
        if let Some(since) = since {
            path.push_str("&since=");
            token::encode(since, &mut path);
        }
        let reply: PositionsReply = self.nodes.fetch(peer, hyper::Method::GET, &path).await?;
        (self.classifier.iter()).for_each(|it| it.note_version(reply.pages));
        let mut token = Token::default();
        for text in &reply.positions {
            token.merge(Token::parse(text, None).ok()?);
        }
        Some(List {
            moment: reply.moment,
            token,
            name: reply.list,
            is_partial: reply.is_partial,
        })
    }
}

/// Lists this node's positions at a moment after the call, if it is the primary then.
pub(super) async fn own(
    positions: &Positions,
    wanted: &Wanted,
    since: Option<&str>,
) -> Option<List> {
    if !positions.node.cluster.confirm_lease().await {
        return None;
    }
    let epoch = positions.node.cluster.leased_epoch()?;
    positions.capture(&positions.wanted_in_use(wanted)).await;
    let listed = positions.list(epoch, wanted, since);
    // Afterwards: it was the only primary at the moment of the looks.
    (positions.node.cluster.leased_epoch()? == epoch).then_some(listed)
}

/// Reads the `db` of a question.
pub(super) fn parse_filter(list: &str) -> Option<DatabaseFilter> {
    let patterns = list
        .split(',')
        .map(|name| token::decode(name)?.parse().ok());
    Some(DatabaseFilter::new(patterns.collect::<Option<Vec<_>>>()?))
}

#[cfg(test)]
mod tests {
    use super::super::fake::FakeNode;
    use super::*;

    #[tokio::test]
    async fn a_bound_goes_by_when_was_asked() {
        let node = FakeNode::new();
        node.put("app.db", 1, 1);
        node.set_primary(Primary::Here);
        let positions = Positions::new(crate::NodePorts::of(&node));
        let only: DbName = "app.db".parse().unwrap();
        let filter = DatabaseFilter::new(vec!["app.db".parse().unwrap()]);
        let confirm = Arc::new(Confirm::new(
            positions,
            Nodes::new(&litefs_net::Dialer::Plain, &Arc::default()),
            filter,
            Some(only),
        ));
        let bound = Duration::from_millis(500);
        assert!(!confirm.is_within(bound, Instant::now()));
        let before = Instant::now();
        let evidence = confirm.ask(before).await.unwrap();
        assert!(confirm.is_within(bound, evidence.asked_at + bound));
        assert!(!confirm.is_within(bound, evidence.asked_at + bound + Duration::from_millis(1)));
        // An answer to an older question is none to this one.
        let again = confirm.ask(before).await.unwrap();
        assert_eq!(again.asked_at, evidence.asked_at);
        assert!(confirm.ask(Instant::now()).await.unwrap().asked_at > evidence.asked_at);
        // Late: what was proved stays so, and ages.
        let proved = confirm.ask(Instant::now()).await.unwrap().asked_at;
        let at = FakeNode::progress_at(2, 1).into();
        let token = Arc::new(Token::of("app.db".parse().unwrap(), at));
        let ahead = Evidence {
            asked_at: proved + bound,
            moment: None,
            list: None,
            lacking: token.clone(),
            token,
        };
        for _ in 0..100 {
            confirm.proof.lock().add(ahead.clone());
        }
        assert!(confirm.proof.lock().open.len() <= KEPT);
        assert!(!confirm.is_within(bound, proved + 2 * bound));
        assert!(confirm.is_within(3 * bound, proved + 2 * bound));
        node.put("app.db", 2, 1);
        assert!(confirm.is_within(bound, proved + 2 * bound));
        node.set_primary(Primary::Unknown);
        assert!(confirm.ask(Instant::now()).await.is_none());
    }

    fn confirm_of(node: &Arc<FakeNode>, pattern: &str) -> Arc<Confirm> {
        let nodes = Nodes::new(&litefs_net::Dialer::Plain, &Arc::default());
        let filter = DatabaseFilter::new(vec![pattern.parse().unwrap()]);
        let positions = Positions::new(crate::NodePorts::of(node));
        Arc::new(Confirm::new(positions, nodes, filter, None))
    }

    #[tokio::test]
    async fn a_later_list_has_only_the_databases_that_have_moved() {
        let node = FakeNode::new();
        node.set_primary(Primary::Here);
        (0..100).for_each(|no| node.put(&format!("t/{no}"), 1, 1));
        let confirm = confirm_of(&node, "t/*");
        let (positions, wanted) = (&confirm.positions, &confirm.wanted);
        let first = positions.list(1, wanted, None);
        assert_eq!((first.token.len(), first.is_partial), (100, false));
        node.put("t/7", 2, 1);
        node.put("other", 1, 1);
        // Another replica asks in between.
        positions.list(1, wanted, None);
        let looks = || node.look_count.load(std::sync::atomic::Ordering::Relaxed);
        let before = looks();
        let second = positions.list(1, wanted, first.name.as_deref());
        assert!(looks() - before < 10, "it has looked at idle databases");
        assert!(second.is_partial);
        assert_eq!(second.token.len(), 1);
        assert!(
            positions
                .list(1, wanted, second.name.as_deref())
                .token
                .is_empty()
        );
        let in_next_epoch = positions.list(2, wanted, second.name.as_deref());
        assert_eq!(
            (in_next_epoch.token.len(), in_next_epoch.is_partial),
            (100, false)
        );
    }

    #[test]
    fn a_read_waits_only_for_the_databases_that_its_node_lacks() {
        let [primary, replica] = [(); 2].map(|()| FakeNode::new());
        for node in [&primary, &replica] {
            (0..100).for_each(|no| node.put(&format!("t/{no}"), 1, 1));
        }
        let [there, here] = [&primary, &replica].map(|it| Positions::new(crate::NodePorts::of(it)));
        let mut last: Option<Evidence> = None;
        for (moved, arrived, want) in [("t/1", "t/0", 1), ("t/2", "t/0", 2), ("t/2", "t/1", 1)] {
            primary.put(moved, 2, 1);
            replica.put(arrived, 2, 1);
            let since = last.as_ref().and_then(|last| last.list.as_deref());
            let list = there.list(1, &Wanted::default(), since);
            last = Evidence::of(list, last, Instant::now(), &here);
            let evidence = last.as_ref().unwrap();
            assert_eq!((evidence.token.len(), evidence.lacking.len()), (100, want));
        }
    }

    proptest::proptest! {
        #![proptest_config(proptest::test_runner::Config {
            rng_seed: proptest::test_runner::RngSeed::Fixed(55),
            cases: 64,
            ..Default::default()
        })]
        #[test]
        fn partial_lists_add_up_to_the_whole_list(steps in proptest::collection::vec(0..11_u64, 0..60)) {
            let node = FakeNode::new();
            node.set_primary(Primary::Here);
            let confirm = confirm_of(&node, "t/*");
            let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
            for (txid, step) in (1..).zip(steps) {
                match step {
                    0 => node.put("other", txid, 1),
                    1..6 => node.put(&format!("t/{step}"), txid, 1),
                    6..8 => node.remove(&format!("t/{}", step - 5)),
                    _ => {
                        let evidence = runtime.block_on(confirm.ask(Instant::now())).unwrap();
                        let whole = confirm.positions.list(1, &confirm.wanted, None).token;
                        assert_eq!(*evidence.token, whole);
                    }
                }
            }
        }
    }

    #[test]
    fn encoded_lists_of_patterns_parse() {
        let filter = parse_filter("app.db,t%2C%2A").unwrap();
        assert!(
            filter.matches(&"app.db".parse().unwrap()) && filter.matches(&"t,x".parse().unwrap())
        );
        assert!(
            parse_filter("").is_none()
                && parse_filter("a,,b").is_none()
                && parse_filter("%").is_none()
        );
    }
}
