//! Finds the traps that a litefs.yml shows by itself.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{Finding, checks};
use litefs_config::{ExecCommand, ListenAddr, LogLevel, Resolved, Role};

/// The lease that litefs chooses in one data centre.
const USUAL_LEASE: Duration = Duration::from_millis(540);
const DATABASE_EXTENSIONS: [&str; 4] = ["db", "db3", "sqlite", "sqlite3"];
/// Servers that hold shared documents in the memory of one process.
const IN_MEMORY: [&str; 5] = [
    "y-websocket",
    "hocuspocus",
    "sharedb",
    "automerge",
    "etherpad",
];
/// Programs whose job is to run another one as another user.
const USER_SWITCHES: [&str; 7] = [
    "su", "sudo", "gosu", "su-exec", "runuser", "setpriv", "chpst",
];

/// What the programs of a configuration find on their machine. The default knows nothing.
pub struct Surroundings {
    /// Their environment, as `NAME=VALUE`.
    pub(super) variables: Vec<String>,
    /// Returns the target of a symbolic link, or else the path itself.
    pub(super) target_of: fn(&Path) -> PathBuf,
}

impl Default for Surroundings {
    fn default() -> Surroundings {
        Surroundings {
            variables: Vec::new(),
            target_of: Path::to_path_buf,
        }
    }
}

pub fn check(config: &Resolved, around: &Surroundings) -> Vec<Finding> {
    let found = [
        unreachable_address(config),
        proxy_loop(config),
        database_outside(config, around),
        replica_writes(config),
        migration_on_replicas(config),
        state_in_memory(config),
        other_user(config),
        short_lease(config),
        two_voters(config),
        backup_in_data(config),
    ];
    found
        .into_iter()
        .chain(switches(config))
        .flatten()
        .collect()
}

fn backup_in_data(config: &Resolved) -> Option<Finding> {
    let dir = config.data.backup.as_ref()?.location.directory()?;
    dir.starts_with(&config.data.dir).then(|| {
        let problem = format!("backup.url names {}, which is in data.dir", dir.display());
        checks::BACKUP_IN_DATA.found(problem, "Choose a bucket, or a directory on another disk.")
    })
}

fn is_loopback(host: &str) -> bool {
    let host = host.trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

fn unreachable_address(config: &Resolved) -> Option<Finding> {
    let lease = &config.lease;
    let peers = &lease.election.peers;
    let far_peer = peers.iter().find(|peer| !is_loopback(peer.host()))?;
    let host = lease.advertise_url.host();
    let is_wildcard = host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified());
    let (addr, port) = (&config.http.addr, config.http.addr.port());
    if is_loopback(host) || is_wildcard {
        let problem = format!("lease.advertise-url names {host}, and a peer is at {far_peer}");
        let fix = format!("Write `advertise-url: \"http://${{HOSTNAME}}:{port}\"` under lease.");
        return Some(checks::UNREACHABLE_ADDRESS.found(problem, fix));
    }
    (addr.bind_hosts().iter().all(|(host, _)| is_loopback(host))).then(|| {
        let problem = format!("http.addr is {addr}, and a peer is at {far_peer}");
        checks::UNREACHABLE_ADDRESS.found(problem, format!("Write `http: {{addr: \":{port}\"}}`."))
    })
}

fn proxy_loop(config: &Resolved) -> Option<Finding> {
    let proxy = config.proxy.as_ref()?;
    let target = proxy.target.authority();
    let is_target = |addr: &ListenAddr| {
        let covers = |(host, _): &(String, u16)| host == "::" || is_loopback(host);
        Some(addr.port()) == target.port_u16() && addr.bind_hosts().iter().any(covers)
    };
    let own = [
        ("proxy.addr", &proxy.addr),
        ("http.addr", &config.http.addr),
    ];
    let (key, _) = own.into_iter().find(|(_, addr)| is_target(addr))?;
    is_loopback(target.host()).then(|| {
        checks::PROXY_LOOP.found(
            format!("proxy.target is {target}, the port of {key}"),
            "Let the program listen on a port of its own, and name that port in proxy.target.",
        )
    })
}

