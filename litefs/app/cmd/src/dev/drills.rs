//! Carries a key out: causes a fault while probes write and read, and prints what it did.

use std::time::{Duration, Instant};

use super::cluster::{Cluster, Node};
use super::outcome::Outcome;
use super::probes::{self, Probes};
use super::relay::{SLOWDOWN, Uplink};
use super::say;
use crate::node_process::{is_interrupted, wait_until};

pub(super) const HELP: &str = "
Keys:  k kill the primary   c cut it off   s slow it down   h hand its role over
       d deploy this directory   r repair everything   m move state into the mount
       f show the findings   ? show this again   q quit
A digit first chooses another region: 3 c cuts the third one off, 2 h hands over to the second.
";

/// How long the probes may take to see commits, before a fault and after it.
const BEFORE: Duration = Duration::from_secs(3);
const AFTER: Duration = Duration::from_secs(12);
/// A drill is over after so many commits, and so much time since the first of them.
const COMMIT_COUNT: usize = 3;
const SETTLING: Duration = Duration::from_millis(1200);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Drill {
    Kill(usize),
    Cut(usize),
    Slow(usize),
    HandOver(usize),
    Repair,
}

#[derive(Default)]
pub(super) struct Drills {
    /// The region that a digit has chosen for the next key.
    chosen: Option<usize>,
    /// The primary that the user knows of.
    primary: Option<usize>,
}

impl Drills {
    /// Reports a change of the primary that no key has caused.
    pub(super) fn notice_primary(&mut self, cluster: &Cluster) {
        let Some(now) = cluster.primary() else {
            return;
        };
        cluster.note_primary(now);
        if self
            .primary
            .replace(now)
            .is_some_and(|before| before != now)
        {
            let name = &cluster.nodes[now].name;
            say(format_args!("{name} is the primary now."));
        }
    }

    pub(super) fn press(&mut self, key: char, cluster: &mut Cluster) -> anyhow::Result<()> {
        let count = cluster.nodes.len();
        if let Some(no) = key.to_digit(10) {
            self.chosen = (no as usize).checked_sub(1).filter(|index| *index < count);
            match self.chosen {
                Some(index) => say(format_args!(
                    "The next key is for {}.",
                    cluster.nodes[index].name
                )),
                None => say(format_args!("There is no region {no}.")),
            }
            return Ok(());
        }
        if key == 'd' {
            match obstacle_to_deploy(cluster) {
                Some(why) => say(why),
                None => say(super::rehearsal::run(cluster)?),
            }
            (self.chosen, self.primary) = (None, cluster.primary());
            return Ok(());
        }
        match self.choose(key, cluster) {
            Ok(drill) => self.run(drill, cluster),
            Err(why) => {
                say(why);
                Ok(())
            }
        }
    }

    fn choose(&mut self, key: char, cluster: &Cluster) -> Result<Drill, &'static str> {
        let (chosen, primary) = (self.chosen.take(), cluster.primary());
        let is_up = |index: &usize| cluster.nodes[*index].process.is_started();
        let target = chosen
            .or(primary)
            .ok_or("There is no primary. Press r to repair everything.");
        let target = target.and_then(|i| Some(i).filter(is_up).ok_or("That region is down."));
        let count = cluster.plan.candidate_count;
        let others = primary
            .into_iter()
            .flat_map(|at| (1..count).map(move |i| (at + i) % count));
        let mut fit = others
            .filter(is_up)
            .filter(|i| cluster.network.uplink(*i) != Uplink::Cut);
        match key {
            'k' => target.map(Drill::Kill),
            'c' => target.map(Drill::Cut),
            's' => target.map(Drill::Slow),
            'h' => (fit.find(|index| chosen.is_none_or(|chosen| chosen == *index)))
                .map(Drill::HandOver)
                .ok_or("A handoff needs a primary, and another candidate that it reaches."),
            'r' => Ok(Drill::Repair),
            _ => Err("The keys are k, c, s, h, d, r, m, f, ? and q."),
        }
    }

    fn run(&mut self, drill: Drill, cluster: &mut Cluster) -> anyhow::Result<()> {
        let names = Vec::from_iter(cluster.nodes.iter().map(|node| node.name.clone()));
        let mounts = Vec::from_iter(
            cluster
                .nodes
                .iter()
                .map(|node| node.process.mount().to_owned()),
        );
        let primary = cluster.primary();
        if let Some(Err(error)) = primary.map(|index| probes::create(&mounts[index])) {
            say(format_args!(
                "Cannot create the database of the probes: {error}"
            ));
        }
        let is_gated = cluster.plan.durability.trim().eq_ignore_ascii_case("gated");
        let gates = cluster.nodes.iter().map(|it| is_gated.then(|| it.client()));
        let gates = Vec::from_iter(gates);
        let probes = Probes::start(mounts.iter().cloned().zip(gates.clone()));
        let has_baseline = || {
            let reads = probes.reads();
            let last_read = |region| reads.iter().rfind(|read| read.region == region);
            let reads_work = |region| last_read(region).is_some_and(|r| r.newest_id.is_some());
            let mut up = (0..names.len()).filter(|i| cluster.nodes[*i].process.is_started());
            probes.writes().len() >= COMMIT_COUNT && up.all(reads_work)
        };
        // Without commits, the line has no time to compare with.
        let _ = wait_until(
            "commits",
            BEFORE,
            || Ok(primary.is_none() || has_baseline()),
        );
        let fault_at = Instant::now();
        let done = match cause(drill, cluster, &names) {
            Ok(done) => done,
            Err(error) if is_interrupted() => return Err(error),
            Err(error) => format!("That did not work: {error:#}"),
        };
        let caused_at = Instant::now();
        let is_settled = || {
            let mut writes = probes.writes();
            // A primary that is cut off acknowledges commits until its lease ends.
            writes
                .retain(|w| w.began > caused_at && cluster.network.uplink(w.region) != Uplink::Cut);
            writes.len() >= COMMIT_COUNT && writes[0].ended.elapsed() > SETTLING
        };
        let _ = wait_until("commits", AFTER, || Ok(is_settled()));
        let has_proxy = cluster.plan.has_proxy();
        let reads = probes.last_reads(if has_proxy { &gates } else { &[] });
        let writes = probes.writes();
        drop(probes);
        self.primary = cluster.primary();
        let outcome = Outcome {
            names: &names,
            fault_at,
            writes: &writes,
            reads: &reads,
            primary: self
                .primary
                .and_then(|i| Some((i, probes::ids(&mounts[i]).ok()?))),
        };
        let line = match has_proxy && cluster.plan.program.is_primary_only() {
            true => format!(
                "{}. {}.",
                outcome.of_writes(),
                of_pages(cluster, self.primary)
            ),
            false => outcome.line(),
        };
        if !is_interrupted() {
            say(format_args!("{done}. {line}"));
        }
        Ok(())
    }
}

