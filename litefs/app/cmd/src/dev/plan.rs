//! Turns the flags of `litefs dev` and the project's litefs.yml into the settings of each node.

use std::path::Path;

use litefs_types::Region;
use serde_json::{Map, Value, json};

use super::found::last_name;
use super::program::{LITEFS, MIGRATED, Program, STARTED};
use super::project::Project;
use super::release::{Release, Start};
use super::{Args, learned};
use crate::local_cluster::BACKUP_HINT;
use litefs_base::DbName;
use litefs_base::paragraph;
use litefs_config::{self as config, ConfigError, Env, Overrides};

/// One digit chooses a node.
const MAX_NODE_COUNT: usize = 9;
/// The keys of `proxy` that belong to a platform, and not to the program.
const PLATFORM_KEYS: [&str; 3] = ["addr", "target", "redirect"];
/// These checks of `litefs doctor` would be about `litefs dev`, and not about the program.
const IGNORED_CHECKS: [&str; 3] = ["no-backup", "no-passthrough", "volatile-data-dir"];
/// These keys of the project's file are passed on as they are.
const PASSED_KEYS: [&str; 5] = [
    "calls-wait",
    "memory",
    "fuse.list-virtual",
    "fuse.replica-wal",
    "skip-sync",
];

/// The settings that all nodes share.
#[derive(Debug)]
pub(super) struct Plan {
    pub(super) regions: Vec<Region>,
    /// So many of the first regions may be elected. The others follow.
    pub(super) candidate_count: usize,
    pub(super) db: DbName,
    pub(super) durability: String,
    origin: Origin,
    pub(super) program: Program,
    proxy: Option<Map<String, Value>>,
    write_forwarding: Option<String>,
    /// The section `deploy`, if the nodes can have a release.
    deploy: Option<Map<String, Value>>,
    /// The line of `--setup`.
    pub(super) setup: Option<String>,
    /// The section `files`.
    pub(super) files: Value,
    /// Each candidate takes the role at its start.
    promotes: bool,
    /// `lease.layout`.
    layout: String,
    /// The proxies listen on all addresses.
    is_public: bool,
    ignored: Vec<Value>,
    /// Further keys, by their dotted paths.
    more: Vec<(String, Value)>,
    file: Option<String>,
    /// The project's file names a backup, and no flag names another.
    skips_backup: bool,
    unset: Vec<String>,
}

/// Where the durability comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// The flag, or the project's file.
    User,
    /// It is the default.
    Dev,
}

/// The ports of one region. All are on loopback, but for the proxy's with `--public`.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Ports {
    pub(super) api: u16,
    /// The other nodes reach the API through this one.
    pub(super) relay: u16,
    pub(super) proxy: u16,
    pub(super) program: u16,
}

/// Where one node is.
#[derive(Debug, Clone, Copy)]
pub(super) struct Site<'a> {
    /// Its place in [`Plan::regions`].
    pub(super) index: usize,
    pub(super) ports: Ports,
    pub(super) mount: &'a Path,
    /// The directory of all nodes' files, and this node's in it.
    pub(super) nodes: &'a Path,
    pub(super) home: &'a Path,
    /// The user's directory, and the one in which this node's programs run.
    pub(super) project: &'a Path,
    pub(super) work: &'a Path,
}

