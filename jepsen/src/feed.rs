//! Guarantee: the feed of changes misses no row. A client keeps a copy of the table `cards` by
//! queries of only the rows that its node's feed names, and compares it with the table.
//!
//! The table may be ahead of the feed. So a row that differs is only a suspect, until the feed has
//! passed the position of the comparison without naming it. Clients get killed, so they write each
//! finding to their log at once.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use rusqlite::Connection;
use serde::Deserialize;

use crate::cluster::{Cluster, PORT};
use crate::workload::{self, Database};

const MISSED: &str = "the feed missed";
const AGREED: &str = "the feed agreed";
const PATIENCE: Duration = Duration::from_secs(20);
const RECONNECT: Duration = Duration::from_millis(100);

type Rows = BTreeMap<i64, String>;

#[derive(Deserialize)]
struct Event {
    position: String,
    rows: Vec<Row>,
    tables: Vec<String>,
    everything: bool,
}

#[derive(Deserialize)]
struct Row {
    rowid: i64,
}

/// A copy of the table, and the comparison that is not decided yet.
#[derive(Default)]
struct Follower {
    copy: Rows,
    position: String,
    /// The node's TXID after the comparison, and the rows that differed and were not named since.
    suspects: Option<(String, BTreeSet<i64>)>,
}

/// Returns the TXID of a position. Its 16 digits compare as text.
fn txid(position: &str) -> &str {
    position.split('/').next().unwrap_or_default()
}

impl Follower {
    /// Takes an event. `query` reads one row or all. Returns the missed rows if the event decides
    /// a comparison.
    fn take(
        &mut self,
        event: Event,
        query: impl Fn(Option<i64>) -> Result<Rows>,
    ) -> Result<Option<BTreeSet<i64>>> {
        if event.everything || !event.tables.is_empty() {
            (self.copy, self.suspects) = (query(None)?, None);
        }
        for Row { rowid } in event.rows {
            let row = query(Some(rowid))?;
            self.copy.remove(&rowid);
            self.copy.extend(row);
            if let Some((_, suspects)) = &mut self.suspects {
                suspects.remove(&rowid);
            }
        }
        self.position = event.position;
        let decided = (self.suspects).take_if(|(at, _)| txid(&self.position) > at.as_str());
        Ok(decided.map(|(_, missed)| missed))
    }

    fn compare(&mut self, table: &Rows, position: &str) {
        let ids = self.copy.keys().chain(table.keys()).copied();
        let differing = ids.filter(|id| self.copy.get(id) != table.get(id));
        self.suspects = Some((txid(position).to_owned(), differing.collect()));
    }

    /// Follows one stream until it fails.
    fn listen(&mut self, dir: &std::path::Path, database: Database) -> Result<()> {
        let (db, name) = (
            workload::open(dir, database, PATIENCE, false)?,
            database.name(),
        );
        let mut stream = TcpStream::connect(("127.0.0.1", PORT))?;
        stream.set_read_timeout(Some(PATIENCE))?;
        let path = format!("/v1/changes?db={name}&tables=cards&since={}", self.position);
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())?;
        for line in BufReader::new(stream).lines() {
            let Some(event) = line?.strip_prefix("data: ").map(serde_json::from_str) else {
                continue;
            };
            match self.take(event?, |id| query(&db, id))? {
                Some(missed) if missed.is_empty() => eprintln!("{AGREED}"),
                Some(missed) => eprintln!(
                    "{MISSED} the rows {missed:?} of {name} before {}",
                    self.position
                ),
                None => {}
            }
            if self.suspects.is_none() {
                let table = query(&db, None)?;
                let position = std::fs::read_to_string(dir.join(format!("{name}-pos")));
                self.compare(&table, &position.context("read the position")?);
            }
        }
        Ok(())
    }
}

fn query(db: &Connection, id: Option<i64>) -> Result<Rows> {
    let mut query = db.prepare_cached("SELECT id, text FROM cards WHERE id = ?1 OR ?1 IS NULL")?;
    let rows = query.query_map([id], |row| Ok((row.get(0)?, row.get(1)?)))?;
    Ok(rows.collect::<rusqlite::Result<_>>()?)
}

/// Follows a database in the mount `dir`, until the process ends.
pub(crate) fn follow(dir: PathBuf, database: Database) {
    std::thread::spawn(move || {
        let mut follower = Follower::default();
        loop {
            // Faults break streams and queries. The next stream resumes at the last whole event.
            let _ = follower.listen(&dir, database);
            std::thread::sleep(RECONNECT);
        }
    });
}

/// Returns how many comparisons the clients have passed, and a line for each that they failed.
pub(crate) fn findings(cluster: &Cluster) -> (usize, Vec<String>) {
    let (mut agreed_count, mut misses) = (0, Vec::new());
    for node in cluster.ever() {
        for line in node.client_logs().lines() {
            agreed_count += usize::from(line == AGREED);
            misses.extend(
                line.starts_with(MISSED)
                    .then(|| format!("n{}: {line}", node.host)),
            );
        }
    }
    (agreed_count, misses)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_row_that_differs_is_missed_once_the_feed_has_passed_the_comparison() {
        let table: Rows = [1, 2, 3].map(|id| (id, "new".to_owned())).into();
        let mut follower = Follower::default();
        follower.compare(&table, "05/a");
        let mut take = |position: &str, rowid| {
            let (position, rows) = (position.to_owned(), vec![Row { rowid }]);
            let event = Event {
                position,
                rows,
                tables: Vec::new(),
                everything: false,
            };
            follower.take(event, |_| Ok(Rows::new())).unwrap()
        };
        assert_eq!(take("05/a", 1), None);
        assert_eq!(take("06/b", 2), Some([3].into()));
    }
}
