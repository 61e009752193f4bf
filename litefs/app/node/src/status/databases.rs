//! Makes the rows of the databases: the size of each, and its copies held against the primary's.

use std::collections::BTreeSet;

use litefs_ltx::{Checksum, Pos};

use super::Found;
use litefs_api::status::{DbCopy, DbRow, NodeRole, NodeStatus};
use litefs_rpc::cluster::DbPosition;

pub(super) fn rows(rows: &[Found], newest: &NodeStatus, primary: Option<&str>) -> Vec<DbRow> {
    let names: BTreeSet<&String> = rows.iter().flat_map(|f| f.databases.keys()).collect();
    let of_primary = rows
        .iter()
        .find(|f| Some(f.row.node.id.as_str()) == primary);
    let row = |name: &String| {
        let reference = of_primary.and_then(|f| f.databases.get(name));
        let copies = rows
            .iter()
            // The databases of a node that never answered are unknown.
            .filter(|f| f.row.role != NodeRole::Unreachable || !f.databases.is_empty())
            .filter(|f| !f.row.is_witness)
            .map(|f| copy(f, name, reference));
        DbRow {
            name: name.clone(),
            durability: newest
                .database_durability
                .get(name)
                .or(newest.durability.as_ref())
                .cloned(),
            bytes: size_among(rows, name, reference),
            copies: copies.collect(),
        }
    };
    // A removed database has a position too, for as long as others may ask for it.
    let is_there = |db: &DbPosition| {
        let pos = db.pos.parse::<Pos>();
        pos.is_ok_and(|pos| pos.post_apply_checksum != Checksum::EMPTY)
    };
    let is_listed = |name: &&String| match of_primary.and_then(|f| f.databases.get(*name)) {
        Some(db) => is_there(db),
        None => rows
            .iter()
            .filter_map(|f| f.databases.get(*name))
            .any(is_there),
    };
    names.into_iter().filter(is_listed).map(row).collect()
}

/// Returns the size of a database at the primary's position, or else at the newest one.
fn size_among(rows: &[Found], name: &str, reference: Option<&DbPosition>) -> Option<u64> {
    let copies = rows
        .iter()
        .filter_map(|f| Some((f, f.databases.get(name)?)));
    // A position begins with its TXID in 16 digits.
    let newest = || copies.clone().map(|(_, db)| db).max_by_key(|db| &db.pos);
    let pos = &reference.or_else(newest)?.pos;
    let mut alike = copies.filter(|(_, db)| db.pos == *pos);
    alike.find_map(|(f, _)| f.database_bytes.get(name).copied())
}

fn copy(of: &Found, name: &str, reference: Option<&DbPosition>) -> DbCopy {
    let have = of.databases.get(name);
    let pos = |db: &DbPosition| db.pos.parse::<Pos>().ok();
    let (ours, theirs) = (have.and_then(pos), reference.and_then(pos));
    let is_caught_up = ours.is_some() && ours == theirs;
    let lag_ms = match (have, reference) {
        _ if is_caught_up => Some(0),
        // Both are of the primary's clock.
        (Some(have), Some(reference)) if have.committed_ms > 0 && reference.committed_ms > 0 => {
            let since = reference.committed_ms.saturating_sub(have.committed_ms);
            let since = u64::try_from(since).unwrap_or(0);
            // A database that was idle for an hour is not an hour behind.
            Some(of.row.lag_ms.map_or(since, |at_most| since.min(at_most)))
        }
        _ => None,
    };
    DbCopy {
        node: of.row.node.id.clone(),
        hostname: of.row.node.hostname.clone(),
        pos: have.map(|db| db.pos.clone()),
        behind: theirs.map(|t| t.txid.0.saturating_sub(ours.map_or(0, |o| o.txid.0))),
        lag_ms,
        differs: match (ours, theirs) {
            (Some(o), Some(t)) => o.txid == t.txid && o != t,
            _ => false,
        },
    }
}