/// Returns the words of a command, also those in the script of `sh -c`.
fn words(command: &ExecCommand) -> Vec<String> {
    let line = command.argv.join(" ".as_ref());
    let line = line.to_string_lossy();
    line.split_whitespace().map(str::to_owned).collect()
}

/// Returns the absolute path of a database in a word such as `--db=/x.db` or `file:/x.db?mode=rw`.
///
/// `sqlite:///x.db` is relative for SQLAlchemy ("Database URLs" in its manual), and absolute for
/// other drivers. It counts only in the mount. A running node sees which file the program opens.
fn database_in<'w>(word: &'w str, mount: &Path) -> Option<&'w Path> {
    let word = word.split('?').next()?.trim_end_matches(['\'', '"', ';']);
    let (before, text) = word.split_at(word.find('/')?);
    let scheme = before.rsplit(['=', '\'', '"']).next()?;
    let path = Path::new(text);
    let is_absolute = match text.len() - text.trim_start_matches('/').len() {
        _ if scheme.is_empty() => true,
        2 => false,
        _ if scheme == "file:" => true,
        3 if !path.starts_with(mount) => false,
        _ => scheme.starts_with("sqlite") && scheme.ends_with(':'),
    };
    let is_database = DATABASE_EXTENSIONS.contains(&path.extension()?.to_str()?);
    (is_database && is_absolute).then_some(path)
}

fn database_outside(config: &Resolved, around: &Surroundings) -> Option<Finding> {
    let mut all = words(config.exec.last()?);
    let is_of_database = |variable: &&String| variable.starts_with("DATABASE_");
    all.extend(around.variables.iter().filter(is_of_database).cloned());
    let paths = all
        .iter()
        .filter_map(|word| database_in(word, &config.fuse.dir));
    let paths: Vec<&Path> = paths
        .filter(|path| !path.starts_with("/usr/share"))
        .collect();
    let (mount, path) = (&config.fuse.dir, paths.first()?);
    // A program may have a cache or a GeoIP table beside its replicated database.
    let places = config.fuse.places.iter().map(|place| &place.path);
    let is_inside =
        |path: std::path::PathBuf| places.clone().chain([mount]).any(|it| path.starts_with(it));
    if paths.iter().any(|path| is_inside((around.target_of)(path))) {
        return None;
    }
    let inside = mount.join(path.file_name()?);
    let (path, mount, inside) = (path.display(), mount.display(), inside.display());
    Some(checks::DATABASE_OUTSIDE.found(
        format!("the program opens {path}, and the mount is {mount}"),
        format!("Give it {inside}, or make its path a link to that. `litefs import` brings existing data in."),
    ))
}

/// Returns the programs that also run while this node may be elected, and is a replica.
fn on_replicas(config: &Resolved) -> impl Iterator<Item = &ExecCommand> {
    let has_peers = config.lease.role == Role::Candidate && !config.lease.election.peers.is_empty();
    (config.exec.iter()).filter(move |command| has_peers && !command.if_primary)
}

/// Returns the program that stays, if it also runs on replicas.
fn server_on_replicas(config: &Resolved) -> Option<&ExecCommand> {
    let last = config.exec.last().filter(|command| !command.if_primary);
    on_replicas(config).next().and(last)
}

fn replica_writes(config: &Resolved) -> Option<Finding> {
    let program = server_on_replicas(config)?.argv[0].display();
    (config.proxy.is_none() && !config.write_forwarding.is_on()).then(|| {
        checks::REPLICA_WRITES.found(
            format!("{program} runs on every node, and nothing takes its writes to the primary"),
            "For a web program, add `proxy: {addr: \":8080\", target: \"localhost:PORT\"}`. For \
             others, add `write-forwarding: sqlite`, or `if-primary: true` to the entry.",
        )
    })
}

/// Matches `migrate`, `db:migrate` and `scripts/migrate.py`, and not a database of that name.
fn is_migrate(word: &str) -> bool {
    let script = [".py", ".js", ".mjs", ".ts", ".sh"]
        .iter()
        .find_map(|end| word.strip_suffix(end));
    script.unwrap_or(word).ends_with("migrate")
}