impl Plan {
    /// Of the project's litefs.yml, only the keys for the program count.
    pub(super) fn new(args: &Args, project: &Project) -> Result<Plan, ConfigError> {
        let regions = [&args.regions[..], &args.followers].concat();
        if regions.len() > MAX_NODE_COUNT {
            let remedy = "name up to nine, together with those of --followers";
            return Err(ConfigError::setting(
                "--regions",
                "the list is too long",
                remedy,
            ));
        }
        let (program, file) = (Program::new(args, project)?, &project.settings);
        let mut proxy = file["proxy"].as_object().cloned().unwrap_or_default();
        let has_proxy = !args.command.is_empty() || program.exists() && !proxy.is_empty();
        proxy.retain(|key, _| !PLATFORM_KEYS.contains(&key.as_str()));
        if project.file.is_none() && program.is_primary_only() {
            proxy.entry("cache").or_insert(true.into());
        }
        let names = &file["proxy"]["db"];
        let planned = project.databases.first().map(String::as_str);
        let named = (names.as_str().or(names[0].as_str()).or(planned))
            .filter(|db| !db.contains(['*', '?']));
        let linked = linked_database(args, project, &program);
        let db = args
            .db
            .clone()
            .or_else(|| named.or(linked.as_deref())?.parse().ok());
        let named = (args.durability.as_deref()).or(file["durability"].as_str());
        let (durability, origin) = match named {
            Some(named) => (named, Origin::User),
            // Without a program there is no proxy.
            None if !has_proxy => ("quorum", Origin::Dev),
            None => ("gated", Origin::Dev),
        };
        let forwarding = (args.write_forwarding.as_deref())
            .or(file["write-forwarding"].as_str())
            .or(
                (project.file.is_none() || args.is_primary_only() == Some(false))
                    .then(|| usual_forwarding(project)),
            )
            .filter(|kind| *kind != "none")
            .or((has_proxy && !program.is_primary_only()).then_some("sqlite"));
        let passed = PASSED_KEYS.into_iter().filter_map(|key| {
            let value = key.split('.').fold(file, |value, name| &value[name]);
            (!value.is_null()).then(|| Ok((key.to_owned(), value.clone())))
        });
        let more = passed.chain(args.set.iter().map(|pair| setting(pair)));
        let ignored = &file["doctor"]["ignore"];
        let plan = Plan {
            regions,
            candidate_count: args.regions.len(),
            db: db.unwrap_or_else(|| "app.db".parse().expect("the name is valid")),
            durability: durability.to_owned(),
            origin,
            proxy: has_proxy.then_some(proxy),
            write_forwarding: forwarding.map(str::to_owned),
            deploy: match file["deploy"].as_object() {
                _ if !has_proxy => None,
                Some(section) => Some(section.clone()),
                None => (!program.is_from_file || program.migrates()).then(Map::new),
            },
            setup: args.setup().cloned(),
            files: files(project, &program),
            promotes: program.is_from_file && is_true(&file["lease"]["promote"]),
            layout: file["lease"]["layout"]
                .as_str()
                .unwrap_or("near")
                .to_owned(),
            is_public: args.public,
            ignored: match ignored {
                Value::String(_) => vec![ignored.clone()],
                _ => ignored.as_array().cloned().unwrap_or_default(),
            },
            more: more.collect::<Result<_, _>>()?,
            file: project.file.as_ref().map(|it| it.display().to_string()),
            skips_backup: !file["backup"].is_null()
                && !(args.set.iter()).any(|pair| pair.trim_start().starts_with("backup")),
            unset: match program.is_from_file {
                true => project.unset.clone(),
                false => Vec::new(),
            },
            program,
        };
        plan.check().map(|()| plan)
    }

    /// Says what the cluster runs, and with which settings.
    pub(super) fn summary(&self) -> String {
        let names = Vec::from_iter((0..self.regions.len()).map(|index| self.name(index)));
        let from = self.file.as_ref().map(|file| format!(", from {file}"));
        let mut lines = self.program.summary();
        let note = self.durability_note().map(|note| format!(". {note}"));
        let durability = format!("{}{}", self.durability, note.unwrap_or_default());
        lines.push(("durability", durability));
        lines.push(match &self.write_forwarding {
            Some(value) if self.forwards_writes() => {
                ("write-forwarding", format!("{value}. Any node may write."))
            }
            _ => (
                "write-forwarding",
                "off. Only the primary may write.".into(),
            ),
        });
        if let Some(paths) = self.files["paths"].as_array() {
            let paths = Vec::from_iter(paths.iter().filter_map(Value::as_str)).join(", ");
            lines.extend((paths != "**").then_some(("replicates files", paths)));
        }
        if self.skips_backup {
            lines.push(("backup", format!("none. {BACKUP_HINT}.")));
        }
        let rules = self.proxy.iter().flatten().filter(|(key, _)| *key != "db");
        let rules = rules.map(|(key, value)| format!("proxy.{key}: {value}"));
        let more = (self.more.iter()).map(|(key, value)| format!("{key}: {value}"));
        lines.extend(rules.chain(more).map(|text| ("with", text)));
        if !self.unset.is_empty() {
            let names = self.unset.join(", ");
            let text = format!("exec uses variables that are not set here: {names}. Export them.");
            lines.push(("WARNING", text));
        }
        let env = Env::from_process();
        let lines = (lines.iter())
            .map(|(label, text)| paragraph(&format!("  {label:<18}"), &env.hide(text)));
        let (names, from) = (names.join(", "), from.unwrap_or_default());
        format!("Starting {names}{from}:\n{}", String::from_iter(lines))
    }

