//! The lines of the report about the primary's home, and about what the cluster can do without.

use litefs_api::status::{NodeRole, Status};
use litefs_rpc::layout::Home;

/// Says which nodes a platform may kill at the same time, if there are more than three members.
pub(super) fn may_go(status: &Status) -> Option<String> {
    let members = status.nodes.iter().filter(|row| row.votes || row.stands_by);
    let margin = status
        .failure_tolerance
        .filter(|it| *it >= 0 && members.count() > 3)?;
    if status.is_changing {
        return Some("no node, until the voters have changed".to_owned());
    }
    let names = |votes: bool| {
        let running = status
            .nodes
            .iter()
            .filter(|row| row.role != NodeRole::Unreachable);
        let rows = running.filter(|row| row.votes == votes);
        Vec::from_iter(rows.map(|row| row.node.hostname.as_str())).join(", ")
    };
    let (voters, others) = (names(true), names(false));
    match (margin, others.is_empty()) {
        (0, true) => None,
        (0, false) => Some(others),
        (_, true) => Some(format!("any {margin} of {voters}")),
        (_, false) => Some(format!("{others}, together with any {margin} of {voters}")),
    }
}

pub(super) fn depends_on(status: &Status) -> Option<String> {
    let regions = status.vital_regions().join(" or ");
    (!regions.is_empty()).then(|| format!("one region: writes stop if {regions} fails"))
}

pub(super) fn home(status: &Status, home: &Home) -> String {
    let candidates = || status.nodes.iter().filter(|row| row.candidate);
    let at_home = || candidates().filter(|row| row.node.region.eq_ignore_ascii_case(&home.region));
    let priority = at_home().map(|row| row.node.priority).max();
    let is_preferred = |region: &str| !region.is_empty() && region == status.preferred_region;
    let note = match priority {
        _ if at_home().any(|row| row.role == NodeRole::Primary) => "",
        None => " (no candidate answers there: start one, or check lease.home)",
        _ if candidates().any(|row| is_preferred(&row.node.region)) => {
            " (`litefs cluster prefer` overrules it)"
        }
        _ if candidates().any(|row| Some(row.node.priority) > priority) => {
            " (lease.priority overrules it)"
        }
        _ if candidates().any(|row| row.programs.iter().any(|entry| entry.if_primary)) => {
            " (the role returns at the next deploy, or by `litefs promote` there)"
        }
        _ => " (the role returns after a minute without a change, if the release is the same)",
    };
    format!("{}{note}", home.region)
}

/// Gives each region's share of the requests that needed the primary.
pub(super) fn sources(home: &Home) -> Option<String> {
    let total = Some(home.sources.iter().map(|it| it.count).sum::<u64>()).filter(|it| *it > 0)?;
    let percent = |count: u64| (count * 100 + total / 2) / total;
    let shares = (home.sources.iter()).map(|it| format!("{} {} %", it.region, percent(it.count)));
    let shares = Vec::from_iter(shares).join(", ");
    Some(format!(
        "{shares} (requests that needed the primary: {total})"
    ))
}

pub(super) fn better(home: &Home) -> Option<String> {
    let (region, saved, mean) = (home.better_region.as_ref()?, home.saved_ms?, home.mean_ms?);
    let word = shlex::try_quote(region).ok()?;
    Some(format!(
        "{region} would save {saved} of {mean} ms. To keep the primary there: litefs cluster prefer {word}"
    ))
}
