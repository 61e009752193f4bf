//! The metrics of the lease, the members and pending commits.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use litefs_consensus::{NodeId, View};

use crate::ports::Ports;
use crate::tasks::Elected;
use litefs_db::Db;
use litefs_rpc::{MetricKind, MetricsText};

const UP: &str = "litefs_member_up";
const IS_VOTER: &str = "litefs_member_is_voter";

impl Elected {
    /// Adds the metrics of the lease, the members and pending commits. Blocks for a moment.
    pub fn metrics(&self, text: &mut MetricsText) {
        let Ports { node, store, .. } = &*self.election.ports;
        let left = self.election.lease().map_or(0.0, |lease| {
            let left = lease.until.saturating_duration_since(Instant::now());
            left.as_secs_f64()
        });
        text.single(
            "litefs_lease_remaining_seconds",
            MetricKind::Gauge,
            "Time left of this node's lease as the primary; 0 without a lease.",
            left,
        );
        let all = store.all();
        let doubtful = all.iter().filter(|db| db.primary().is_in_doubt()).count();
        let kept = self.follower.roles.doubtful_count();
        text.single(
            "litefs_commits_in_doubt",
            MetricKind::Gauge,
            "Databases that are read-only until it is known whether a quorum has their last commit.",
            f64::from(u32::try_from(doubtful.max(kept)).unwrap_or(u32::MAX)),
        );
        let view = self.election.cluster.view();
        if let Some(margin) = self.voters.margin(&view).filter(|_| node.is_primary()) {
            add_members(&view, |id| self.voters.is_absent(id), text);
            let help = "On the primary: how many more voters may fail before no majority is left.";
            let margin = f64::from(i32::try_from(margin).unwrap_or(0));
            text.single("litefs_failure_tolerance", MetricKind::Gauge, help, margin);
        }
        self.election.quorum.waits.metrics(text);
        let unconfirmed =
            |db: &Arc<Db>| Some(db.pos().txid.0.saturating_sub(db.gate().confirmed()?.0));
        let ahead = store.matching(|db| db.gate().is_on());
        let count: u64 = ahead.iter().filter_map(unconfirmed).sum();
        let help = "Commits of gated databases that programs on this node see, and that responses \
                    wait for.";
        let count = f64::from(u32::try_from(count).unwrap_or(u32::MAX));
        text.single("litefs_commits_unconfirmed", MetricKind::Gauge, help, count);
    }
}

/// Adds whether each member answers, and whether it votes. A silent member keeps its series.
fn add_members(view: &View, is_absent: impl Fn(NodeId) -> bool, text: &mut MetricsText) {
    // A node on a new disk may have the name of a member. A name gets one series: that of the
    // voter, and then that of the silent one.
    let mut by_name = BTreeMap::<&str, (bool, bool)>::new();
    for (id, member) in view.voters.iter().chain(&view.learners) {
        let state = by_name.entry(&member.hostname).or_default();
        *state = (*state).max((view.voters.contains_key(id), is_absent(*id)));
    }
    let help = "On the primary: 1 if a member answers, 0 if it is silent.";
    text.family(UP, MetricKind::Gauge, help);
    for (name, (_, is_silent)) in &by_name {
        text.sample(UP, &[("node", name)], f64::from(!is_silent));
    }
    let help = "On the primary: 1 if a member has a vote.";
    text.family(IS_VOTER, MetricKind::Gauge, help);
    for (name, (is_voter, _)) in &by_name {
        text.sample(IS_VOTER, &[("node", name)], f64::from(*is_voter));
    }
}

#[cfg(test)]
mod tests {
    use litefs_consensus::Member;

    use super::*;

    #[test]
    fn a_silent_voter_is_down_even_if_a_standby_has_its_name() {
        let member = |(id, name): (NodeId, &str)| {
            let member = Member {
                hostname: name.to_owned(),
                ..Member::default()
            };
            (id, member)
        };
        let view = View {
            voters: [(1, "a"), (2, "b")].map(member).into(),
            learners: [(3, "b"), (4, "c")].map(member).into(),
            ..View::default()
        };
        let mut text = MetricsText::default();
        add_members(&view, |id| id == 2, &mut text);
        let text = text.into_text();
        let samples: Vec<&str> = text.lines().filter(|l| !l.starts_with('#')).collect();
        let want = [
            r#"litefs_member_up{node="a"} 1"#,
            r#"litefs_member_up{node="b"} 0"#,
            r#"litefs_member_up{node="c"} 1"#,
            r#"litefs_member_is_voter{node="a"} 1"#,
            r#"litefs_member_is_voter{node="b"} 1"#,
            r#"litefs_member_is_voter{node="c"} 0"#,
        ];
        assert_eq!(samples, want);
    }
}