    /// Refuses now what every node would refuse.
    fn check(&self) -> Result<(), ConfigError> {
        let site = Site {
            index: 0,
            ports: Ports {
                api: 1,
                relay: 2,
                proxy: 3,
                program: 4,
            },
            mount: Path::new("/mount"),
            nodes: Path::new("/dev/.nodes"),
            home: Path::new("/dev/.nodes/fra"),
            project: Path::new("/project"),
            work: Path::new("/work"),
        };
        let overrides = Overrides {
            no_expand_env: true,
            ..Overrides::default()
        };
        let env = Env::new([], String::new());
        let parsed = config::parse(
            &self.config(site, &[], None, Start::Usual),
            &overrides,
            &env,
        );
        parsed.map(drop).map_err(ConfigError::without_secrets)
    }

    /// Returns the name of a node: `fra`, or `fra-2` for the second one in that region.
    pub(super) fn name(&self, index: usize) -> String {
        let region = self.regions[index];
        match self.regions[..=index]
            .iter()
            .filter(|it| **it == region)
            .count()
        {
            1 => region.to_string(),
            no => format!("{region}-{no}"),
        }
    }

    /// Says what a durability costs that the user has not named.
    fn durability_note(&self) -> Option<&'static str> {
        Some(match (self.origin, self.has_proxy()) {
            (Origin::User, _) => return None,
            (Origin::Dev, true) => {
                "A response waits one round trip to a majority, so a failover loses nothing that a \
                 client saw."
            }
            (Origin::Dev, false) => {
                "Each commit waits one round trip to a majority. A program behind `--` gets gated."
            }
        })
    }

    pub(super) fn has_program(&self) -> bool {
        self.program.exists()
    }

    pub(super) fn has_proxy(&self) -> bool {
        self.proxy.is_some()
    }

    pub(super) fn deploys(&self) -> bool {
        self.deploy.is_some()
    }

    pub(super) fn forwards_writes(&self) -> bool {
        (self.write_forwarding.iter()).any(|value| !value.trim().eq_ignore_ascii_case("off"))
    }

    /// Returns the variables of a region's program, each with its placeholder.
    pub(super) fn variables(&self, site: Site<'_>) -> [(&'static str, &'static str, String); 5] {
        let db = site.mount.join(self.db.as_str());
        [
            ("PORT", "{port}", site.ports.program.to_string()),
            ("DATABASE_PATH", "{db}", db.display().to_string()),
            ("LITEFS_DIR", "{dir}", site.mount.display().to_string()),
            (
                "LITEFS_REGION",
                "{region}",
                self.regions[site.index].to_string(),
            ),
            (
                "LITEFS_URL",
                "{url}",
                format!("http://127.0.0.1:{}", site.ports.api),
            ),
        ]
    }

    /// Replaces the placeholders in a word or a line.
    pub(super) fn fill(&self, site: Site<'_>, text: &str, quote: fn(&str) -> String) -> String {
        let variables = self.variables(site).into_iter();
        variables.fold(text.to_owned(), |text, (_, name, value)| {
            text.replace(name, &quote(&value))
        })
    }

    /// Returns the command of `--setup`.
    pub(super) fn setup_line(&self, site: Site<'_>) -> Option<String> {
        let words = [
            "sh".into(),
            "-c".into(),
            self.fill(site, self.setup.as_ref()?, quote),
        ];
        Some(line(self.program.prefix(site).into_iter().chain(words)))
    }

    fn exec(&self, site: Site<'_>, has_release: bool, start: Start<'_>) -> Vec<Value> {
        // A node ends with its last program.
        let idle = json!({"cmd": "sleep 2147483647"});
        if matches!(start, Start::Empty) {
            return vec![idle];
        }
        let in_nodes = |name| quote(&site.nodes.join(name).to_string_lossy());
        let shell = |script: &str| line(["sh", "-c", script]);
        let is_migration = |entry: &Value| is_true(&entry["migrate"]);
        let mut exec = self
            .program
            .exec(site, |word| self.fill(site, word, str::to_owned));
        let (Start::Deploys(script) | Start::SetsUp(script)) = start else {
            exec.splice(
                ..0,
                self.setup_line(site)
                    .map(|cmd| json!({"cmd": cmd, "migrate": true})),
            );
            exec.retain(|entry| has_release || !is_migration(entry));
            if matches!(start, Start::Waits) && self.has_program() {
                let script = format!("until [ -e {} ]; do sleep 0.1; done", in_nodes(STARTED));
                exec.insert(0, json!({"cmd": shell(&script)}));
            }
            return exec;
        };
        if let Some(last) = exec.iter().rposition(is_migration) {
            let (cmd, if_primary) = (
                format!("touch {}", in_nodes(MIGRATED)),
                is_true(&exec[last]["if-primary"]),
            );
            exec.insert(last + 1, json!({"cmd": cmd, "if-primary": if_primary}));
        }
        exec.insert(0, json!({"cmd": shell(script), "migrate": true}));
        exec.extend((!self.has_program()).then_some(idle));
        for entry in exec
            .iter_mut()
            .filter(|it| is_migration(it) && matches!(start, Start::SetsUp(_)))
        {
            entry["migrate"] = false.into();
            // A node with a release ignores `lease.promote`.
            if has_release && !is_true(&entry["if-primary"]) {
                let (litefs, port, cmd) = (
                    in_nodes(LITEFS),
                    site.ports.api,
                    entry["cmd"].as_str().unwrap_or_default(),
                );
                entry["cmd"] =
                    format!("{litefs} run --url=http://127.0.0.1:{port} --promote -- {cmd}").into();
            }
        }
        exec
    }

    /// Returns a node's litefs.yml.
    pub(super) fn config(
        &self,
        site: Site<'_>,
        peers: &[Ports],
        release: Option<&Release>,
        start: Start<'_>,
    ) -> String {
        let url = |ports: &Ports| format!("http://127.0.0.1:{}", ports.relay);
        let deploy = self
            .deploy
            .clone()
            .zip(release)
            .map(|(mut section, release)| {
                let check = if release.has_page { "/" } else { "connect" };
                section.entry("check").or_insert(check.into());
                // Nobody wants to wait for production's jobs here.
                section.insert("stop-timeout".into(), "35s".into());
                section
            });
        let mut proxy = self.proxy.clone().unwrap_or_default();
        let host = if self.is_public { "" } else { "127.0.0.1" };
        proxy.insert("addr".into(), format!("{host}:{}", site.ports.proxy).into());
        proxy.insert(
            "target".into(),
            format!("localhost:{}", site.ports.program).into(),
        );
        proxy.insert("served-by".into(), true.into());
        let own_choice = (self.origin == Origin::Dev).then_some("far-quorum");
        let of_sleep = (!self.has_program()).then_some("writes-fail-on-replicas");
        let ignored = IGNORED_CHECKS.into_iter().chain(own_choice).chain(of_sleep);
        let mut ignored = Vec::from_iter(ignored.map(Value::from));
        ignored.extend(self.ignored.iter().cloned());
        // The node sees the user's directory at a covered path.
        let covered = self
            .program
            .covered
            .iter()
            .map(|it| it.0.display().to_string());
        let local = covered.chain(self.program.state.local.clone());
        ignored.extend(local.map(|path| Value::from(format!("state:{path}"))));
        let is_candidate = site.index < self.candidate_count;
        let mut config = json!({
            "data": {"dir": site.home.join("data").to_string_lossy()},
            "fuse": {"dir": site.mount.to_string_lossy()},
            "http": {"addr": format!("127.0.0.1:{}", site.ports.api)},
            "security": {"secret-file": site.nodes.join("secret").to_string_lossy()},
            "lease": {
                "type": "raft",
                "hostname": self.name(site.index),
                "region": self.regions[site.index].to_string(),
                "layout": self.layout,
                "home": self.regions[0].to_string(),
                "advertise-url": url(&site.ports),
                "peers": Vec::from_iter(peers.iter().map(url)),
                "candidate": is_candidate,
                "promote": matches!(start, Start::SetsUp(_)) || self.promotes && is_candidate,
            },
            "durability": self.durability,
            "write-forwarding": self.write_forwarding,
            "proxy": self.has_proxy().then_some(proxy),
            "files": self.files,
            "exec": self.exec(site, release.is_some(), start),
            "release": release.map(|it| &it.id),
            "deploy": deploy,
            "log": {"timestamp": true},
            "doctor": {"ignore": ignored},
        });
        for (key, value) in &self.more {
            let place = key.split('.').fold(&mut config, |section, name| {
                if !section.is_object() {
                    *section = json!({});
                }
                &mut section[name]
            });
            match (place.as_array_mut(), value.as_array()) {
                (Some(list), Some(more)) => list.extend(more.iter().cloned()),
                _ => *place = value.clone(),
            }
        }
        yaml_serde::to_string(&config).expect("JSON is YAML")
    }
}

