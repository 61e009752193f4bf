//! The program's routes for the shop's workloads.
//!
//! | `POST /shop/...` | does | response |
//! |---|---|---|
//! | `number/DB` | increments the counter, or claims a job and queues one | number, process id |
//! | `report/DB` | the same in a large transaction | the same |
//! | `copy/NAME` | copies the template | nothing |
//! | `rename/NAME` | copies it under another name, and renames it | nothing |
//! | `fill/NAME` | copies it, and adds a row | nothing |
//!
//! Each request has its own connection, so a switch to `quorum` takes effect.

use std::path::Path;
use std::time::Duration;

use anyhow::{Result, bail};
use rusqlite::{Connection, OpenFlags, TransactionBehavior};

use super::QUEUE;

pub(super) const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS jobs(id INTEGER PRIMARY KEY, is_claimed INTEGER NOT NULL);
    INSERT OR IGNORE INTO jobs VALUES(1, 0), (2, 0), (3, 0);
    CREATE TABLE IF NOT EXISTS report(key INTEGER PRIMARY KEY, text TEXT)";
/// The row that `fill` adds.
pub(super) const OWN_ROW: i64 = 2;
/// More than a quarter of the nodes' memory budget, so the log does not get the transaction.
const REPORT_LEN: i64 = 9 << 20;

/// Serves the part of a path after `/shop/`.
pub(in crate::http) fn serve(mount: &Path, template: &Path, path: &str) -> Result<String> {
    let (route, name) = path.split_once('/').unwrap_or_default();
    let file = mount.join(name);
    match route {
        "number" | "report" => {
            let number = take_number(&file, route == "report")?;
            return Ok(format!("{number} {}", std::process::id()));
        }
        "copy" => drop(std::fs::copy(template, &file)?),
        "rename" => {
            let partial = file.with_extension("partial");
            std::fs::copy(template, &partial)?;
            std::fs::rename(&partial, &file)?;
        }
        "fill" => {
            std::fs::copy(template, &file)?;
            open(&file)?.execute("INSERT INTO t VALUES(?1, x'')", [OWN_ROW])?;
        }
        _ => bail!("no such request"),
    }
    Ok(String::new())
}

pub(super) fn open(path: &Path) -> rusqlite::Result<Connection> {
    let db = Connection::open_with_flags(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    db.busy_timeout(Duration::from_secs(2))?;
    Ok(db)
}

/// The transaction depends on nothing but the state of the database.
fn take_number(path: &Path, is_large: bool) -> rusqlite::Result<i64> {
    let mut db = open(path)?;
    let tx = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    let take = if path.ends_with(QUEUE) {
        tx.execute("INSERT INTO jobs(is_claimed) VALUES(0)", [])?;
        "UPDATE jobs SET is_claimed = 1
         WHERE id = (SELECT min(id) FROM jobs WHERE NOT is_claimed) RETURNING id"
    } else {
        "UPDATE counter SET value = value + 1 RETURNING value"
    };
    let number: i64 = tx.query_row(take, [], |row| row.get(0))?;
    if is_large {
        // Each page changes, and narrow links can still carry it.
        let write = "INSERT INTO report VALUES(0, printf('%.*c', ?1, char(65 + ?2 % 53)))
                     ON CONFLICT DO UPDATE SET text = excluded.text";
        tx.execute(write, [REPORT_LEN, number])?;
    }
    tx.commit()?;
    Ok(number)
}

#[cfg(test)]
mod tests {
    use super::super::{SOURCES, TEMPLATE_ROW, create, write_file};
    use super::*;

    #[test]
    fn two_histories_that_give_the_same_numbers_have_the_same_bytes() {
        let files = [(); 2].map(|()| {
            let dir = tempfile::tempdir().unwrap();
            create(dir.path(), &"http+numbers".parse().unwrap()).unwrap();
            SOURCES.map(|(name, _)| {
                let take = || take_number(&dir.path().join(name), false).unwrap();
                assert_eq!([take(), take(), take(), take()], [1, 2, 3, 4]);
                std::fs::read(dir.path().join(name)).unwrap()
            })
        });
        assert!(files[0] == files[1]);
    }

    #[test]
    fn each_way_to_make_a_tenant_gives_the_rows_of_the_template() {
        let dir = tempfile::tempdir().unwrap();
        let template = dir.path().join("template");
        write_file(&template, TEMPLATE_ROW).unwrap();
        for (way, rows) in [("copy", &[1][..]), ("rename", &[1]), ("fill", &[1, 2])] {
            serve(dir.path(), &template, &format!("{way}/{way}.db")).unwrap();
            let db = open(&dir.path().join(format!("{way}.db"))).unwrap();
            assert_eq!(crate::workload::content(&db).unwrap().ids, rows);
        }
    }
}
