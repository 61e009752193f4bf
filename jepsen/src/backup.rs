//! Restores the backup after a run, with the commands that an operator would use.
//!
//! This module only records the results. `checker::backup` judges them.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use serde::Deserialize;

use crate::checker::{Backup, Pages, Past, Restored, Restores};
use crate::cluster::{Cluster, PORT};
use crate::dice::Dice;
use crate::os;

const PATIENCE: Duration = Duration::from_secs(120);
/// SQLite's default, which all workloads keep.
const PAGE_LEN: u64 = 4096;
/// How many past states of a database are drawn from all, and how many from the ends of lines.
const DRAWN_COUNT: usize = 2;
/// A list reads the commits that it names, so it is short if they have megabytes.
const LISTED_COUNT: usize = 100_000;
const LISTED_LARGE_COUNT: usize = 10;

/// A state, as `litefs restore` and `litefs backup list` print it.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct State {
    txid: String,
    pos: String,
    bytes: u64,
    /// In a list, only a snapshot that begins a line lacks it.
    first_txid: Option<String>,
    #[serde(default)]
    is_diverged: bool,
}

#[derive(Debug, Deserialize)]
struct List {
    states: Vec<State>,
}

/// Uploads all commits, and restores the databases. The clients must have stopped.
pub(crate) fn read(cluster: &mut Cluster, databases: &[&String]) -> Result<Backup> {
    let began = Instant::now();
    let primary = cluster.primary_soon()?;
    let dir = cluster.settings.dir.join("restored");
    fs::create_dir_all(&dir)?;
    let operator = Operator {
        cluster,
        primary,
        dir,
        litestream: os::find_tool("litestream", "bin"),
    };
    let mut backup = Backup {
        primary,
        has_primary: cluster.primary().is_some(),
        refusal: operator.upload(&[]).err().map(|error| format!("{error:#}")),
        ..Backup::default()
    };
    let asks_for_take_over = (backup.refusal.as_ref()).is_some_and(|s| s.contains("--take-over"));
    if asks_for_take_over && cluster.injected.lost_majority.is_some() {
        backup.take_over = Some(said(operator.upload(&["--take-over"])));
    }
    std::thread::scope(|scope| {
        let operator = &operator;
        let threads = (0..).zip(databases).map(|(index, db)| {
            let dice = Dice::new(operator.cluster.settings.seed ^ (0xbac0 + index));
            scope.spawn(move || ((*db).clone(), operator.restores(db, dice)))
        });
        for thread in Vec::from_iter(threads) {
            let Ok((db, restores)) = thread.join() else {
                bail!("the thread of a restore panicked");
            };
            backup.databases.insert(db, restores);
        }
        Ok(())
    })?;
    crate::interrupt::check()?;
    backup.took = began.elapsed();
    Ok(backup)
}

/// Restores all databases and files after [`read`], and returns their directory.
pub(crate) fn restore_all(cluster: &mut Cluster) -> Result<PathBuf> {
    let (primary, dir) = (
        cluster.primary_soon()?,
        cluster.settings.dir.join("restored"),
    );
    let operator = Operator {
        cluster,
        primary,
        dir,
        litestream: None,
    };
    let out = operator.dir.join("all");
    let mut command = operator.on_primary(&["restore", "--all", "-o", &out.to_string_lossy()]);
    os::output(&mut command, &operator.dir.join("command"), PATIENCE).map(|_| out)
}

/// Runs the commands.
struct Operator<'a> {
    cluster: &'a Cluster,
    primary: usize,
    /// Holds the restored files, and the output of the commands.
    dir: PathBuf,
    litestream: Option<PathBuf>,
}

