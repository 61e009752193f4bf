//! Compares the node's present state with the journal once a second, and notes the differences.
//!
//! So a silence or a trouble gets its end also after a restart, or from another primary.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use litefs_incident::{Ending, Pending, Topic, What};

use super::Recorder;
use crate::backups::Backups;
use litefs_api::releases::is_serving;
use litefs_base::clock;
use litefs_base::illness::{Cause, STEADY};
use litefs_base::observations::span_ms;
use litefs_base::timeouts::LONG_HOLD;
use litefs_rpc::cluster::{parse_id, show_id};
use litefs_store::admission::Service;
use litefs_stream::replicas::Replicas;

/// A node that is silent, or has no primary, for so long is an incident. A voter that was told to
/// stop gets the time of a deploy. Other nodes that were told to stop may be sleeping.
const SILENCE: Duration = Duration::from_secs(5);
const DEPLOY: Duration = Duration::from_secs(60);
/// A node without a vote that is silent for so long begins no incident, and its troubles end.
const LEFT: Duration = Duration::from_secs(600);
/// A node that has just started, or has just become the primary, needs so long to know its state.
const SETTLING: Duration = Duration::from_secs(10);
/// A node was heard just now if it was heard within this time.
const JUST_NOW: Duration = Duration::from_millis(2500);
/// A disk has failed about this long before its node counts as ill (`node::disk_watch`).
const DISK_NOTICE_MS: i64 = 1500;
const HUNG_NOTICE_MS: i64 = 10_500;
/// It has worked for about this long before its node counts as well.
const DISK_PROOF: Duration = Duration::from_millis(4500);

struct Watch {
    recorder: Arc<Recorder>,
    replicas: Arc<Replicas>,
    backups: Arc<Backups>,
    started_at: Instant,
    /// Looks are counted instead of seconds, because a node that was paused has seen nothing.
    leading_count: u64,
    lonely_count: u64,
    /// The host names of recent members, and when each was last seen in the membership.
    members: BTreeMap<u64, (String, Instant)>,
}

/// Another node, as the primary sees it.
struct Other {
    name: String,
    votes: bool,
    is_member: bool,
    /// `None` if this primary has never heard it.
    silence: Option<Duration>,
}

pub(super) async fn run(recorder: Arc<Recorder>, replicas: Arc<Replicas>, backups: Arc<Backups>) {
    let mut watch = Watch {
        recorder,
        replicas,
        backups,
        started_at: Instant::now(),
        leading_count: 0,
        lonely_count: 0,
        members: BTreeMap::new(),
    };
    loop {
        clock::next_second().await;
        watch.recorder.collect();
        watch.look();
    }
}

fn is_pending(recorder: &Recorder, node: &str, topic: Option<&Topic>) -> bool {
    let pending = &recorder.state.lock().pending;
    (pending.iter()).any(|it| it.node == node && it.topic.as_ref() == topic)
}

/// Notes a failure of the program, unless the journal has it. A failed deploy is its own incident.
pub(super) fn begin_program_trouble(recorder: &Recorder) {
    if let Some(why) = recorder.ports.condition().program_failure()
        && !is_pending(recorder, &recorder.me.id, Some(&Topic::Program))
        && let report = recorder.ledger.report()
        && (report.release.is_none() || is_serving(report.stage))
    {
        recorder.node.hooks.observations.note(What::Trouble {
            topic: Topic::Program,
            why: why.replace("keeps failing", "ended"),
            remedy: "fix the program; the node's page in the dashboard has its last output"
                .to_owned(),
            stops_writes: false,
        });
    }
}

impl Watch {
    fn look(&mut self) {
        let ports = &self.recorder.ports;
        let is_primary = ports.node.is_primary();
        let is_lonely = !is_primary && !ports.is_connected.load(Ordering::Acquire);
        self.leading_count = if is_primary {
            self.leading_count + 1
        } else {
            0
        };
        self.lonely_count = if is_lonely { self.lonely_count + 1 } else { 0 };
        // After a start in order, the other voters may still be starting.
        let is_starting =
            ports.lag.heard_ms_ago(false).is_none() && ports.last_run.ending == Ending::Clean;
        let patience = if is_starting { DEPLOY } else { SILENCE };
        if self.lonely_count == patience.max(self.recorder.wake_time).as_secs()
            && self.needs_primary()
        {
            let (quiet_ms, missing) = (ports.quiet_ms(), None);
            self.note(0, What::Cut { quiet_ms, missing });
        }
        self.remember_members();
        self.begin_disk_trouble();
        begin_program_trouble(&self.recorder);
        self.look_at_writes();
        let pending = self.recorder.state.lock().pending.clone();
        pending.iter().for_each(|it| self.end_trouble(it));
        if is_primary {
            self.look_at_others(&pending);
        }
    }

