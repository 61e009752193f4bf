//! An operator on one node, who runs commands while the faults go on.
//!
//! Each database of an operator gets the first few steps of one story: import, branch, import
//! again, restore the first state. Then it is left alone, so no later command hides the loss of the
//! last one. A story also ends at a command that fails, because its outcome is unknown.

use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;

use super::{OWN, Shared, durability_of, rows, sources, write_file};
use crate::checker::{Act, Change};
use crate::cluster::{Cluster, PORT};
use crate::dice::Dice;
use crate::history::now;
use crate::os;

/// The longest pause between two commands.
const PAUSE_MS: u64 = 1200;
const PATIENCE: Duration = Duration::from_secs(10);
/// The only row of the first import of a story, and of the second.
const ROWS: [i64; 2] = [1, 2];

pub(super) struct Operator {
    litefs: PathBuf,
    node: usize,
    /// Holds the files to import, and the output of the last command.
    dir: PathBuf,
    /// The databases of the customers, whose durability the operator switches.
    sources: Vec<&'static str>,
    shared: Arc<Shared>,
    dice: Dice,
}

impl Operator {
    pub(super) fn new(
        cluster: &Cluster,
        node: usize,
        shared: Arc<Shared>,
        dice: Dice,
    ) -> Result<Operator> {
        let dir = cluster.settings.dir.join(format!("operator-{node}"));
        std::fs::create_dir_all(&dir)?;
        for row in ROWS {
            write_file(&dir.join(format!("{row}.db")), row)?;
        }
        Ok(Operator {
            litefs: cluster.settings.daemon.litefs.clone(),
            node,
            dir,
            sources: sources(&cluster.settings.workload),
            shared,
            dice,
        })
    }

    /// Works until the run is over. The thread must be in the node's network.
    pub(super) fn run(mut self) {
        for no in 1_u64.. {
            let db = format!("{OWN}operator-{}-{no}.db", self.node);
            self.tell_story(&db);
            if let Some(source) = self.dice.one(&self.sources) {
                self.switch(source);
            }
            if !self.shared.pause(PAUSE_MS, &mut self.dice) {
                return;
            }
        }
    }

    fn tell_story(&mut self, db: &str) -> Option<()> {
        let [first, second] = ROWS;
        self.import(db, first)?;
        if self.dice.below(3) == 0 {
            self.switch(db);
        }
        self.go_on()?;
        let branch = db.replace(".db", "-branch.db");
        let args = ["branch", db, &branch, "--json"];
        let said = self.command(Act::Branch, &branch, rows(&[first]), &args)?;
        let said: serde_json::Value = serde_json::from_str(&said).ok()?;
        let txid = said["txid"].as_str()?;
        self.go_on()?;
        self.import(db, second)?;
        self.go_on()?;
        let args = ["restore", "--db", db, "--txid", txid, "--into-cluster"];
        self.command(Act::Restore, db, rows(&[first]), &args)
            .map(drop)
    }

    /// Pauses, and decides whether the story goes on.
    fn go_on(&mut self) -> Option<()> {
        (self.dice.below(7) != 0 && self.shared.pause(PAUSE_MS, &mut self.dice)).then_some(())
    }

    fn import(&self, db: &str, row: i64) -> Option<String> {
        let file = self.dir.join(format!("{row}.db"));
        let args = ["import", "--name", db, &file.to_string_lossy()];
        self.command(Act::Import, db, rows(&[row]), &args)
    }

    fn switch(&mut self, db: &str) {
        let level = ["gated", "quorum"][usize::from(self.dice.below(2) == 0)];
        let args = ["cluster", "durability", level, "--db", db];
        self.command(Act::Switch, &durability_of(db), level.to_owned(), &args);
    }

    /// Runs a command that gives `subject` a value. Returns its output if it succeeds.
    fn command(&self, act: Act, subject: &str, value: String, args: &[&str]) -> Option<String> {
        let mut command = Command::new(&self.litefs);
        (command.args(args)).args(["--url", &format!("http://127.0.0.1:{PORT}")]);
        let begin = now();
        let result = os::output(&mut command, &self.dir.join("command"), PATIENCE);
        self.shared.receipts().changes.push(Change {
            act,
            subject: subject.to_owned(),
            value,
            node: self.node,
            begin,
            end: now(),
            error: result.as_ref().err().map(|error| format!("{error:#}")),
        });
        result.ok()
    }
}
