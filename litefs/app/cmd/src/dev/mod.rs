//! `litefs dev`: a cluster across regions on one machine, with a copy of the program in each.
//!
//! ```text
//! browser ─▶ proxy ─▶ program ─▶ mount       one of each for a region
//!              └─ node ─▶ relay (delay, cut) ─▶ the node of another region
//! ```
//! | module | job |
//! |---|---|
//! | `project` | reads litefs.yml, and the plan of `litefs init` |
//! | `plan`, `entries`, `program` | turn that and the flags into each node's settings and programs |
//! | `found` | finds the databases and keys that the project has already |
//! | `calls` | shows the nodes what a program writes, and gives it its region's port |
//! | `ports` | finds the port of a program that ignores `PORT` |
//! | `files`, `homes` | give each region its own copy of the project, and its own `HOME` |
//! | `evidence`, `learned` | note what the program has done; keep that for `litefs init` |
//! | `outlook` | says how production will differ |
//! | `moves`, `covered` | bring that state into the mount; do so for paths that all regions share |
//! | `cluster`, `directory` | start, kill and stop the nodes; claim their directory |
//! | `relay` | the network between the regions |
//! | `keys`, `drills` | reads the user's keys, and carries them out |
//! | `probes`, `outcome` | writes and reads during a drill; says what became of that |
//! | `release`, `rehearsal` | names the release; deploys the working directory |
//! | `findings`, `screen` | show what the nodes find out about the program |
//!
//! It needs no privilege beyond FUSE: the nodes are ordinary processes on loopback.

pub(crate) mod calls;
mod cluster;
pub(crate) mod covered;
mod directory;
mod drills;
mod entries;
mod evidence;
pub(crate) mod files;
mod findings;
mod found;
mod homes;
mod keys;
mod learned;
mod moves;
mod outcome;
mod outlook;
mod plan;
mod ports;
mod probes;
mod program;
mod project;
mod rehearsal;
mod relay;
mod release;
mod screen;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::bail;
use litefs_types::Region;

use super::dashboard::Relay;
use super::node_process::{is_interrupted, stop_on_signals};
use super::table::table;
use cluster::{Cluster, Node};
use drills::Drills;
use findings::Findings;
use keys::Keys;
use litefs_api::status::Status;
use litefs_base::DbName;
use plan::Plan;
use ports::OwnPorts;
use project::Project;
use screen::say;

/// How often the nodes are looked at while no key is pressed.
const LOOK: Duration = Duration::from_millis(250);

