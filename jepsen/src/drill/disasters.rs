//! The disasters of the drill. The nodes have `restore: if-empty`, so a recovery is only a start.
//!
//! ```text
//! old machines   ── lost ───────────────── back on their volumes ── off
//! new machines          recovered, written ── (may be lost here) ────── lost ── recovered, written
//! ```

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use rusqlite::Connection;

use super::commands;
use crate::checker::{Contents, Disaster, Drill, Positions, Upload};
use crate::cluster::{Cluster, Peers, READY};
use crate::dice::Dice;

/// How long old machines may try for the backup before they are asked. It spans two intervals.
const OLD_RUNS: Duration = Duration::from_secs(2);
/// How often `litefs backup now` may fail after the bucket was emptied.
const TRY_COUNT: usize = 5;

pub(super) struct Disasters<'a> {
    pub(super) cluster: &'a mut Cluster,
    pub(super) drill: &'a mut Drill,
    /// The database that gets the drill's rows.
    db: String,
    /// The last of those rows. They are negative, and the rows of clients are not.
    last_row: i64,
}

/// A cluster right before its loss.
struct Lost {
    backed_up: Positions,
    contents: Contents,
    /// A row that was written after the last `litefs backup now`.
    late_row: i64,
}

impl<'a> Disasters<'a> {
    pub(super) fn new(cluster: &'a mut Cluster, drill: &'a mut Drill) -> Disasters<'a> {
        Disasters {
            db: cluster.settings.workload.names()[0].clone(),
            last_row: 0,
            cluster,
            drill,
        }
    }

    /// Loses and recovers the cluster twice. The old machines return between the recoveries.
    pub(super) fn lose_twice(&mut self, dice: &mut Dice) -> Result<()> {
        let is_copy = self.cluster.settings.seed.is_multiple_of(4);
        let is_lost_first = dice.below(2) == 0;
        let old_hosts = self.hosts();
        let lost = self.lose()?;
        let new_hosts = self
            .places()
            .into_iter()
            .map(|it| self.cluster.free_host(it));
        let new_hosts: Vec<usize> = new_hosts.collect::<Result<_>>()?;
        for host in &new_hosts {
            self.cluster.add_machine(*host)?;
        }
        self.cluster.swap_places(&new_hosts)?;
        self.recover(lost)?;

        let lost = is_lost_first.then(|| self.lose()).transpose()?;
        let before = match lost {
            Some(_) => commands::newest(self.cluster).map_err(anyhow::Error::msg)?,
            None => self.back_up()?,
        };
        self.cluster.swap_places(&old_hosts)?;
        self.return_old(before, is_copy, dice)?;
        self.cluster.swap_places(&new_hosts)?;

        let lost = match lost {
            Some(lost) => lost,
            None => self.write().and_then(|_| self.lose())?,
        };
        for node in &self.cluster.nodes {
            node.disk.replace()?;
        }
        self.recover(lost)?;
        self.back_up().map(drop)
    }

    /// Deletes all objects, and asks for an upload until one succeeds.
    pub(super) fn empty_bucket(&mut self, dice: &mut Dice) -> Result<()> {
        let databases = commands::newest(self.cluster).map_err(anyhow::Error::msg)?;
        let count = self.cluster.store.as_ref().context("no store")?.empty()?;
        self.cluster.note(format!("drill: {count} objects deleted"));
        if dice.below(2) == 0 {
            self.write()?;
        }
        let mut failure = String::new();
        for _ in 0..TRY_COUNT {
            let primary = self.primary()?;
            let upload = self.upload(primary).result;
            let is_up_to_date = commands::is_up_to_date(self.cluster, primary);
            self.drill.disasters.push(Disaster::Emptied {
                databases: databases.keys().cloned().collect(),
                upload: upload.clone(),
                is_up_to_date,
                newest: commands::newest(self.cluster),
            });
            match upload {
                Ok(_) => return Ok(()),
                Err(error) => failure = error,
            }
            self.cluster.sleep(Duration::from_secs(1))?;
        }
        Err(anyhow!("the emptied bucket is not filled again: {failure}"))
    }

    /// Uploads all commits, writes one more row, and cuts the power of all machines.
    fn lose(&mut self) -> Result<Lost> {
        let backed_up = self.back_up()?;
        let contents = self.contents()?;
        let late_row = self.write()?;
        self.switch_off()?;
        Ok(Lost {
            backed_up,
            contents,
            late_row,
        })
    }

    /// Starts the machines on their empty volumes, and writes a row.
    fn recover(&mut self, lost: Lost) -> Result<()> {
        self.start()?;
        let (is_ready, what) = (Cluster::all_ready, "a recovered cluster");
        self.cluster.wait(what, READY, is_ready)?;
        let after = self.contents()?;
        self.cluster.note("drill: recovered");
        self.drill.disasters.push(Disaster::Recovered {
            backed_up: lost.backed_up,
            before: lost.contents,
            late_row: lost.late_row,
            after,
        });
        self.write().map(drop)
    }

    /// Starts the old machines, or one of them as a staging copy, and asks them for an upload.
    fn return_old(&mut self, before: Positions, is_copy: bool, dice: &mut Dice) -> Result<()> {
        let place = if is_copy {
            let place = dice.one(&self.places()).unwrap_or(0);
            let node = &mut self.cluster.nodes[place];
            node.peers = Peers::Staging;
            node.start(&self.cluster.settings)?;
            node.may_end();
            place
        } else {
            self.start()?;
            self.write().context("the old machines")?;
            self.primary()?
        };
        self.cluster.sleep(OLD_RUNS)?;
        let upload = self.upload(place).result;
        let is_up_to_date = commands::is_up_to_date(self.cluster, place);
        self.cluster
            .note(format!("drill: an old machine says {upload:?}"));
        self.switch_off()?;
        self.drill.disasters.push(Disaster::OldReturned {
            is_copy,
            is_told_well: upload.is_ok() || is_up_to_date,
            before,
            after: commands::newest(self.cluster),
        });
        Ok(())
    }

    fn start(&mut self) -> Result<()> {
        let hosts = self.hosts();
        self.cluster.note(format!("drill: {hosts:?} start"));
        for node in &mut self.cluster.nodes {
            node.peers = Peers::Hosts(hosts.clone());
            node.start(&self.cluster.settings)?;
        }
        Ok(())
    }

    /// Cuts the power of all machines that have a place. Their volumes stay.
    fn switch_off(&mut self) -> Result<()> {
        let (places, hosts) = (self.places(), self.hosts());
        self.cluster.cut_power(&places)?;
        self.cluster.note(format!("drill: {hosts:?} are off"));
        (places.into_iter()).try_for_each(|place| self.cluster.power_on(place))
    }

    /// Runs `litefs backup now`, which must succeed, and keeps its states for the restores.
    fn back_up(&mut self) -> Result<Positions> {
        let primary = self.primary()?;
        let upload = self.upload(primary);
        self.drill.uploads.push(upload.clone());
        (upload.result).map_err(|error| anyhow!("`litefs backup now` failed: {error}"))
    }

    fn upload(&self, place: usize) -> Upload {
        let (node, settings) = (&self.cluster.nodes[place], &self.cluster.settings);
        let litefs = node.command(&settings.daemon.litefs);
        commands::upload(litefs, node.host, &settings.dir.join("now"), READY)
    }

    /// Writes a row on the primary, and returns it.
    fn write(&mut self) -> Result<i64> {
        let primary = self.primary()?;
        self.last_row -= 1;
        let db = Connection::open(self.cluster.nodes[primary].mount().join(&self.db))?;
        db.busy_timeout(Duration::from_secs(10))?;
        let insert = db.execute("INSERT INTO t VALUES(?1, x'')", [self.last_row]);
        insert.with_context(|| format!("write row {}", self.last_row))?;
        Ok(self.last_row)
    }

    fn contents(&mut self) -> Result<Contents> {
        let primary = self.primary()?;
        (self.cluster).contents(&self.cluster.nodes[primary].mount(), "")
    }

    fn primary(&mut self) -> Result<usize> {
        let serving = |c: &Cluster| c.primary().filter(|place| c.nodes[*place].is_ready());
        (self.cluster).wait("a primary", READY, |c| serving(c).is_some())?;
        self.cluster.primary_soon()
    }

    fn places(&self) -> Vec<usize> {
        (0..self.cluster.nodes.len()).collect()
    }

    fn hosts(&self) -> Vec<usize> {
        self.cluster.nodes.iter().map(|node| node.host).collect()
    }
}
