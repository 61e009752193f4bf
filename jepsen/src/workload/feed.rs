//! Rows that come, change and go, while a program on each node follows the feed (`crate::feed`).

use rusqlite::Connection;

use super::Workload;
use crate::dice::Dice;

pub(super) struct Feed;

impl Workload for Feed {
    fn name(&self) -> &'static str {
        "feed"
    }

    fn says(&self) -> &'static str {
        "keeps a copy of a table by the feed of changes"
    }

    fn create(&self, db: &Connection) -> rusqlite::Result<()> {
        db.execute_batch("CREATE TABLE IF NOT EXISTS cards(id INTEGER PRIMARY KEY, text TEXT)")
    }

    /// Uses few values, so that rows often change back.
    fn within(&self, db: &Connection, _id: i64, dice: &mut Dice) -> rusqlite::Result<()> {
        let (id, len, last) = (dice.below(60), dice.below(3).pow(3) * 400, dice.below(2));
        db.execute_batch(&match dice.below(4) {
            0 => format!("DELETE FROM cards WHERE id BETWEEN {id} AND {id} + 2"),
            1 => format!("UPDATE cards SET text = hex(zeroblob({len})) || {last} WHERE id = {id}"),
            _ => format!("REPLACE INTO cards VALUES({id}, hex(zeroblob({len})) || {last})"),
        })
    }

    fn is_followed(&self) -> bool {
        true
    }
}