fn obstacle_to_deploy(cluster: &Cluster) -> Option<&'static str> {
    let is_apart = |(index, node): (usize, &Node)| {
        index > 0 && !node.process.is_started() || cluster.network.uplink(index) == Uplink::Cut
    };
    match cluster.release {
        None if !cluster.plan.deploys() => {
            Some("A deploy needs a program behind `--`, or the section `deploy` in litefs.yml.")
        }
        None => {
            Some("The data in this --dir has no release. Start with a new one to rehearse deploys.")
        }
        _ if cluster.nodes.iter().enumerate().any(is_apart) => {
            Some("A deploy needs all regions. Press r to repair everything.")
        }
        _ => None,
    }
}

/// Says where pages come from, if the program runs on the primary only.
fn of_pages(cluster: &Cluster, primary: Option<usize>) -> String {
    let Some(primary) = primary.map(|index| &cluster.nodes[index]) else {
        return "No region serves pages".to_owned();
    };
    let is_apart = |(index, node): &(usize, &Node)| {
        node.name != primary.name
            && (!node.process.is_started() || cluster.network.uplink(*index) == Uplink::Cut)
    };
    let apart = cluster.nodes.iter().enumerate().filter(is_apart);
    let apart = apart.map(|(_, node)| format!("; {} serves none", node.name));
    let (name, apart) = (&primary.name, String::from_iter(apart));
    match primary.has_listening_program() {
        true => format!("Pages come from the program in {name}{apart}"),
        false => format!("Pages wait until the program in {name} has started{apart}"),
    }
}

/// Causes the fault or the repair, and returns the words for it.
fn cause(drill: Drill, cluster: &mut Cluster, names: &[String]) -> anyhow::Result<String> {
    Ok(match drill {
        Drill::Kill(index) => {
            cluster.nodes[index].process.kill()?;
            format!("Killed {}", names[index])
        }
        Drill::Cut(index) => {
            cluster.network.set_uplink(index, Uplink::Cut);
            format!("Cut {} off", names[index])
        }
        Drill::Slow(index) => {
            cluster.network.set_uplink(index, Uplink::Slow);
            format!("Slowed {} by {} ms", names[index], SLOWDOWN.as_millis())
        }
        Drill::HandOver(index) => {
            let promote =
                async |client: litefs_rpc::client::Client| client.post_json("/promote").await;
            let _: serde_json::Value = cluster.nodes[index].ask(promote)?;
            format!("Handed over to {}", names[index])
        }
        Drill::Repair => {
            (0..names.len()).for_each(|index| cluster.network.set_uplink(index, Uplink::Healthy));
            let undeployed = cluster.stop_other_releases().join(", ");
            cluster.start_stopped()?;
            cluster.until_formed()?;
            // A node whose program still starts would give the role back after the next key.
            cluster.wait_for_other_programs(AFTER)?;
            match undeployed.is_empty() {
                true => "Repaired everything".to_owned(),
                false => format!(
                    "Repaired the cluster, but the code in {undeployed} may not be the deployed one: press d"
                ),
            }
        }
    })
}