/// Run your program in a cluster across regions, on this machine.
///
/// Each region gets a node, a mount, a proxy and a copy of this directory, with the real delays
/// between them. It runs the plan of `litefs init`, and says what would go wrong in production.
/// Keys kill the primary, cut a region off, slow it down, hand the role over, or rehearse a deploy.
/// One moves the state that the program has written elsewhere into the mount.
///
/// The program finds its port in $PORT and its database in $DATABASE_PATH. $LITEFS_DIR is the mount,
/// $LITEFS_REGION the region, and $LITEFS_URL the node's API. In CMD, {port}, {db}, {dir}, {region}
/// and {url} stand for the same.
#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// The regions, nine at most: ams, arn, bom, cdg, dfw, fra, gru, iad, jnb, lhr, nrt, ord, sin,
    /// sjc, syd, yyz. A region that is named again gets a further node. The first is the primary's
    /// home. It votes with its two nearest, and the others stand by.
    #[arg(long, value_name = "LIST", value_delimiter = ',', default_value = "fra,iad,sin", value_parser = parse_region)]
    regions: Vec<Region>,
    /// Further regions, whose nodes follow and do not vote. Commits wait only for the voters.
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = parse_region)]
    followers: Vec<Region>,
    /// The port of the first region's proxy. The others take the next free ones. 0: any ports.
    #[arg(long, default_value_t = 8080)]
    port: u16,
    /// Let the proxies listen on all addresses, as the published ports of a container need. Other
    /// machines can then reach the program.
    #[arg(long)]
    public: bool,
    /// Keep the data in this directory. Without it, the data is removed at the end.
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// The name of the program's database. The default is that of litefs.yml, or app.db.
    #[arg(long, value_name = "NAME", overrides_with = "db")]
    db: Option<DbName>,
    /// Begin with a copy of this database, as the one of --db.
    #[arg(long, value_name = "FILE")]
    import: Option<PathBuf>,
    /// Run this shell command on the primary before the program, as its migration; or "none". The
    /// databases then begin empty. A rehearsed deploy runs it again.
    #[arg(long, value_name = "LINE")]
    setup: Option<String>,
    /// A program that runs beside it, on the primary. May be repeated; "none" runs no worker.
    #[arg(long, value_name = "NAME: CMD", value_parser = litefs_init::check_worker)]
    worker: Vec<String>,
    /// The same as --runs-on primary.
    #[arg(long)]
    if_primary: bool,
    /// The regions that run the program. With all, reads are local, and the copies share no memory.
    /// The default is that of litefs.yml, or the choice of `litefs init`.
    #[arg(long, value_parser = ["all", "primary"], conflicts_with = "if_primary")]
    runs_on: Option<String>,
    /// The port of a program that ignores $PORT, if litefs dev finds the wrong one. Each region gets
    /// its own in its place.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    program_port: Option<u16>,
    /// When commits return: async, gated, quorum or bounded:TIME,COUNT. The default is that of
    /// litefs.yml. Without that file, it is gated for a program, and quorum without one.
    #[arg(long, value_name = "LEVEL")]
    durability: Option<String>,
    /// The value of write-forwarding; none leaves the key out. The default is that of litefs.yml.
    /// Without that file, it is the choice of `litefs init`.
    #[arg(long, value_name = "VALUE")]
    write_forwarding: Option<String>,
    /// Make this path, at which the program opens a database, a link into each region's mount.
    #[arg(long, value_name = "PATH")]
    link: Vec<String>,
    /// Make this directory lead into each region's mount, and replicate it.
    #[arg(long, value_name = "DIR", conflicts_with = "shared_files")]
    files: Vec<String>,
    /// The same for a single file.
    #[arg(long, value_name = "PATH", conflicts_with = "shared_files")]
    file: Vec<String>,
    /// Each node may have its own of this file or directory, as of a cache.
    #[arg(long, value_name = "PATH")]
    local: Vec<String>,
    /// Set a key of litefs.yml on all nodes, such as proxy.consistency=strong.
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Run all copies of the program in this directory itself.
    #[arg(long, conflicts_with = "link")]
    shared_files: bool,
    /// Take the programs and their settings from this file. The default is ./litefs.yml, if it
    /// exists.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The server, in place of that of litefs.yml. Without either, there are only the mounts.
    #[arg(last = true, value_name = "CMD")]
    command: Vec<String>,
}

impl Args {
    fn setup(&self) -> Option<&String> {
        self.setup.as_ref().filter(|it| *it != "none")
    }

    fn is_primary_only(&self) -> Option<bool> {
        (self.runs_on.as_ref().map(|it| it == "primary")).or(self.if_primary.then_some(true))
    }
}

fn parse_region(name: &str) -> Result<Region, String> {
    name.trim().to_ascii_lowercase().parse()
}

pub(super) fn run(args: &Args) -> anyhow::Result<i32> {
    let state = learned::read()?;
    let mut seen = learned::with_flags(state.clone(), args)?;
    seen.command = seen
        .command
        .or(Some(plan::line(&args.command)).filter(|it| !it.is_empty()));
    let mut project = Project::read(args.config.as_deref(), project::draft(seen))?;
    let here = std::env::current_dir().unwrap_or_default();
    if files::can_copy(args, &here) && (project.file.is_some() || !args.command.is_empty()) {
        project.found = found::Found::read(&here);
        let imported = (args.import.as_ref()).and_then(|it| it.canonicalize().ok());
        (project.found.databases).retain(|it| Some(here.join(it)) != imported);
    }
    project.state = state;
    project.mix = std::fs::read_to_string("mix.exs").ok();
    let mut plan = Plan::new(args, &project)?;
    if let Some((problem, fix)) = litefs_doctor::host::mount_obstacle() {
        bail!("cannot mount: {problem}. {fix}");
    }
    stop_on_signals()?;
    let mut keys = None;
    let served = loop {
        say(plan.summary());
        let taken = project.own_ports.last().map(|it| it.further.clone());
        let mut cluster = match Cluster::prepare(plan, args, &taken.unwrap_or_default()) {
            Err(error) => break Err(error),
            Ok(cluster) => cluster,
        };
        let started = cluster.start();
        let served =
            (started.inspect_err(|_| advise_command(&cluster.plan, &project))).and_then(|()| {
                serve(
                    &mut cluster,
                    &mut project,
                    keys.get_or_insert_with(Keys::open),
                    args,
                )
            });
        screen::keep_in_sight(Vec::new());
        match served.map_err(anyhow::Error::downcast::<OwnPorts>) {
            Err(Ok(own)) => {
                say(own.in_words());
                project.own_ports.push(own);
            }
            Err(Err(error)) => break Err(error),
            Ok(lines) => break Ok(lines),
        }
        cluster.abandon();
        plan = Plan::new(args, &project)?;
    };
    drop(keys);
    match served {
        Err(_) if is_interrupted() => {}
        served => served?.into_iter().for_each(say),
    }
    Ok(0)
}

