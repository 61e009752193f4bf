//! Predicts what would follow a handoff to each member.
//!
//! The next primary decides with `protocol::placement`, and so does this module. A status lacks the
//! round trips between the voters, so a move for their sake is only named as possible.

use litefs_api::releases::stands_aside;
use litefs_api::status::{HandoffOutlook, NodeRole, NodeRow, Status};
use litefs_base::shell;
use litefs_protocol::placement::{Move, Preference, Voter, choose};

pub(super) fn add_outlooks(status: &mut Status) {
    let outlook = |row: &NodeRow| {
        let is_member = row.votes || row.stands_by;
        (is_member && row.has_responded() && !row.is_witness).then(|| HandoffOutlook {
            obstacle: obstacle(row),
            next_move: next_move(status, row),
        })
    };
    let outlooks = Vec::from_iter(status.nodes.iter().map(outlook));
    for (row, outlook) in status.nodes.iter_mut().zip(outlooks) {
        row.handoff = outlook;
    }
}

fn obstacle(row: &NodeRow) -> Option<String> {
    let release = row
        .release
        .as_ref()
        .filter(|it| stands_aside(Some(it)) || it.is_booting);
    Some(match (&row.illness, release) {
        (_, Some(release)) => format!("its release's stage is \"{}\"", release.show_stage()),
        (Some(_), _) => "it is ill".to_owned(),
        _ if row.is_draining => "it drains".to_owned(),
        _ if !row.candidate => "it is no candidate".to_owned(),
        _ => return None,
    })
}

/// Mirrors `consensus::State::preference`.
fn preference(status: &Status, row: &NodeRow) -> Preference {
    let is_in = |region: &str| !region.is_empty() && row.node.region.eq_ignore_ascii_case(region);
    let is_home = status.home.as_ref().is_some_and(|it| is_in(&it.region));
    (is_in(&status.preferred_region), row.node.priority, is_home)
}

/// Says when the role would leave this member by itself, and how to keep it there.
fn next_move(status: &Status, row: &NodeRow) -> Option<String> {
    let is_rival = |other: &&NodeRow| {
        let is_able = other.votes && other.role != NodeRole::Unreachable && !other.is_witness;
        is_able && other.node.id != row.node.id && obstacle(other).is_none()
    };
    let rivals = Vec::from_iter(status.nodes.iter().filter(is_rival));
    let voter = |(index, row): (usize, &&NodeRow)| Voter {
        id: index as u64,
        preference: preference(status, row),
        to_majority: None,
    };
    let has_entries = row.programs.iter().any(|entry| entry.if_primary);
    let Some(to) = choose(&voter((0, &row)), rivals.iter().enumerate().map(voter)) else {
        let is_equal = |other: &&&NodeRow| preference(status, other) == preference(status, row);
        let far = (rivals.iter().filter(is_equal)).find(|it| it.node.region != row.node.region);
        let far = far.filter(|_| status.home.is_none() && !has_entries)?;
        let (seconds, remedy) = (Move::Nearer(0).delay().as_secs(), remedy(row, far));
        return Some(format!(
            "The role moves on after {seconds} s if another voter is much nearer to a majority. {remedy}"
        ));
    };
    let better = rivals.get(usize::try_from(to.voter()).ok()?)?;
    let (name, home) = (&better.node.hostname, &better.node.region);
    let seconds = to.delay().as_secs();
    let when = match to {
        Move::Home(_) if has_entries => format!("returns to its home, {home}, at the next deploy"),
        Move::Home(_) => format!("returns to its home, {home}, after about {seconds} s"),
        _ if preference(status, better).0 && !preference(status, row).0 => {
            format!("returns to the preferred region, {home}, after about {seconds} s")
        }
        _ => format!("moves on to {name} after about {seconds} s, because of its `lease.priority`"),
    };
    Some(format!("The role {when}. {}", remedy(row, better)))
}

fn remedy(row: &NodeRow, rival: &NodeRow) -> String {
    let (name, region) = (&row.node.hostname, row.node.region.as_str());
    if region.eq_ignore_ascii_case(&rival.node.region) {
        format!("To keep it on {name}, give that node the highest `lease.priority`.")
    } else if region.is_empty() {
        format!("To keep it on {name}, give that node a `lease.region`, and prefer that region.")
    } else {
        let word = shell::word(region);
        format!("To keep it in {region}, run `litefs cluster prefer {word}`.")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_api::releases::NodeRelease;
    use litefs_api::status::NodeFacts;
    use litefs_base::entries::EntryStatus;
    use litefs_deploy::Stage;
    use litefs_rpc::cluster::Peer;
    use litefs_rpc::layout::Home;

    /// Returns the voters a and b at home in fra, and c in sin.
    fn cluster() -> Status {
        let row = |(name, region): (&str, &str)| NodeRow {
            node: Peer {
                id: name.to_owned(),
                hostname: name.to_owned(),
                region: region.to_owned(),
                ..Peer::default()
            },
            role: NodeRole::Voter,
            votes: true,
            protection: Some(litefs_rpc::Protection::Tls),
            facts: NodeFacts {
                candidate: true,
                ..NodeFacts::default()
            },
            ..NodeRow::default()
        };
        Status {
            nodes: [("a", "fra"), ("b", "fra"), ("c", "sin")].map(row).into(),
            home: Some(Home {
                region: "fra".to_owned(),
                ..Home::default()
            }),
            ..Status::default()
        }
    }

    fn at_stage(row: &mut NodeRow, stage: Stage) {
        row.release.get_or_insert_with(NodeRelease::default).stage = stage;
    }

    fn add_worker(row: &mut NodeRow) {
        row.programs.push(EntryStatus {
            if_primary: true,
            ..EntryStatus::default()
        });
    }

    #[test]
    fn an_outlook_says_when_the_role_would_leave_and_how_it_stays() {
        type Change = fn(&mut Status);
        #[rustfmt::skip]
        let cases: &[(Change, usize, &str)] = &[
            (|_| {}, 1, ""),
            (|_| {}, 2, "The role returns to its home, fra, after about 60 s. To keep it in sin, run `litefs cluster prefer sin`."),
            (|s| add_worker(&mut s.nodes[2]), 2, "The role returns to its home, fra, at the next deploy."),
            (|s| s.preferred_region = "SIN".into(), 2, ""),
            (|s| s.preferred_region = "sin".into(), 1, "The role returns to the preferred region, sin, after about 5 s."),
            (|s| s.nodes[0].node.priority = 1, 1, "The role moves on to a after about 5 s, because of its `lease.priority`. To keep it on b, give"),
            (|s| s.nodes[..2].iter_mut().for_each(|it| it.is_draining = true), 2, ""),
            (|s| s.home = None, 2, "The role moves on after 15 s if another voter"),
            (|s| at_stage(&mut s.nodes[1], Stage::Current), 1, ""),
            (|s| at_stage(&mut s.nodes[1], Stage::Failed), 1, "its release's stage is \"failed\""),
            (|s| s.nodes[1].is_draining = true, 1, "it drains"),
        ];
        for (change, index, expected) in cases {
            let mut status = cluster();
            change(&mut status);
            add_outlooks(&mut status);
            let outlook = status.nodes[*index].handoff.clone().unwrap();
            let said = outlook.obstacle.or(outlook.next_move).unwrap_or_default();
            let is_right = said.starts_with(expected) && said.is_empty() == expected.is_empty();
            assert!(is_right, "{said:?} is not {expected:?}");
        }
    }
}
