//! Decides on which nodes the program runs, and which of its requests and writes need the primary.

use super::Program;
use super::forwarding::renamed;
use crate::plan::{Fact, Reasons};
use crate::read::Inputs;

/// Dependencies of programs that must run only once, and what they do.
const ONCE: [(&str, &str); 5] = [
    (
        "keeps documents in memory",
        "yjs y-websocket @y/websocket-server @hocuspocus/server y-socket.io sharedb loro-crdt \
         @automerge/automerge @automerge/automerge-repo @tldraw/sync-core y-py ypy-websocket \
         pycrdt pycrdt-websocket y_ex y-rb yrs",
    ),
    (
        "keeps rooms in memory",
        "socket.io python-socketio flask-socketio colyseus @colyseus/core boardgame.io channels \
         nicegui",
    ),
    (
        "keeps settings in memory and runs jobs",
        "github.com/pocketbase/pocketbase",
    ),
    (
        "keeps a queue or an index on one node",
        "github.com/syndtr/goleveldb github.com/blevesearch/bleve/v2 classic-level plyvel",
    ),
    (
        "runs jobs inside the program",
        "node-cron node-schedule apscheduler rufus-scheduler oban github.com/robfig/cron/v3",
    ),
];
/// These serve each request without the memory of another.
const SHARE_NOTHING: [&str; 4] = ["Django", "Laravel", "PHP", "Rails"];
/// The reason of a plan that has no evidence.
pub(crate) const UNKNOWN: &str = "it may keep state in memory, so one copy runs. For local reads, \
    try `litefs dev --runs-on all`, or give --runs-on all";
/// With one of these, Socket.IO shares its rooms between processes.
const ADAPTERS: &str = "@socket.io/redis-adapter @socket.io/redis-streams-adapter \
    @socket.io/postgres-adapter @socket.io/mongo-adapter socket.io-redis channels-redis";
/// A framework's WebSockets, whose handlers write.
const SOCKETS: [(&str, &str); 2] = [("phoenix_live_view", "/live/*"), ("rails", "/cable")];

/// Where the program runs and writes.
#[derive(Debug, Default)]
pub(crate) struct Placement {
    pub(crate) is_primary_only: bool,
    /// The value of the key. A program on the primary only needs none.
    pub(crate) write_forwarding: Option<String>,
    pub(crate) always_forward: Option<&'static str>,
    pub(crate) sleep: Option<super::Sleep>,
}

pub(super) fn find(
    inputs: &Inputs<'_>,
    program: Option<&Program>,
    reasons: &mut Reasons,
) -> Placement {
    let once = why_once(inputs);
    let Some(program) = program else {
        let own = inputs.config.as_ref();
        if let (Some(why), Some(own)) = (once, own.filter(|it| !it.text.contains("if-primary"))) {
            let remedy = format!("give the program `if-primary: true` in {}", own.path);
            reasons.warn(format!("{why}: {remedy}."));
        }
        return Placement::default();
    };
    let earlier = inputs.earlier();
    let earlier = earlier["exec"].as_sequence().and_then(|it| it.last());
    let knows_migration = program.migration.is_some() || inputs.flag("migrate").is_some();
    let chosen = inputs.memory.seen.runs_on.as_deref();
    let why_chosen = chosen.map(|it| format!("`litefs dev` had --runs-on {it}"));
    let once = (why_chosen.clone().filter(|_| chosen == Some("primary"))).or(once);
    let (is_once, why) = match (earlier.map(|it| it["if-primary"] == true), once) {
        (Some(false), Some(why)) => (false, format!("an earlier run, although {why}")),
        (_, Some(why)) => (true, why),
        (Some(is_once), _) => (is_once, "an earlier run".to_owned()),
        _ if chosen.is_some() => (false, why_chosen.unwrap_or_default()),
        _ if program.is_script() => (true, "its start script may run jobs".to_owned()),
        // Its start may migrate, and the copies would race.
        _ if !knows_migration => (true, String::new()),
        _ if has_processes(inputs, program) => (false, "it has several processes".to_owned()),
        _ if SHARE_NOTHING.contains(&inputs.framework.name) => {
            (false, format!("usual for {}", inputs.framework.name))
        }
        _ => (true, String::new()),
    };
    let why = if why.is_empty() {
        UNKNOWN.to_owned()
    } else {
        why + "; see --runs-on"
    };
    let found = Fact::new(if is_once { "primary" } else { "all" }.to_owned(), why);
    let fact = inputs.flag("runs-on").unwrap_or(found);
    let is_primary_only = reasons.settle("runs-on", fact) == "primary";
    if is_primary_only {
        return Placement {
            is_primary_only,
            ..Placement::default()
        };
    }
    let always_forward = SOCKETS
        .iter()
        .find(|it| inputs.framework.uses(it.0))
        .map(|it| it.1);
    if let Some(path) = always_forward {
        let reason = format!(
            "WebSockets of {} write, so the primary serves them",
            inputs.framework.name
        );
        reasons.say("forward", path, &reason);
    }
    // Shells and cron jobs of a running cluster may rely on the earlier kind.
    let usual = || match (
        super::forwarding::choose(inputs),
        &inputs.earlier()["write-forwarding"],
    ) {
        (new, yaml_serde::Value::String(old)) if renamed(old) != new.value => {
            let old = renamed(old);
            let why = format!(
                "an earlier run chose {old}; see --write-forwarding {}",
                new.value
            );
            Fact::new(old.to_owned(), why)
        }
        (new, _) => new,
    };
    let Fact { value, reason, .. } = inputs.flag("write-forwarding").unwrap_or_else(usual);
    let value = renamed(&value).to_owned();
    match value.as_str() {
        "off" => reasons.warn(
            "Writes outside of requests fail on replicas, such as those of each start. If the \
             program has such writes, use --runs-on primary, or --write-forwarding sqlite.",
        ),
        kind => reasons.say("writes", "on any node", &format!("{kind}: {reason}")),
    }
    if !knows_migration {
        reasons.warn(
            "No migration is known. A program that migrates as it starts does so on all nodes at \
             once: give that step with --migrate, or give `--migrate none`.",
        );
    }
    warn_of_sessions(inputs, reasons);
    if inputs.framework.uses("solid_cache") {
        reasons.warn("Solid Cache writes during reads. Give each node a cache of its own instead.");
    }
    Placement {
        is_primary_only,
        write_forwarding: Some(value),
        always_forward,
        sleep: None,
    }
}