fn advise_command(plan: &Plan, project: &Project) {
    let example = match project.mix {
        Some(_) => "--setup 'mix ecto.migrate' -- mix phx.server",
        None => "--setup MIGRATION -- SERVER",
    };
    let program = &plan.program;
    let advice = match program.is_from_file {
        true => format!(
            "If only your image has the commands of litefs.yml, name others: `litefs dev {example}`"
        ),
        false => {
            "If the migration needs another command here, give `--setup LINE`, or `--setup none`."
                .to_owned()
        }
    };
    if (program.is_from_file || program.migrates()) && !is_interrupted() {
        say(advice);
    }
}

/// Carries the keys out. Returns the last lines, which say whether the program is ready to deploy.
fn serve(
    cluster: &mut Cluster,
    project: &mut Project,
    keys: &Keys,
    args: &Args,
) -> anyhow::Result<Vec<String>> {
    let (mut drills, mut findings) = (Drills::default(), Findings::default());
    let dashboard = start_dashboard(cluster)?;
    remember(cluster);
    greet(cluster, &dashboard, keys.is_terminal());
    let watch =
        |cluster: &Cluster| findings::watch(cluster.nodes.iter().map(Node::client).collect());
    let (mut statuses, mut doubt) = (watch(cluster), cluster.port_hint());
    let mut search = ports::Search::new();
    while !is_interrupted() {
        if doubt.is_some() {
            search.check(cluster)?;
        }
        if let Some(mut status) = statuses.try_iter().flatten().last() {
            if let Some(said) = doubt.take() {
                // The hint says better why no page is served yet.
                (status.findings.iter_mut()).for_each(|all| all.retain(|it| it.id != "site-down"));
                doubt = cluster.port_hint();
                match &doubt {
                    Some(hint) if *hint == said => {}
                    hint => say(hint.as_deref().unwrap_or("Ready.")),
                }
            }
            show(&status, cluster, project, &mut findings);
        }
        if keys.is_terminal() {
            screen::keep_in_sight(findings.footer());
        }
        match keys.next(LOOK) {
            Some('q') => break,
            Some('?') => greet(cluster, &dashboard, true),
            Some('f') => say(findings.in_full()),
            Some('m')
                if !check_now(cluster, project, &mut findings) || findings.movable.is_empty() =>
            {
                say("No state was found that can move into the mount.");
            }
            Some('m') => {
                drills.notice_primary(cluster);
                project.state = cluster.plan.program.state.clone();
                for (place, files) in &findings.movable {
                    say(format_args!(
                        "Moving {} into the mount.",
                        litefs_base::shell::word(place)
                    ));
                    learned::add_place(&mut project.state, place, files);
                }
                let mut plan = Plan::new(args, project).inspect_err(|_| cluster.is_kept = true)?;
                plan.program.may_find_ports = false;
                cluster.restart(plan, args)?;
                remember(cluster);
                findings.after_restart();
                (statuses, doubt) = (watch(cluster), cluster.port_hint());
                greet(cluster, &dashboard, false);
            }
            Some(key) => {
                if key == 'd' {
                    // The migration's commits are not the program's.
                    check_now(cluster, project, &mut findings);
                    drills.press(key, cluster)?;
                    cluster.evidence.begin(&cluster.nodes);
                } else {
                    drills.press(key, cluster)?;
                }
                if "kch".contains(key) && findings.has_state_outside() {
                    say(
                        "Those were test writes. The program's state outside the mount is NOT replicated.",
                    );
                }
            }
            None => drills.notice_primary(cluster),
        }
        cluster.notice_ends()?;
        cluster.pass_edits_on();
    }
    Ok(match cluster.plan.has_program() {
        true => conclude(cluster, project, &mut findings, doubt.is_some()),
        false => Vec::new(),
    })
}