/// Returns the kind that `litefs init` would choose.
fn usual_forwarding(project: &Project) -> &str {
    Some(project.draft.write_forwarding.as_str())
        .filter(|it| !it.is_empty())
        .unwrap_or("sqlite")
}

/// Returns the database that `--import` and `DATABASE_PATH` mean, if it has a link. A program that
/// opens `DATABASE_PATH` must not find its second database there.
fn linked_database(args: &Args, project: &Project, program: &Program) -> Option<String> {
    const NAME: &str = "DATABASE_PATH";
    if let Some(value) = (program.state.variables.get(NAME)).or(project.found.variables.get(NAME)) {
        let mut own = project.found.databases.iter();
        return program.name_of(own.find(|it| last_name(it) == last_name(value))?.as_ref());
    }
    let is_meant =
        args.import.is_some() || !args.link.is_empty() || !project.draft.links.is_empty();
    let is_named = args.command.iter().any(|it| it.contains("{db}"));
    let mut links = program.links.iter().filter(|_| is_meant && !is_named);
    Some(
        links
            .find(|it| !program.unproven.contains(&it.0))?
            .1
            .clone(),
    )
}

/// Returns the project's `files`, with the paths of this run's flags.
fn files(project: &Project, program: &Program) -> Value {
    let list = |key: &str| match &project.settings["files"][key] {
        Value::String(one) => Some(vec![one.clone()]),
        all => serde_json::from_value::<Vec<String>>(all.clone()).ok(),
    };
    let (mut paths, mut except) = (list("paths"), list("except").unwrap_or_default());
    for (path, name) in &program.dirs {
        let is_file = program.files.contains(path);
        let pattern = format!("{name}{}", if is_file { "" } else { "/**" });
        paths.iter_mut().for_each(|all| learned::add(all, &pattern));
        let below = program
            .state
            .local
            .iter()
            .filter_map(|it| Path::new(it).strip_prefix(path).ok());
        for rest in below.filter(|it| *it != Path::new("")) {
            learned::add(&mut except, &format!("{name}/{}", rest.display()));
        }
    }
    let is_whole = project.file.is_none() || !program.dirs.is_empty();
    let paths = paths.or(is_whole.then(|| vec!["**".to_owned()]));
    json!({"paths": paths, "except": except})
}

