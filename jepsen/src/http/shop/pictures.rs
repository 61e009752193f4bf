//! The program's routes for the workload `uploads`. Like most programs, it syncs no file and
//! ignores the result of a close.
//!
//! | request | does |
//! |---|---|
//! | `POST /pictures/add/NAME` | writes the body to a file, and then a row |
//! | `POST /pictures/remove/NAME` | deletes the row, and then the file |
//! | `GET /pictures/look/NAME` | names the faults of that picture and of the newest ones |

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Result, bail};
use rusqlite::Connection;

use super::program::open;
use crate::checker::Picture;

pub(in crate::http) const DB: &str = "pictures.db";
pub(in crate::http) const SCHEMA: &str =
    "CREATE TABLE IF NOT EXISTS pictures(name TEXT UNIQUE, sum TEXT)";
/// The directory of the files, in the mount.
const DIR: &str = "up";
pub(crate) const SECTION: &str = "files: {paths: ['up/**']}\n";
/// A look reads so many of the newest pictures.
const NEWEST_COUNT: i64 = 4;

/// Describes the contents of a file.
pub(in crate::http) fn sum(bytes: &[u8]) -> String {
    format!("{} bytes, crc {:08x}", bytes.len(), crc32fast::hash(bytes))
}

/// Serves the part of a path after `/pictures/`.
pub(in crate::http) fn serve(mount: &Path, path: &str, body: &[u8]) -> Result<String> {
    let (route, name) = path.split_once('/').unwrap_or_default();
    let (dir, db) = (mount.join(DIR), open(&mount.join(DB))?);
    match route {
        "add" => {
            fs::create_dir_all(&dir)?;
            if body.len().is_multiple_of(2) {
                fs::write(dir.join(name), body)?;
            } else {
                let partial = dir.join(format!("{name}.partial"));
                fs::write(&partial, body)?;
                fs::rename(&partial, dir.join(name))?;
            }
            db.execute("INSERT INTO pictures VALUES(?1, ?2)", [name, &sum(body)])?;
        }
        "remove" => {
            db.execute("DELETE FROM pictures WHERE name = ?1", [name])?;
            fs::remove_file(dir.join(name))?;
        }
        "look" => return look(&db, &dir, name),
        _ => bail!("no such request"),
    }
    Ok(String::new())
}

fn rows(db: &Connection, own: &str, newest_count: i64) -> Result<BTreeMap<String, String>> {
    let mut select = db.prepare(
        "SELECT * FROM (SELECT * FROM pictures ORDER BY rowid DESC LIMIT ?2)
         UNION SELECT * FROM pictures WHERE name = ?1",
    )?;
    let rows = select.query_map((own, newest_count), |row| Ok((row.get(0)?, row.get(1)?)))?;
    Ok(rows.collect::<Result<_, _>>()?)
}

fn look(db: &Connection, dir: &Path, own: &str) -> Result<String> {
    let all = rows(db, own, NEWEST_COUNT)?;
    let mut faults = Vec::from_iter((!all.contains_key(own)).then(|| format!("{own} has no row")));
    for (name, wanted) in all {
        let found = match fs::read(dir.join(&name)) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => "no file".to_owned(),
            read => sum(&read?),
        };
        // Another client may have removed both meanwhile.
        if found != wanted && !rows(db, &name, 0)?.is_empty() {
            faults.push(format!(
                "the row of {name} says {wanted}, and there is {found}"
            ));
        }
    }
    Ok(faults.join("; "))
}

/// Reads all rows and files of a mount, or of a restored directory.
pub(crate) fn read_all(root: &Path) -> Result<BTreeMap<String, Picture>> {
    let mut all = BTreeMap::<String, Picture>::new();
    for (name, sum) in rows(&open(&root.join(DB))?, "", -1)? {
        all.entry(name).or_default().row = Some(sum);
    }
    for entry in fs::read_dir(root.join(DIR)).into_iter().flatten() {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        all.entry(name).or_default().file = Some(sum(&fs::read(entry.path())?));
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_look_names_a_missing_row_and_a_short_file() {
        let dir = tempfile::tempdir().unwrap();
        super::super::create(dir.path(), &"uploads".parse().unwrap()).unwrap();
        let ask = |path, body: &str| serve(dir.path(), path, body.as_bytes()).unwrap();
        ask("add/a", "even");
        ask("add/b", "odd");
        assert_eq!(ask("look/a", ""), "");
        ask("remove/a", "");
        assert_eq!(ask("look/a", ""), "a has no row");
        fs::write(dir.path().join("up/b"), "od").unwrap();
        assert!(ask("look/b", "").contains("says 3 bytes"));
        assert_eq!(Vec::from_iter(read_all(dir.path()).unwrap().keys()), ["b"]);
    }
}