fn migration_on_replicas(config: &Resolved) -> Option<Finding> {
    let is_migration = |command: &&ExecCommand| {
        let words = words(command);
        let migrates =
            |word: &String| !word.starts_with('-') && is_migrate(word) || word == "db:prepare";
        // `litefs run` takes the role, and so does the script of `litefs init`.
        let takes_role =
            |word: &String| word.ends_with("litefs") || word.ends_with("litefs-exec.sh");
        !command.migrate && words.iter().any(migrates) && !words.iter().take(2).any(takes_role)
    };
    let program = on_replicas(config).find(is_migration)?.argv[0].display();
    (!config.lease.election.promote && !config.write_forwarding.is_on()).then(|| {
        checks::MIGRATION_ON_REPLICAS.found(
            format!("{program} migrates the database on every node"),
            "Make the migration an entry of its own with `migrate: true`. With the section \
             `deploy`, it runs once and can be undone (docs/operate/deploys.md).",
        )
    })
}

/// Returns the finding of a running node that takes no part in deploys, if it is meant to.
pub fn without_release(config: &Resolved) -> Option<Finding> {
    config.lease.election.deploy.as_ref()?;
    Some(match config.lease.role.is_elected() {
        true => checks::NO_RELEASE_ID.found(
            "litefs.yml has the section `deploy`, and nothing names this node's release",
            "Name the program's files in deploy.sources, or set `release` to a text that changes \
             with each build (docs/operate/deploys.md).",
        ),
        false => checks::NO_RELEASE_ID.found(
            "litefs.yml has the section `deploy`, and a fixed primary keeps no releases",
            "Let the nodes elect their primary, with `type: raft` under lease.",
        ),
    })
}

fn state_in_memory(config: &Resolved) -> Option<Finding> {
    let line = words(server_on_replicas(config)?).join(" ");
    let server = IN_MEMORY.into_iter().find(|name| line.contains(name))?;
    Some(checks::STATE_IN_MEMORY.found(
        format!("{server} keeps its documents in memory, and runs on every node"),
        "Add `if-primary: true` to its entry in exec. The proxies then send all clients there.",
    ))
}

fn other_user(config: &Resolved) -> Option<Finding> {
    let mut names =
        (config.exec.iter()).filter_map(|c| Path::new(&c.argv[0]).file_name()?.to_str());
    let switch = names.find(|name| USER_SWITCHES.contains(name))?;
    (!config.fuse.allow_other).then(|| {
        checks::OTHER_USER.found(
            format!("{switch} starts the program as another user"),
            "Add `allow-other: true` under fuse.",
        )
    })
}

fn short_lease(config: &Resolved) -> Option<Finding> {
    let ttl = config.lease.election.ttl.filter(|ttl| *ttl < USUAL_LEASE)?;
    Some(checks::SHORT_LEASE.found(
        format!("lease.ttl is {ttl:?}, less than the {USUAL_LEASE:?} of one data centre"),
        "Remove lease.ttl. The lease then follows the round trips and stalls.",
    ))
}

/// The list tells the number of voters only if it names this node: other names may be of several.
fn two_voters(config: &Resolved) -> Option<Finding> {
    let peers = &config.lease.election.peers;
    let is_pair = peers.len() == 2 && peers.contains(&config.lease.advertise_url);
    is_pair.then(|| checks::TWO_VOTERS.found("lease.peers names two nodes", THIRD_VOTER))
}

const THIRD_VOTER: &str = "Add a third node, or run one node alone with a backup.";