    /// A silent voter may be dropped sooner than it is missed. A new primary has never heard the
    /// former one, and would then not know of it at all.
    fn remember_members(&mut self) {
        let Some(election) = &self.recorder.election else {
            return;
        };
        let (view, now) = (election.cluster.view(), Instant::now());
        for (id, member) in view.voters.iter().chain(&view.learners) {
            self.members.insert(*id, (member.hostname.clone(), now));
        }
        (self.members).retain(|id, (_, at)| now - *at < LEFT && !view.state.is_shut_out(*id));
    }

    fn note(&self, ago_ms: u32, what: What) {
        (self.recorder.node.hooks.observations).note_past(ago_ms, what);
    }

    /// A new node, a witness and a removed node lack no primary. An ill disk is its own incident.
    fn needs_primary(&self) -> bool {
        let (ports, election) = (&self.recorder.ports, &self.recorder.election);
        (ports.epochs.accepted() > 0 || *ports.ready.borrow())
            && !ports.condition().has_ill_disk()
            && !election.iter().any(|e| e.is_witness() || e.is_outsider())
    }

    fn begin_disk_trouble(&self) {
        let (recorder, ports) = (&self.recorder, &self.recorder.ports);
        let illness = ports.condition().illness();
        let Some(illness) = illness.filter(|illness| illness.cause.is_of_disk()) else {
            return;
        };
        if is_pending(recorder, &recorder.me.id, Some(&Topic::Disk)) {
            return;
        }
        let notice_ms = match illness.cause {
            Cause::DiskHung => HUNG_NOTICE_MS,
            _ => DISK_NOTICE_MS,
        };
        let ill_ms = span_ms(ports.condition().ill_for().unwrap_or_default().as_millis());
        let ago_ms = i64::from(ill_ms) + notice_ms;
        // The node may have given its role away already.
        let has_led = ports.node.is_primary() || ports.lag.has_led();
        let what = What::Trouble {
            topic: Topic::Disk,
            why: illness.why,
            remedy: illness.cause.remedy().to_owned(),
            stops_writes: has_led || self.had_role_within(ago_ms),
        };
        self.note(span_ms(ago_ms), what);
    }

    /// Measures for how long the releases hold writes. The primary makes that an incident.
    fn look_at_writes(&self) {
        let (ports, ledger) = (&self.recorder.ports, &self.recorder.ledger);
        let (is_primary, releases) = (ports.node.is_primary(), ledger.releases());
        let are_held = releases.open.is_some() || is_primary && ledger.service() != Service::All;
        ports.condition().set_writes_held(are_held);
        let is_noted = is_pending(&self.recorder, "", Some(&Topic::Writes));
        match ports.condition().writes_held_for() {
            None if is_primary && is_noted => self.note(0, What::WritesResumed),
            Some(held) if is_primary && !is_noted && held >= LONG_HOLD => {
                let ago_ms = span_ms(held.as_millis());
                let since_ms = clock::wall_ms() - i64::from(ago_ms);
                if let Some(why) = super::deploys::why_held(&ledger.report(), since_ms) {
                    self.note(ago_ms, What::WritesHeld { why });
                }
            }
            _ => {}
        }
    }

    /// Returns whether this node has handed its role over within this time.
    fn had_role_within(&self, ms: i64) -> bool {
        let (state, name) = (self.recorder.state.lock(), &self.recorder.me.hostname);
        let mut recent = state
            .journal
            .facts()
            .iter()
            .filter(|f| f.time_ms >= clock::wall_ms() - ms);
        recent.any(|fact| matches!(&fact.what, What::Opened { former: Some(it), .. } if it == name))
    }

    fn end_trouble(&self, pending: &Pending) {
        let (ports, age) = (&self.recorder.ports, self.started_at.elapsed());
        let Some(topic) = pending.topic.clone() else {
            return;
        };
        let has_ended = match &topic {
            // The backup reports the end of its own problems. This is for those of another run.
            Topic::Backup => {
                self.leading_count >= DEPLOY.as_secs()
                    && self
                        .backups
                        .status()
                        .is_none_or(|it| it.health.problem.is_none())
            }
            Topic::Writes => false,
            _ if pending.node != self.recorder.me.id => false,
            Topic::Disk => age >= SETTLING && !ports.condition().has_ill_disk(),
            Topic::Pages(db) => ports.store.get(db).is_none_or(|db| db.damaged_count() == 0),
            Topic::Program => age >= STEADY && ports.condition().program_failure().is_none(),
        };
        if has_ended {
            let ago = match (&topic, ports.condition().disk_well_for()) {
                (Topic::Program, _) => STEADY,
                (Topic::Disk, Some(well_for)) => well_for + DISK_PROOF,
                _ => Duration::ZERO,
            };
            self.note(span_ms(ago.as_millis()), What::Mended { topic });
        }
    }