impl Operator<'_> {
    /// Returns a command of litefs that asks the primary.
    fn on_primary(&self, args: &[&str]) -> Command {
        let litefs = &self.cluster.settings.daemon.litefs;
        let mut command = self.cluster.nodes[self.primary].command(litefs);
        let url = format!("http://127.0.0.1:{PORT}");
        command.args(args).args(["--url", &url]);
        command
    }

    /// Returns a command of litefs that reads the backup of a database without a node.
    fn on_backup(&self, args: &[&str], db: &str) -> Command {
        let settings = &self.cluster.settings;
        let mut command = self.cluster.beside_store(&settings.daemon.litefs);
        let url = settings.backup_url("");
        (command.args(args)).args(["--from", &url, "--db", db, "--json"]);
        command
    }

    fn upload(&self, flags: &[&str]) -> Result<()> {
        let mut command = self.on_primary(&["backup", "now"]);
        output(command.args(flags), &self.dir.join("now")).map(drop)
    }

    fn restores(&self, db: &str, mut dice: Dice) -> Restores {
        let is_written = self.cluster.settings.workload.names().contains(&db.into());
        let states = match is_written {
            true => said(self.list(db)),
            false => Ok(Vec::new()),
        };
        let drawn = draw(states.as_deref().unwrap_or_default(), &mut dice);
        let past = drawn.into_iter().map(|state| Past {
            pos: state.pos.clone(),
            restored: said(self.restore(db, Some(&state.txid))),
        });
        Restores {
            exported: said(self.export(db)),
            newest: said(self.restore(db, None)),
            by_litestream: (self.litestream.as_ref()).map(|it| said(self.restore_by(it, db))),
            past: past.collect(),
            listed: states.map(|states| states.into_iter().map(|state| state.pos).collect()),
        }
    }

    fn list(&self, db: &str) -> Result<Vec<State>> {
        let limit = match db.starts_with("large") {
            true => LISTED_LARGE_COUNT,
            false => LISTED_COUNT,
        };
        let mut command = self.on_backup(&["backup", "list", "--limit", &limit.to_string()], db);
        let json = output(&mut command, &self.dir.join(format!("list-{db}")))?;
        Ok(serde_json::from_str::<List>(&json)?.states)
    }

    fn export(&self, db: &str) -> Result<Pages> {
        let file = self.dir.join(format!("exported-{db}"));
        output(self.on_primary(&["export", "-name", db]).arg(&file), &file)?;
        pages(&file)
    }

    fn restore(&self, db: &str, txid: Option<&str>) -> Result<Restored> {
        let file = self.dir.join(format!("{}-{db}", txid.unwrap_or("newest")));
        let mut command = self.on_backup(&["restore"], db);
        command.args(txid.into_iter().flat_map(|txid| ["--txid", txid]));
        let state: State = serde_json::from_str(&output(command.arg("-o").arg(&file), &file)?)?;
        Ok(Restored {
            pos: state.pos,
            is_diverged: state.is_diverged,
            pages: pages(&file)?,
            content: self.cluster.content(&file)?,
        })
    }

    fn restore_by(&self, litestream: &Path, db: &str) -> Result<Pages> {
        let file = self.dir.join(format!("litestream-{db}"));
        let mut command = self.cluster.beside_store(litestream);
        command.args(["restore", "-o"]).arg(&file);
        let url = self.cluster.settings.backup_url(&format!("/{db}"));
        output(command.arg(url), &file)?;
        pages(&file)
    }
}

/// Draws the past states to restore. Diverged commits lie at the end of a line, so some are those.
fn draw<'a>(states: &'a [State], dice: &mut Dice) -> Vec<&'a State> {
    let ends = states.windows(2).filter(|two| two[1].first_txid.is_none());
    let ends = Vec::from_iter(ends.map(|two| &two[0]));
    let mut drawn = Vec::new();
    for mut some in [ends, Vec::from_iter(states)] {
        // A database of one page has no tables yet.
        some.retain(|state| state.bytes > PAGE_LEN);
        dice.shuffle(&mut some);
        drawn.extend(some.into_iter().take(DRAWN_COUNT));
    }
    drawn.sort_by_key(|state| &state.txid);
    drawn.dedup_by_key(|state| &state.txid);
    drawn
}

fn pages(path: &Path) -> Result<Pages> {
    let file = File::open(path).with_context(|| format!("open {}", path.display()))?;
    let (mut pages, mut page) = (Vec::new(), Vec::new());
    while (&file).take(PAGE_LEN).read_to_end(&mut page)? > 0 {
        pages.push(crc32fast::hash(&page));
        page.clear();
    }
    Ok(pages)
}

fn output(command: &mut Command, stem: &Path) -> Result<String> {
    os::output(command, stem, PATIENCE)
}

fn said<T>(result: Result<T>) -> Result<T, String> {
    result.map_err(|error| format!("{error:#}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_line_is_always_drawn_and_a_state_without_tables_never() {
        let states = Vec::from_iter((1..=100).map(|txid: u64| State {
            txid: format!("{txid:016x}"),
            pos: txid.to_string(),
            bytes: txid * PAGE_LEN,
            first_txid: (txid != 2 && txid != 51).then(String::new),
            is_diverged: false,
        }));
        for seed in 0..200 {
            let drawn = draw(&states, &mut Dice::new(seed));
            let has = |pos| drawn.iter().any(|state| state.pos == pos);
            assert!(has("50") && !has("1"), "seed {seed}");
        }
    }
}