/// Finds the keys that give up a protection, or are for debugging.
fn switches(config: &Resolved) -> [Option<Finding>; 4] {
    let logs_requests = config.fuse.debug || config.log.level == LogLevel::Trace;
    let remove = "Remove that line.";
    [
        (config.skip_sync && !config.exec.is_empty())
            .then(|| checks::SKIP_SYNC.found("skip-sync is true", remove)),
        (!config.exit_on_error).then(|| checks::STAYS_UP.found("exit-on-error is false", remove)),
        (config.calls_wait() == Some(false))
            .then(|| checks::HASTY_CALLS.found("calls-wait is false", remove)),
        logs_requests.then(|| {
            let fix = "Remove fuse.debug, and the flags --fuse.debug and --tracing.";
            checks::DEBUG_LOG.found("every step is logged", fix)
        }),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids;
    use litefs_config::{Env, Overrides, parse};

    const LEASE: &str = "type: raft, peers: ['http://a:20202', 'http://b:20202', 'http://c:20202']";
    const PROXY: &str =
        "durability: gated\nproxy: {addr: ':8080', target: 'localhost:3000', db: app.db}";

    fn found(lease: &str, rest: &str, variables: &[String]) -> Vec<Finding> {
        let text = format!("security: {{secret-env: S}}\nlease: {{{lease}}}\n{rest}");
        let env = Env::new([], "a".to_owned());
        let config = parse(&text, &Overrides::default(), &env).unwrap();
        let variables = variables.to_vec();
        check(
            &config,
            &Surroundings {
                variables,
                ..Surroundings::default()
            },
        )
    }

    #[test]
    fn settings_that_only_resemble_a_trap_have_no_finding() {
        let promoting = format!("{LEASE}, promote: true");
        for (lease, rest) in [
            (
                LEASE,
                format!("{PROXY}\nexec: app --db=/litefs/a.db /usr/share/geo.db"),
            ),
            (
                LEASE,
                format!("{PROXY}\nexec: app ./relative.db https://host/seed.db"),
            ),
            (
                LEASE,
                "exec: [{cmd: app migrate, if-primary: true}]".to_owned(),
            ),
            (
                LEASE,
                "exec: [{cmd: y-websocket, if-primary: true}]".to_owned(),
            ),
            (
                LEASE,
                "exec: app migrate\nwrite-forwarding: sqlite".to_owned(),
            ),
            (
                LEASE,
                format!("{PROXY}\nexec: [{{cmd: litefs run --promote -- x migrate}}]"),
            ),
            (
                LEASE,
                format!("{PROXY}\nexec: gosu app app\nfuse: {{allow-other: true}}"),
            ),
            (
                LEASE,
                "durability: async\nproxy: {addr: ':80', target: 'app:80', db: a.db}".to_owned(),
            ),
            (
                &promoting,
                format!("{PROXY}\nexec: [{{cmd: x migrate}}, {{cmd: x}}]"),
            ),
            (
                LEASE,
                format!("{PROXY}\nexec: app --no-migrate /usr/share/geo.db"),
            ),
            ("type: raft", "exec: app migrate".to_owned()),
            (
                "type: raft, peers: ['http://x:1', 'http://y:1']",
                String::new(),
            ),
            (
                "type: static, candidate: false, advertise-url: 'http://b:1'",
                "exec: app".to_owned(),
            ),
        ] {
            assert_eq!(found(lease, &rest, &[]), [], "{lease}\n{rest}");
        }
    }

    #[test]
    fn a_database_outside_the_mount_is_found_in_arguments_and_variables() {
        for (line, variable) in [
            ("app /data/a.db", ""),
            ("sh -c 'app --db=/litefs-old/a.sqlite3'", ""),
            ("app", "DATABASE_URL=file:/data/a.db?connection_limit=1"),
            ("app", "DATABASE_URL=sqlite:////data/a.db"),
        ] {
            let found = found(LEASE, &format!("{PROXY}\nexec: {line}"), &[variable.into()]);
            assert_eq!(ids(&found), ["database-outside-mount"], "{line} {variable}");
        }
        let inside = ["DATABASE_URL=sqlite3:///litefs/a.db".to_owned()];
        let with_cache = format!("{PROXY}\nexec: app /data/cache.db");
        assert_eq!(found(LEASE, &with_cache, &inside), []);
    }

    #[test]
    fn a_url_that_may_be_relative_is_not_called_outside_the_mount() {
        for url in [
            "sqlite:///a.db",
            "sqlite:///data/a.db",
            "sqlite+aiosqlite:///./a.db",
            "sqlite3://a.db",
            "file://./a.db",
        ] {
            let rest = format!("{PROXY}\nexec: app --db={url}");
            assert_eq!(found(LEASE, &rest, &[format!("DATABASE_URL={url}")]), []);
        }
    }
}