    fn others(&self) -> BTreeMap<String, Other> {
        let mut others = BTreeMap::new();
        let remembered = (self.members.iter()).map(|(id, (name, _))| (*id, name.clone(), None));
        let heard = self.replicas.heard().into_iter();
        let heard = heard.map(|(id, name, at)| (id, name, Some(at.elapsed())));
        for (id, name, silence) in remembered.chain(heard) {
            let (votes, is_member) = (false, false);
            others.insert(
                show_id(id),
                Other {
                    name,
                    votes,
                    is_member,
                    silence,
                },
            );
        }
        if let Some(election) = &self.recorder.election {
            let view = election.cluster.view();
            for (id, member) in view.voters.iter().chain(&view.learners) {
                // A stream from this node's earlier time as the primary ended with that role.
                let of_stream = (others.get(&show_id(*id)).and_then(|other| other.silence))
                    .filter(|silence| silence.as_secs() <= self.leading_count);
                let of_raft = election.cluster.silence_of(*id);
                let other = Other {
                    name: member.hostname.clone(),
                    votes: view.voters.contains_key(id),
                    is_member: true,
                    silence: of_raft.into_iter().chain(of_stream).min(),
                };
                others.insert(show_id(*id), other);
            }
        }
        others.remove(&self.recorder.me.id);
        others
    }

    fn look_at_others(&self, pending: &[Pending]) {
        let (others, leading) = (self.others(), Duration::from_secs(self.leading_count));
        for (id, other) in &others {
            let silence = other.silence.unwrap_or(leading);
            if silence.min(leading) >= SILENCE && self.is_missed(id, other, silence) {
                let (id, name, votes) = (id.clone(), other.name.clone(), other.votes);
                // A follower may have had another primary since this node last heard it.
                let ago = match other.is_member {
                    true => silence,
                    false => silence.min(leading),
                };
                self.note(span_ms(ago.as_millis()), What::Silent { id, name, votes });
            }
        }
        for it in pending
            .iter()
            .filter(|it| !it.node.is_empty() && it.node != self.recorder.me.id)
        {
            let (id, name) = (it.node.clone(), it.name.clone());
            let other = others.get(&it.node);
            let silence = other.and_then(|other| other.silence);
            if it.topic.is_none() && silence.is_some_and(|silence| silence < JUST_NOW) {
                self.note(0, What::Back { id, name });
            } else if leading >= SETTLING
                && !other.is_some_and(|other| other.is_member)
                && self.has_left(&it.node, silence, &others)
            {
                self.note(0, What::Gone { id, name });
            }
        }
    }

    /// Returns whether a node that is no member has left. That it has lost its vote does not show
    /// that: its region may be cut off.
    fn has_left(
        &self,
        id: &str,
        silence: Option<Duration>,
        others: &BTreeMap<String, Other>,
    ) -> bool {
        let recorder = &self.recorder;
        let heard = (others.iter()).filter(|(_, it)| it.silence.is_some_and(|it| it < JUST_NOW));
        let present = Vec::from_iter(heard.map(|(id, _)| id.as_str()).chain([&*recorder.me.id]));
        let is_removed = (recorder.election.iter().zip(parse_id(id).ok()))
            .any(|(election, id)| election.cluster.view().state.is_shut_out(id));
        let has_left = (recorder.state.lock().journal).has_left(id, &present, clock::wall_ms());
        is_removed || has_left.unwrap_or_else(|| silence.is_none_or(|silence| silence >= LEFT))
    }

    /// Returns whether the silence of a node is an incident that the journal lacks.
    fn is_missed(&self, id: &str, other: &Other, silence: Duration) -> bool {
        if !other.is_member && silence >= LEFT {
            return false;
        }
        let state = self.recorder.state.lock();
        let is_pending = state
            .pending
            .iter()
            .any(|it| it.node == id && it.topic.is_none());
        let mut about = state
            .journal
            .facts()
            .iter()
            .filter(|fact| fact.subject() == id);
        let last = about.rfind(|fact| {
            use What::{Back, Gone, Silent, Started, Stopping};
            matches!(
                fact.what,
                Silent { .. } | Back { .. } | Gone { .. } | Started { .. } | Stopping
            )
        });
        let age_ms = last.map_or(u32::MAX, |fact| span_ms(clock::wall_ms() - fact.time_ms));
        // A node whose facts have not arrived may have been told to stop.
        let tells = state.journal.facts().iter().any(|fact| fact.node == id);
        match last.map(|fact| &fact.what) {
            _ if !tells => !is_pending && other.votes && silence >= DEPLOY,
            Some(What::Stopping) => other.votes && silence >= DEPLOY,
            Some(What::Started { .. }) => !is_pending && u128::from(age_ms) >= SILENCE.as_millis(),
            Some(What::Silent { .. }) => !is_pending,
            // A node that was dismissed is missed again only if it was heard since.
            Some(What::Gone { .. }) => {
                (other.silence).is_some_and(|it| it.as_millis() < age_ms.into())
            }
            _ => true,
        }
    }
}