fn conclude(
    cluster: &mut Cluster,
    project: &Project,
    findings: &mut Findings,
    has_doubt: bool,
) -> Vec<String> {
    let unchecked = (!check_now(cluster, project, findings))
        .then(|| "No node has responded to the last check.".to_owned());
    let doubt = has_doubt.then(|| cluster.port_hint()).flatten();
    let lack = cluster.evidence.lack(cluster.plan.has_proxy());
    let places = findings.places_outside();
    let program = &mut cluster.plan.program;
    let linked = Vec::from_iter((program.links.iter().chain(&program.dirs)).map(|it| &*it.0));
    if learned::note_outside(&mut program.state, &places, &linked) {
        remember(cluster);
    }
    let mut lines = outlook::lines(cluster, project);
    let earlier = (cluster.plan.program.state.outside.iter()).filter(|it| !places.contains(it));
    lines.extend(earlier.map(|it| format!("WARNING: {}", litefs_init::left_outside(it))));
    let mut ending = cluster.plan.program.limits();
    if project.file.is_none() {
        ending.push_str(" Next: `litefs init`.");
    }
    lines.push(findings.conclusion(doubt.or(unchecked), lack, &ending));
    lines
}

/// Returns whether a node has responded.
fn check_now(cluster: &mut Cluster, project: &Project, findings: &mut Findings) -> bool {
    // A node reports a file once that has lasted for half a second.
    #[expect(clippy::disallowed_methods, reason = "a time of observation")]
    std::thread::sleep(2 * LOOK);
    let status = cluster
        .nodes
        .iter()
        .find_map(|it| findings::ask(&it.client()));
    (status.inspect(|it| show(it, cluster, project, findings))).is_some()
}

fn show(status: &Status, cluster: &mut Cluster, project: &Project, findings: &mut Findings) {
    findings.update(status, cluster).iter().for_each(say);
    let before = cluster.plan.program.state.clone();
    evidence::note(cluster, status, project);
    if cluster.plan.program.state != before {
        remember(cluster);
    }
}

/// A directory that the regions share is no project.
fn remember(cluster: &Cluster) {
    if cluster.has_copies()
        && let Err(error) = learned::save(&cluster.plan.program.state)
    {
        say(format_args!(
            "WARNING: `litefs init` will not know the program's state: {error:#}"
        ));
    }
}

/// Serves the dashboard of the first node that runs. Returns its address.
fn start_dashboard(cluster: &Cluster) -> anyhow::Result<String> {
    let relay = Relay::bind(0, cluster.nodes.iter().map(Node::client).collect())?;
    let address = relay.address();
    std::thread::spawn(move || {
        if let Err(error) = super::block_on(relay.serve()) {
            say(format_args!("The dashboard has ended: {error:#}"));
        }
    });
    Ok(address)
}

fn greet(cluster: &Cluster, dashboard: &str, has_keys: bool) {
    let (plan, primary) = (&cluster.plan, cluster.primary());
    let rows = cluster.nodes.iter().enumerate().map(|(index, node)| {
        let trip = primary.filter(|primary| *primary != index);
        let trip = trip.map(|primary| plan.regions[index].round_trip(plan.regions[primary]));
        let role = match trip {
            _ if !node.process.is_started() => "down".to_owned(),
            Some(trip) if index >= plan.candidate_count => {
                format!("follower, {} ms away", trip.as_millis())
            }
            Some(trip) => format!("replica, {} ms away", trip.as_millis()),
            None if primary.is_some() => "primary".to_owned(),
            None => "replica".to_owned(),
        };
        let app = match plan.has_proxy() {
            true => format!("http://localhost:{}", node.ports.proxy),
            false => "-".to_owned(),
        };
        let own = node.process.mount().join(plan.db.as_str());
        let linked = plan.program.links.first().filter(|_| !own.exists());
        let database = linked.map_or(own, |it| node.process.mount().join(&it.1));
        [
            format!("{} {}", index + 1, node.name),
            role,
            app,
            database.display().to_string(),
        ]
    });
    let rows = table(
        ["  REGION", "ROLE", "APP", "DATABASE"],
        &Vec::from_iter(rows),
    );
    let fate = match cluster.is_kept {
        true => "and stays there",
        false => "and is removed at the end; --dir DIR keeps it",
    };
    let (dir, api) = (cluster.dir.display(), cluster.nodes[0].url());
    say(format_args!("\n{rows}\nThe data is in {dir}, {fate}."));
    say(format_args!(
        "The nodes' logs are in {dir}/.nodes. Try `litefs status --url {api}`."
    ));
    if cluster.has_copies() {
        say(format_args!(
            "Each region runs in its own copy of this directory, in {dir}/files. Your edits reach them."
        ));
    }
    say(format_args!("The dashboard is at {dashboard}"));
    if !plan.has_program() {
        say(match plan.forwards_writes() {
            true => "No program runs: name one behind `--`. Every mount takes writes.",
            false => {
                "No program runs: name one behind `--`. Only the primary's mount takes writes."
            }
        });
    }
    if has_keys {
        say(drills::HELP);
    }
    say(cluster.port_hint().as_deref().unwrap_or("Ready."));
}
