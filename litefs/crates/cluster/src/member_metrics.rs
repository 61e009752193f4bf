//! The primary's metrics about each member. A member keeps its series while it is silent.

use std::collections::BTreeMap;

use consensus::{NodeId, View};

use litefs_api::{MetricKind, MetricsText};

const UP: &str = "litefs_member_up";
const IS_VOTER: &str = "litefs_member_is_voter";

/// Adds whether each member answers, and whether it votes.
pub(super) fn add(view: &View, is_absent: impl Fn(NodeId) -> bool, text: &mut MetricsText) {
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
    use consensus::Member;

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
        add(&view, |id| id == 2, &mut text);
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
