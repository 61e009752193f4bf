//! Turns the flags of `litefs dev` and the project's litefs.yml into the settings of each node.

use std::path::Path;

use serde_json::{Map, Value, json};
use wan::Region;

use super::Args;
use litefs_base::DbName;
use litefs_config::{self as config, ConfigError, Env, Overrides};

/// One digit chooses a node.
const MAX_NODE_COUNT: usize = 9;
/// The keys of `proxy` that belong to a platform, and not to the program.
const PLATFORM_KEYS: [&str; 3] = ["addr", "target", "redirect"];
/// These checks of `litefs doctor` would be about `litefs dev`, and not about the program.
const IGNORED_CHECKS: [&str; 4] = [
    "no-backup",
    "no-passthrough",
    "volatile-data-dir",
    "writes-fail-on-replicas",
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
    command: Vec<String>,
    is_primary_only: bool,
    proxy: Map<String, Value>,
    write_forwarding: Value,
}

/// Where the durability comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// The flag, or the project's file.
    User,
    /// The project's file lacks the key, so its deployment has `async`.
    MissingKey,
    /// `litefs dev` has chosen it.
    Dev,
}

/// The ports of one region, all on loopback.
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
    pub(super) data: &'a Path,
    pub(super) secret: &'a Path,
}

impl Plan {
    /// `project` is the text of the project's litefs.yml. Only its keys for the program count.
    pub(super) fn new(args: &Args, project: Option<&str>) -> Result<Plan, ConfigError> {
        let regions = [&args.regions[..], &args.followers].concat();
        if regions.len() > MAX_NODE_COUNT {
            let remedy = "name up to nine, together with those of --followers";
            return Err(ConfigError::setting(
                "--regions",
                "the list is too long",
                remedy,
            ));
        }
        let project = project
            .map(config::document)
            .transpose()?
            .unwrap_or_default();
        let mut proxy = project["proxy"].as_object().cloned().unwrap_or_default();
        proxy.retain(|key, _| !PLATFORM_KEYS.contains(&key.as_str()));
        let names = &project["proxy"]["db"];
        let named = names
            .as_str()
            .or(names[0].as_str())
            .filter(|db| !db.contains(['*', '?']));
        let db = args.db.clone().or_else(|| named?.parse().ok());
        // Clients see their own writes in every database, whatever the program calls it.
        proxy.insert("db".to_owned(), json!(["**"]));
        let last = project["exec"]
            .as_array()
            .and_then(|entries| entries.last());
        let named = (args.durability.as_deref()).or(project["durability"].as_str());
        let (durability, origin) = match named {
            Some(named) => (named, Origin::User),
            None if !project.is_null() => ("async", Origin::MissingKey),
            // Without a program there is no proxy.
            None if args.command.is_empty() => ("quorum", Origin::Dev),
            None => ("gated", Origin::Dev),
        };
        let plan = Plan {
            regions,
            candidate_count: args.regions.len(),
            db: db.unwrap_or_else(|| "app.db".parse().expect("the name is valid")),
            durability: durability.to_owned(),
            origin,
            command: args.command.clone(),
            is_primary_only: args.if_primary || last.is_some_and(|e| is_true(&e["if-primary"])),
            proxy,
            write_forwarding: project["write-forwarding"].clone(),
        };
        plan.check().map(|()| plan)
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
            data: Path::new("/data"),
            secret: Path::new("/secret"),
        };
        let overrides = Overrides {
            no_expand_env: true,
            ..Overrides::default()
        };
        let env = Env::new([], String::new());
        config::parse(&self.config(site, &[], None), &overrides, &env).map(drop)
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
    pub(super) fn durability_note(&self) -> Option<&'static str> {
        Some(match (self.origin, self.has_program()) {
            (Origin::User, _) | (Origin::MissingKey, false) => return None,
            (Origin::MissingKey, true) => {
                "A failover can lose commits that clients have seen. Add `durability: gated` to \
                 litefs.yml: a response then waits one round trip to a majority."
            }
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
        !self.command.is_empty()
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

    /// Returns a node's litefs.yml. With `setup`, the node takes the role and runs that script first.
    pub(super) fn config(&self, site: Site<'_>, peers: &[Ports], setup: Option<&str>) -> String {
        let url = |ports: &Ports| format!("http://127.0.0.1:{}", ports.relay);
        let mut exec =
            Vec::from_iter(setup.map(|script| json!({"cmd": line(["sh", "-c", script])})));
        let words = self
            .command
            .iter()
            .map(|word| self.fill(site, word, str::to_owned));
        match self.has_program() {
            true => exec.push(json!({"cmd": line(words), "if-primary": self.is_primary_only})),
            // A node ends with its last program.
            false => exec.extend(setup.map(|_| json!({"cmd": "sleep 2147483647"}))),
        }
        let mut proxy = self.proxy.clone();
        proxy.insert(
            "addr".into(),
            format!("127.0.0.1:{}", site.ports.proxy).into(),
        );
        proxy.insert(
            "target".into(),
            format!("localhost:{}", site.ports.program).into(),
        );
        proxy.insert("served-by".into(), true.into());
        let own_choice = (self.origin == Origin::Dev).then_some("far-quorum");
        let ignored = Vec::from_iter(IGNORED_CHECKS.into_iter().chain(own_choice));
        let config = json!({
            "data": {"dir": site.data.to_string_lossy()},
            "fuse": {"dir": site.mount.to_string_lossy()},
            "http": {"addr": format!("127.0.0.1:{}", site.ports.api)},
            "security": {"secret-file": site.secret.to_string_lossy()},
            "lease": {
                "type": "raft",
                "hostname": self.name(site.index),
                "region": self.regions[site.index].to_string(),
                "advertise-url": url(&site.ports),
                "peers": Vec::from_iter(peers.iter().map(url)),
                "candidate": site.index < self.candidate_count,
                "promote": setup.is_some(),
            },
            "durability": self.durability,
            "write-forwarding": self.write_forwarding,
            "proxy": self.has_program().then_some(proxy),
            "exec": exec,
            "log": {"timestamp": true},
            "doctor": {"ignore": ignored},
        });
        yaml_serde::to_string(&config).expect("JSON is YAML")
    }
}

/// Reads a switch as the nodes do.
fn is_true(value: &Value) -> bool {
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

    fn plan(words: &[&str], project: Option<&str>) -> Result<Plan, ConfigError> {
        #[derive(clap::Parser)]
        struct Cli {
            #[command(flatten)]
            args: Args,
        }
        Plan::new(&Cli::parse_from([&["dev"], words].concat()).args, project)
    }

    fn resolved(plan: &Plan) -> config::Resolved {
        let site = Site {
            index: 1,
            ports: Ports {
                api: 11,
                relay: 12,
                proxy: 13,
                program: 14,
            },
            mount: Path::new("/my dir/$HOME"),
            data: Path::new("/data"),
            secret: Path::new("/secret"),
        };
        let overrides = Overrides {
            no_expand_env: true,
            ..Overrides::default()
        };
        let text = plan.config(site, &[site.ports], None);
        config::parse(&text, &overrides, &Env::new([], "box".into())).unwrap()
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
            (
                &["--", "app"],
                Some("exec: app"),
                "async",
                "`durability: gated`",
            ),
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
            ("x.db", "async")
        );
        assert_eq!(
            (proxy.addr.port(), proxy.redirect),
            (13, config::Redirect::Forward)
        );
        assert!(proxy.is_primary_only && proxy.routing.always_forward.len() == 1);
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
