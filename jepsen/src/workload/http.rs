//! A program behind the proxy. Its clients are in `http`.

use rusqlite::Connection;

use super::Workload;
use crate::dice::Dice;
use crate::history::Step;

pub(super) struct Http;

impl Workload for Http {
    fn name(&self) -> &'static str {
        "http"
    }

    fn says(&self) -> &'static str {
        "a program behind the proxy, whose clients hop between nodes"
    }

    /// Each write is the next version.
    fn within(&self, db: &Connection, _: i64, _: &mut Dice) -> rusqlite::Result<()> {
        db.execute("UPDATE counter SET value = value + 1", [])
            .map(|_| ())
    }

    fn writes(&self, _: &Connection, _: i64, _: &mut Dice) -> Vec<Step> {
        vec![Step::Version(None)]
    }

    fn reads(&self, _: &mut Dice) -> Vec<Step> {
        vec![Step::Version(None)]
    }

    fn pad(&self, _: &mut Dice) -> u64 {
        20
    }

    fn journals(&self) -> &'static [&'static str] {
        &["wal"]
    }

    fn is_http(&self) -> bool {
        true
    }
}
