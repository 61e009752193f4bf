//! The table of databases, with the size of each, and its position on each node.

use std::collections::BTreeSet;

use indicatif::HumanBytes;

use super::View;
use crate::table::table_without;
use litefs_api::status::{DbCopy, DbRow, Status};

/// The most databases that are listed without `--all`.
const MAX_LISTED_COUNT: usize = 50;

/// Lists the databases. Of many, it lists only the first ones that are behind or have a problem.
pub(super) fn show_databases(status: &Status, view: View) -> String {
    let mut listed: Vec<&DbRow> = status.databases.iter().collect();
    let count = listed.len();
    if view.lists_all || count <= MAX_LISTED_COUNT {
        return table_of(&listed, status, view);
    }
    let is_level = |copy: &DbCopy| ["primary", "level"].contains(&standing(copy, status).as_str());
    let is_level = |db: &DbRow| db.copies.iter().all(is_level);
    let level_count = status.databases.iter().filter(|db| is_level(db)).count();
    let problems = status.verdict.iter().flat_map(|verdict| &verdict.problems);
    let troubled = BTreeSet::from_iter(problems.flat_map(|problem| &problem.databases));
    listed.retain(|db| troubled.contains(&db.name) || !is_level(db));
    listed.sort_by_key(|db| !troubled.contains(&db.name));
    listed.truncate(MAX_LISTED_COUNT);
    let table = (!listed.is_empty()).then(|| table_of(&listed, status, view));
    format!(
        "{}{level_count} of {count} databases are level on all nodes that answer; `litefs status \
         --all` lists every database\n{}",
        table.unwrap_or_default(),
        sizes(&status.databases).unwrap_or_default()
    )
}

/// Returns a line with the size of all databases and of the largest, if each is known.
fn sizes(databases: &[DbRow]) -> Option<String> {
    let all = HumanBytes(databases.iter().map(|db| db.bytes).sum::<Option<u64>>()?);
    let largest = databases.iter().max_by_key(|db| db.bytes)?;
    let (name, size) = (&largest.name, HumanBytes(largest.bytes?));
    Some(format!(
        "they hold {all}, and the largest is {name} with {size}\n"
    ))
}

fn table_of(databases: &[&DbRow], status: &Status, view: View) -> String {
    let mut rows = Vec::new();
    for db in databases {
        let size = db
            .bytes
            .map_or_else(|| "-".to_owned(), |it| HumanBytes(it).to_string());
        for (i, copy) in db.copies.iter().enumerate() {
            let first = |text: &str| match i {
                0 => text.to_owned(),
                _ => String::new(),
            };
            let (txid, checksum) = match &copy.pos {
                Some(pos) => pos.split_once('/').unwrap_or((pos, "-")),
                None => ("-", "-"),
            };
            rows.push([
                first(&db.name),
                first(db.durability.as_deref().unwrap_or("async")),
                copy.hostname.clone(),
                txid.to_owned(),
                checksum.to_owned(),
                standing(copy, status),
                first(&size),
            ]);
        }
    }
    let header = [
        "DATABASE",
        "DURABILITY",
        "NODE",
        "TXID",
        "CHECKSUM",
        "BEHIND",
        "SIZE",
    ];
    let hidden: &[&str] = match view.is_wide {
        true => &[],
        false => &["TXID", "CHECKSUM"],
    };
    table_without(hidden, header, &rows)
}

/// How a copy stands to the primary's, in words.
fn standing(copy: &DbCopy, status: &Status) -> String {
    if Some(&copy.node) == status.primary.as_ref() {
        return "primary".to_owned();
    }
    match (copy.behind, copy.lag_ms) {
        _ if copy.pos.is_none() => "not there".to_owned(),
        _ if copy.differs => "other contents".to_owned(),
        (None, _) => "-".to_owned(),
        (Some(0), _) => "level".to_owned(),
        (Some(n), None) => format!("{n} tx"),
        (Some(n), Some(ms)) => format!("{n} tx, {ms} ms"),
    }
}