fn warn_of_sessions(inputs: &Inputs<'_>, reasons: &mut Reasons) {
    let example = inputs.project.text(".env.example").unwrap_or_default();
    let mut lines = example.lines();
    let of_example = || lines.find_map(|line| line.strip_prefix("SESSION_DRIVER=").map(Into::into));
    let driver: Option<String> =
        (inputs.variable("SESSION_DRIVER").map(|it| it.value)).or_else(of_example);
    match driver.as_deref().map(|it| it.trim_matches([' ', '"', '\''])) {
        Some("database") => reasons.warn(
            "With SESSION_DRIVER=database every page writes, so the primary serves them all. With \
             `cookie`, each region serves its own.",
        ),
        Some("file") => reasons.warn(
            "With SESSION_DRIVER=file each node has its own sessions, and logins fail. Use `cookie`.",
        ),
        _ => {}
    }
}

fn has_processes(inputs: &Inputs<'_>, program: &Program) -> bool {
    let line = program.command.join(" ");
    let is_server = |it| line.contains(it);
    let words = Vec::from_iter(line.split([' ', '=']));
    let flag = (words.windows(2)).find(|it| ["-w", "--workers", "--processes"].contains(&it[0]));
    let count = flag.map(|it| it[1].to_owned());
    let count = count.or(inputs.variable("WEB_CONCURRENCY").map(|it| it.value));
    // Other programs mean threads by that word.
    ["corn", "fastapi", "granian", "puma", "uwsgi"]
        .into_iter()
        .any(is_server)
        && count.and_then(|it| it.parse().ok()) > Some(1_u32)
}

fn why_once(inputs: &Inputs<'_>) -> Option<String> {
    reasons_for_once(inputs).into_iter().next()
}

/// Returns what shows that the program has jobs of its own.
pub(super) fn own_jobs(inputs: &Inputs<'_>) -> Option<String> {
    (reasons_for_once(inputs).into_iter()).find(|why| why.contains(" jobs"))
}

fn reasons_for_once(inputs: &Inputs<'_>) -> Vec<String> {
    let has_adapter = ADAPTERS.split(' ').any(|it| inputs.framework.uses(it));
    let counts = |name: &&str| {
        inputs.framework.uses(name) && !(has_adapter && ["socket.io", "channels"].contains(name))
    };
    let of_row = |(what, names): &(&str, &str)| {
        let name = names.split(' ').find(counts)?;
        Some(format!("{name} {what}"))
    };
    let of_queue = || {
        let name = inputs.variable("SOLID_QUEUE_IN_PUMA")?.name;
        Some(format!("{name} runs jobs inside the program"))
    };
    let of_uwsgi = || {
        let path = inputs.daemons().pop()?.reason;
        Some(format!("{path} starts jobs beside the program"))
    };
    let of_rows = ONCE.iter().filter_map(of_row);
    Vec::from_iter(of_rows.chain(of_queue()).chain(of_uwsgi()))
}