/// Reads the value of `--set`.
fn setting(pair: &str) -> Result<(String, Value), ConfigError> {
    let refuse = |problem, remedy| ConfigError::setting("--set", problem, remedy);
    let read = (pair.split_once('='))
        .and_then(|(key, value)| Some((key.trim(), yaml_serde::from_str(value).ok()?)));
    match read {
        None => Err(refuse(
            "it is not understood",
            "write KEY=VALUE, with a value in YAML",
        )),
        Some(("durability" | "write-forwarding", _)) => {
            Err(refuse("this key has a flag of its own", "use that flag"))
        }
        Some((key, value)) => Ok((key.to_owned(), value)),
    }
}

/// Reads a switch as the nodes do.
pub(super) fn is_true(value: &Value) -> bool {
    let word = value.as_str().map(str::to_ascii_lowercase);
    value == true || matches!(word.as_deref(), Some("true" | "yes" | "on" | "y"))
}

/// Quotes a word for a shell. Arguments of a process contain no NUL.
pub(super) fn quote(word: &str) -> String {
    shlex::try_quote(word).map(String::from).unwrap_or_default()
}

pub(super) fn line(words: impl IntoIterator<Item = impl AsRef<str>>) -> String {
    Vec::from_iter(words.into_iter().map(|word| quote(word.as_ref()))).join(" ")
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    fn args(words: &[&str]) -> Args {
        #[derive(clap::Parser)]
        struct Cli {
            #[command(flatten)]
            args: Args,
        }
        Cli::parse_from([&["dev"], words].concat()).args
    }

    fn plan(words: &[&str], project: Option<&str>) -> Result<Plan, ConfigError> {
        let parse = |text| {
            let variables = [
                ("A_URL", "file:/litefs/a.db"),
                ("A_HOME", "/opt/a"),
                ("A_MODE", "b"),
            ];
            let draft = litefs_init::Draft {
                work_dir: "/app".to_owned(),
                variables: variables
                    .map(|it| (it.0.to_owned(), it.1.to_owned()))
                    .into(),
                ..Default::default()
            };
            Project::parse(Path::new("litefs.yml"), text, draft, Vec::new())
        };
        let project = project.map(parse).transpose()?.unwrap_or_default();
        Plan::new(&args(words), &project)
    }

    fn site() -> Site<'static> {
        Site {
            index: 1,
            ports: Ports {
                api: 11,
                relay: 12,
                proxy: 13,
                program: 14,
            },
            mount: Path::new("/my dir/$HOME"),
            nodes: Path::new("/d/.nodes"),
            home: Path::new("/d/.nodes/iad"),
            project: Path::new("/project"),
            work: Path::new("/work"),
        }
    }

    fn resolved(plan: &Plan) -> config::Resolved {
        let site = site();
        let overrides = Overrides {
            no_expand_env: true,
            ..Overrides::default()
        };
        let text = plan.config(
            site,
            &[site.ports],
            plan.deploys().then(|| Release::new(false)).as_ref(),
            Start::Usual,
        );
        config::parse(&text, &overrides, &Env::new([], "box".into())).unwrap()
    }

    #[test]
    fn places_lead_into_the_mount_by_a_link_or_in_the_commands() {
        let file = "places: [/opt/a, /app/storage]\nexec: app /opt/a/x.db /opt/ab /app/b";
        let plan = plan(&[], Some(file)).unwrap();
        assert_eq!(
            plan.program.dirs,
            [("storage".into(), "app/storage".into())]
        );
        let words = ["app", "/my dir/$HOME/opt/a/x.db", "/opt/ab", "/work/b"];
        assert_eq!(resolved(&plan).exec[0].argv, words);
        let variable = ("A_HOME".to_owned(), "/my dir/$HOME/opt/a".to_owned());
        assert!(plan.program.variables(site()).contains(&variable));
    }

    #[test]
    fn vites_server_for_development_runs_once_unless_the_user_says_otherwise() {
        for (line, is_once) in [
            ("-- npm run dev", true),
            ("-- node build", false),
            ("--runs-on all -- npm run dev", false),
        ] {
            let mut project = Project::default();
            project.found.has_vite = true;
            let plan = Plan::new(&args(&Vec::from_iter(line.split(' '))), &project);
            assert_eq!(plan.unwrap().program.is_primary_only(), is_once, "{line}");
        }
    }

    #[test]
    fn words_of_the_command_reach_the_program_as_they_are() {
        let words = [
            "--",
            "app",
            "it's: #1",
            "",
            "--db={db}",
            "{region}:{port}",
            "{other}",
        ];
        let config = resolved(&plan(&words, None).unwrap());
        assert_eq!(
            config.exec[0].argv,
            [
                "app",
                "it's: #1",
                "",
                "--db=/my dir/$HOME/app.db",
                "iad:14",
                "{other}"
            ]
        );
    }

    #[test]
    fn a_program_behind_the_proxy_is_gated_unless_the_user_or_a_file_says_otherwise() {
        for (words, project, level, note) in [
            (&["--", "app"][..], None, "gated", "round trip"),
            (&[], None, "quorum", "round trip"),
            (&["--", "app"], Some("exec: app"), "gated", "round trip"),
            (&["--", "app"], Some("durability: async"), "async", ""),
            (&["--durability", "quorum"], None, "quorum", ""),
        ] {
            let plan = plan(words, project).unwrap();
            let said = plan.durability_note().unwrap_or_default();
            assert_eq!(plan.durability, level);
            assert!(said.contains(note) && said.is_empty() == note.is_empty());
        }
    }

    #[test]
    fn the_doctor_has_no_finding_about_a_durability_that_the_user_has_not_chosen() {
        for (words, is_ignored) in [(&[][..], true), (&["--durability", "quorum"], false)] {
            let ignored = resolved(&plan(words, None).unwrap()).log.ignored_checks;
            assert_eq!(ignored.contains(&"far-quorum".to_owned()), is_ignored);
        }
    }

    #[test]
    fn a_projects_file_gives_its_rules_and_not_its_addresses() {
        let project = "lease: {type: raft, advertise-url: 'http://.vm..internal:20202'}\n\
            exec: [{cmd: node x.js, if-primary: Yes}]\n\
            proxy: {addr: ':80', target: ':3000', db: [x.db, y.db], redirect: fly-replay, \
            always-forward: [/live/*]}";
        let plan = plan(&["--", "app"], Some(project)).unwrap();
        let config = resolved(&plan);
        let proxy = config.proxy.unwrap();
        assert_eq!(
            (plan.db.as_str(), plan.durability.as_str()),
            ("x.db", "gated")
        );
        assert_eq!(
            (proxy.addr.port(), proxy.redirect),
            (13, config::Redirect::Forward)
        );
        assert!(proxy.is_primary_only && proxy.routing.always_forward.len() == 1);
    }

    #[test]
    fn the_programs_of_a_file_get_the_regions_paths_and_port_and_keep_their_keys() {
        let project = "proxy: {addr: ':80', target: 'localhost:8000', db: a.db}\nexec:\n\
            - {cmd: sh /etc/litefs-exec.sh /app/migrate, if-candidate: true, migrate: true}\n\
            - {cmd: litefs run --promote -- seed}\n\
            - {cmd: 'web -b :8000 /litefs/a.db'}";
        let fixed = plan(&[], Some(&project.replace(" -b :8000", ""))).unwrap();
        let plan = plan(&[], Some(project)).unwrap();
        let exec = resolved(&plan).exec;
        let lines = exec.iter().map(|it| it.argv.join(" ".as_ref()));
        assert_eq!(
            Vec::from_iter(lines),
            [
                "/work/migrate",
                "/d/.nodes/litefs run --url=http://127.0.0.1:11 --promote -- seed",
                "web -b :14 /my dir/$HOME/a.db"
            ]
        );
        assert!(exec[0].if_candidate && exec[0].migrate);
        assert_eq!(
            [&fixed, &plan].map(|it| it.program.fixed_port()),
            [Some(8000), None]
        );
        let variables = [("A_MODE", "b"), ("A_URL", "file:/my dir/$HOME/a.db")];
        let variables = variables.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(plan.program.variables(site()), variables);
    }

    #[test]
    fn writes_are_forwarded_unless_a_flag_or_a_file_says_otherwise() {
        for (words, project, forwards) in [
            (&["--", "app"][..], None, true),
            (&["--write-forwarding", "none"], None, false),
            (&["--write-forwarding", "off", "--", "app"], None, false),
            (&["--", "app"], Some("exec: app"), true),
            (&[], Some("exec: app"), false),
            (&[], Some("write-forwarding: sqlite"), true),
            (&["--write-forwarding", "sqlite"], Some("exec: app"), true),
        ] {
            let plan = plan(words, project).unwrap();
            assert_eq!(
                resolved(&plan).write_forwarding.is_on(),
                forwards,
                "{words:?}"
            );
            assert_eq!(plan.summary().contains("Any node may write"), forwards);
        }
    }

    #[test]
    fn a_program_on_the_primary_only_gets_the_cache() {
        let config = resolved(&plan(&["--if-primary", "--", "app"], None).unwrap());
        assert!(config.proxy.unwrap().routing.has_cache);
    }

    #[test]
    fn only_the_proxy_leaves_loopback_and_only_on_request() {
        for (words, proxy) in [
            (&["--", "a"][..], "127.0.0.1:13"),
            (&["--public", "--", "a"], ":13"),
        ] {
            let config = resolved(&plan(words, None).unwrap());
            assert_eq!(config.proxy.unwrap().addr, proxy.parse().unwrap());
            assert_eq!(config.http.addr, "127.0.0.1:11".parse().unwrap());
        }
    }

    #[test]
    fn a_key_of_the_command_line_needs_no_file_and_adds_to_a_list_of_one() {
        let words = ["--set", "proxy.always-forward=[\"/a/*\"]", "--", "app"];
        for (project, count) in [(None, 1), (Some("proxy: {always-forward: [/b]}"), 2)] {
            let proxy = resolved(&plan(&words, project).unwrap()).proxy.unwrap();
            assert_eq!(proxy.routing.always_forward.len(), count);
        }
    }

    #[test]
    fn files_are_replicated_as_the_project_says_and_where_a_flag_names_them() {
        let linked =
            "files: {paths: [s/**]}\nexec: [{cmd: litefs link /app/store /litefs/s}, {cmd: a}]";
        for (words, project, paths) in [
            (&["--files", "up/", "--", "a"][..], None, json!(["**"])),
            (&[], Some("exec: a"), Value::Null),
            (&["--files", "./up"], Some(linked), json!(["s/**", "up/**"])),
            (&["--files", "store/a"], Some(linked), json!(["s/**"])),
        ] {
            let plan = plan(words, project).unwrap();
            assert_eq!(plan.files["paths"], paths, "{words:?}");
            assert_eq!(resolved(&plan).exec.len(), 1);
        }
        let program = plan(&["--link", "store/a.db"], Some(linked))
            .unwrap()
            .program;
        assert_eq!(program.outer_links(), [("store".into(), "s".to_owned())]);
        let inner = Vec::from_iter(program.inner_links());
        assert_eq!(inner, [("s/a.db".into(), "../a.db".to_owned())]);
    }

    #[test]
    fn the_backup_of_production_is_left_alone_and_the_summary_says_so() {
        let file = Some("backup: {url: 's3://bucket/app'}");
        let without = plan(&[], file).unwrap();
        assert!(
            !without
                .config(site(), &[], None, Start::Usual)
                .contains("s3:")
        );
        assert!(without.summary().contains("`--set backup.url="));
        let with = plan(&["--set", "backup.url=file:///b"], file).unwrap();
        assert!(!with.config(site(), &[], None, Start::Usual).contains("s3:"));
        assert!(!with.summary().contains("never uses"));
    }

    #[test]
    fn a_region_may_have_several_nodes() {
        let plan = plan(&["--regions", "fra,FRA,sin", "--followers", "fra"], None).unwrap();
        let names = [0, 1, 2, 3].map(|index| plan.name(index));
        assert_eq!(names, ["fra", "fra-2", "sin", "fra-3"]);
    }

    #[test]
    fn a_follower_is_no_candidate() {
        for (flag, want) in [("--regions", true), ("--followers", false)] {
            let plan = plan(&["--regions", "fra", flag, "sin"], None).unwrap();
            assert_eq!(resolved(&plan).is_candidate(), want);
        }
    }

    #[test]
    fn mistakes_are_refused_before_a_node_starts() {
        for (words, project, cause) in [
            (
                &["--followers", "ams,arn,bom,cdg,dfw,gru,jnb"][..],
                None,
                "nine",
            ),
            (&["--durability", "sometimes"], None, "durability"),
            (&["--write-forwarding", "some"], None, "write-forwarding"),
            (&["--set", "fuse.thread=2"], None, "fuse.threads"),
            (&["--link", "../a.db"], None, "--link"),
            (&["--files", "/var"], None, "--files"),
            (&["--files", "."], None, "--files"),
            (
                &["--", "app"],
                Some("proxy: {alway-forward: []}"),
                "always-forward",
            ),
        ] {
            let error = plan(words, project).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
