//! Finds the program's command, its migration and its user.

use super::workers::{self, Worker};
use crate::plan::{Fact, Reasons};
use crate::quote;
use crate::read::config::OwnConfig;
use crate::read::dockerfile::Dockerfile;
use crate::read::{Inputs, compose, kamal, words};

/// The key under which a run remembers the `PORT` that it has set.
const WRITTEN_PORT: &str = "written-port";
/// These start a program as another user.
const USER_CHANGERS: [&str; 4] = ["gosu", "su-exec", "setpriv", "runuser"];

/// What litefs starts.
#[derive(Debug)]
pub(crate) struct Program {
    pub(crate) command: Vec<String>,
    pub(crate) migration: Option<Vec<String>>,
    pub(crate) workers: Vec<Worker>,
    /// Nothing for root.
    pub(crate) user: Option<String>,
}

impl Program {
    /// Returns the names of the command's start scripts, and their texts in the project.
    pub(super) fn scripts(&self, inputs: &Inputs<'_>) -> Vec<(&str, String)> {
        let names = self
            .command
            .iter()
            .filter_map(|word| word.rsplit('/').next());
        let is_script = |name: &&str| ["entry", "setup", ".sh"].iter().any(|it| name.contains(it));
        let text = |name: &str| {
            let paths = ["", "bin/", "docker/"].map(|dir| format!("{dir}{name}"));
            String::from_iter(paths.iter().filter_map(|it| inputs.project.small_text(it)))
        };
        names
            .filter(is_script)
            .map(|name| (name, text(name)))
            .collect()
    }

    /// Says if the migration would make databases that the server cannot write.
    fn warn_of_two_users(&self, inputs: &Inputs<'_>, reasons: &mut Reasons) {
        let Some(migration) = self.migration.as_ref().filter(|_| self.user.is_none()) else {
            return;
        };
        let mut server = self.command.clone();
        server.extend(self.scripts(inputs).into_iter().map(|(_, text)| text));
        let tool_in = |texts: &[String]| {
            let mut words = texts.iter().flat_map(|it| it.split([' ', '\t', '\n', '/']));
            words.find_map(|word| USER_CHANGERS.into_iter().find(|it| *it == word))
        };
        if let (Some(tool), None) = (tool_in(&server), tool_in(migration)) {
            reasons.warn(format!(
                "The server changes its user with {tool}, and the migration runs as root. The \
                 server may be unable to write a database that the migration has made. Begin \
                 `--migrate` with {tool} too."
            ));
        }
    }
}

/// A command with one of these words names its web server.
const SERVERS: &str = "corn daphne frankenphp granian puma rails runserver serve uwsgi waitress";
const SCRIPTS: &str = ".sh boot entrypoint entrypoint.js setup.js supervisord";

/// Returns whether a command leaves it to a script what runs. That may migrate, and start jobs.
fn is_script(command: &[String]) -> bool {
    let words = Vec::from_iter(command.iter().flat_map(|it| it.split(' ')));
    let has = |ends: &str| (ends.split(' ')).any(|end| words.iter().any(|it| it.ends_with(end)));
    has(SCRIPTS) && !has(SERVERS) && !words.contains(&"server")
}

/// Returns whether a command or its name shows that it migrates.
pub(crate) fn migrates(text: &str) -> bool {
    let signs = ["migrat", "db:prepare", "alembic"];
    signs.iter().any(|it| text.to_lowercase().contains(it))
}

impl Program {
    pub(super) fn is_script(&self) -> bool {
        is_script(&self.command)
    }

    pub(super) fn names_port(&self) -> bool {
        let line = self.command.join(" ").replace("${", "$");
        let is_of_name = |c: char| c.is_alphanumeric() || c == '_';
        (line.split("$PORT").skip(1)).any(|rest| !rest.starts_with(is_of_name))
    }
}

/// Leaves the start of the program to the project's own files.
pub(super) fn keep_own(inputs: &Inputs<'_>, own: &OwnConfig, reasons: &mut Reasons) {
    let path = &own.path;
    let image = inputs.dockerfile.as_ref().filter(|it| !it.has_litefs);
    if image.is_some() && !own.has("exec") {
        let remedy = format!("add `exec` to {path}, or move that file away to get a new one");
        return reasons.lack("command", remedy);
    }
    if let Some(file) = image.filter(|it| it.block.is_none() && inputs.flag("config").is_none()) {
        let remedy = format!(
            "{} starts no litefs, so {path} may never have run. If its `exec` is to start the \
             program, give `--config {path}`. Otherwise move that file away",
            file.path
        );
        return reasons.lack("command", remedy);
    }
    reasons.say("command", "as it is", &format!("{path} is yours"));
    let flags = "command migrate worker user runs-on database database-env".split(' ');
    for flag in flags.filter(|flag| inputs.flag(flag).is_some()) {
        reasons.warn(format!("--{flag} has no effect: edit {path}."));
    }
    if let Some(user) = image.and_then(|it| it.stage.user.as_ref()) {
        reasons.warn(format!(
            "litefs needs root, so `exec` of {path} runs as root, not {user}."
        ));
    }
}

pub(super) fn find(inputs: &Inputs<'_>, reasons: &mut Reasons) -> Option<Program> {
    let Some(command) = command(inputs) else {
        let remedy = match inputs.dockerfile {
            Some(_) => "give --command CMD. init cannot see the start of a base image",
            None => "run `litefs dev -- CMD` first, or give --command CMD",
        };
        reasons.lack("command", remedy);
        return None;
    };
    let flag = inputs.flag("migrate");
    let keeps_migration = flag.as_ref().is_some_and(|flag| flag.value == "none");
    let (leading, command) = match split_migration(&command).filter(|_| !keeps_migration) {
        Some((migration, rest)) => (Some(migration), rest),
        None => (None, command),
    };
    let command = words::of_shell_line(&reasons.settle("command", command), &[]);
    if command.iter().any(|word| word == "mount") && command[0].ends_with("litefs") {
        reasons.lack(
            "config",
            "the image starts litefs: name its litefs.yml with --config",
        );
    }
    for word in ["{port}", "{db}", "{dir}"] {
        if command.iter().any(|it| it.replace("${", "").contains(word)) {
            reasons.warn(format!(
                "Only `litefs dev` fills in {word}: put its value into --command."
            ));
        }
    }
    if command[0] == "php-fpm" {
        reasons.lack(
            "command",
            "php-fpm speaks no HTTP: start a web server too, with --command",
        );
    }
    let release = inputs.fly.as_ref();
    let release = release.and_then(|fly| fly.string(&["deploy", "release_command"]));
    if let Some(line) = release
        .as_ref()
        .filter(|it| flag.is_none() && !migrates(it))
    {
        let remedy = format!(
            "release_command in fly.toml may be no migration. If it is to run once for each \
             release, give `--migrate {}`. `--migrate none` leaves it to Fly, without your data",
            quote::shell(line)
        );
        reasons.lack("migrate", remedy);
    }
    let earlier = inputs.earlier();
    let mut earlier = earlier["exec"].as_sequence().into_iter().flatten();
    let is_usual = !is_script(&command) || earlier.any(|it| it["migrate"] == true);
    let is_release = inputs.project.has("rel/overlays/bin/migrate");
    let migration = flag
        .or(leading)
        .or(release.map(|line| Fact::moved(line, "release_command in fly.toml")))
        .or_else(|| workers::migration(inputs, reasons))
        .or_else(|| procfile(inputs, "release"))
        // A release of Elixir lacks the `mix` of development.
        .or(seen(inputs.memory.seen.setup.as_ref()).filter(|_| !is_release))
        .or(inputs
            .framework
            .migration(inputs.project)
            .filter(|_| is_usual))
        .unwrap_or_else(|| Fact::new("none".to_owned(), "none was found; see --migrate"));
    let migration = Some(reasons.settle("migrate", migration)).filter(|line| line != "none");
    let program = Program {
        workers: workers::find(inputs, &command, reasons),
        command,
        migration: migration.map(|line| words::of_shell_line(&line, &[])),
        user: user(inputs, reasons),
    };
    program.warn_of_two_users(inputs, reasons);
    // mattn's driver sets NORMAL (`synchronousMode` in its sqlite3.go). GORM's is built on it.
    if ["github.com/mattn/go-sqlite3", "gorm.io/driver/sqlite"]
        .iter()
        .any(|it| inputs.framework.uses(it))
    {
        reasons.warn(
            "With WAL, this driver does not sync its commits, so a failover can repeat a mail or \
             a payment. Give the commit before such a call `_synchronous=FULL`.",
        );
    }
    Some(program)
}

/// Splits `sh -c 'MIGRATION && PROGRAM'`, whose first part would fail on replicas.
fn split_migration(command: &Fact) -> Option<(Fact, Fact)> {
    let script = match &words::of_shell_line(&command.value, &[])[..] {
        [shell, flag, script] if shell.ends_with("sh") && flag == "-c" => script.clone(),
        _ => return None,
    };
    let (first, rest) = script.split_once("&&")?;
    // Anything else may set something up for the rest.
    let is_plain = |c: char| c.is_alphanumeric() || " ./:_-".contains(c);
    let part = |line: &str| Fact {
        value: line.trim().to_owned(),
        ..command.clone()
    };
    (migrates(first) && first.chars().all(is_plain) && !rest.trim().is_empty())
        .then(|| (part(first), part(rest)))
}

/// Returns a line for a shell.
fn command(inputs: &Inputs<'_>) -> Option<Fact> {
    let of_files = || procfile(inputs, "web").or_else(|| inputs.framework.command());
    let of_dev = seen(inputs.memory.seen.command.as_ref());
    let of_image = || {
        let file = inputs.dockerfile.as_ref()?;
        // Without the project's code in it, a service is that of production.
        let service = inputs
            .service
            .as_ref()
            .filter(|it| !it.has_project() && !inputs.is_set_up());
        let (origin, (entrypoint, cmd)) = match (&inputs.fly, service) {
            (Some(fly), _) => ("fly.toml", fly.start()),
            (_, Some(it)) => (&*it.path, (it.words("entrypoint"), it.words("command"))),
            _ => Default::default(),
        };
        // The entry point of a published image is not visible.
        let is_hidden = service.is_some_and(|it| !it.is_project()) && file.command(None).is_empty();
        // Compose may take a part of the command from its own variables.
        let is_unknown = service.is_some_and(|it| it.has_start()) && cmd.is_none();
        if entrypoint.is_none() && (is_hidden || is_unknown) {
            return None;
        }
        let is_moved = entrypoint.is_some() || cmd.is_some();
        let of_kamal = || {
            Some(words::of_shell_line(
                &inputs.kamal.as_ref()?.command()?,
                &[],
            ))
        };
        let cmd = cmd.or_else(of_kamal);
        let words = match entrypoint {
            Some(entrypoint) => [entrypoint, cmd.unwrap_or_default()].concat(),
            None => file.command(cmd),
        };
        // A script in first place relies on the base image's entry point, which is not visible.
        let first = words.first()?;
        if !file.has_shell() && [".js", ".mjs", ".py"].iter().any(|it| first.ends_with(it)) {
            return None;
        }
        let line = quote::shell_line(&words);
        Some(match is_moved {
            true => Fact::moved(line, origin),
            false => Fact::new(line, format!("ENTRYPOINT and CMD in {}", file.path)),
        })
    };
    // A command for development counts only if the image has none.
    let of_service = || {
        let service = inputs.service.as_ref().filter(|it| it.is_project())?;
        let words = [service.words("entrypoint"), service.words("command")];
        let words: Vec<String> = words.into_iter().flatten().flatten().collect();
        (!words.is_empty()).then(|| Fact::new(quote::shell_line(&words), &service.path))
    };
    let flag = inputs.flag("command");
    (flag.or_else(of_image).or_else(of_service))
        .or_else(of_files)
        .or(of_dev)
}

fn seen(line: Option<&String>) -> Option<Fact> {
    Some(Fact::new(line?.clone(), crate::SEEN))
}

fn procfile(inputs: &Inputs<'_>, process: &str) -> Option<Fact> {
    let text = inputs.project.text("Procfile")?;
    let mut entries = text.lines().filter_map(|line| line.split_once(':'));
    let (_, line) = entries.find(|(name, line)| *name == process && !line.trim().is_empty())?;
    let reason = format!("{process} in Procfile");
    Some(Fact::new(line.trim().to_owned(), reason))
}

/// Returns whether the program may need `PORT`. An image that names its port does not.
fn reads_port(inputs: &Inputs<'_>, program: &Program, port: u16) -> bool {
    let is_exposed = (inputs.dockerfile.iter()).any(|it| it.stage.ports.contains(&port));
    let is_of_platform =
        (inputs.fly.is_some() || inputs.service.is_some()) && inputs.flag("port").is_none();
    program.names_port()
        || inputs.memory.seen.command.is_some()
        || inputs.flag(WRITTEN_PORT).is_some()
        || !is_exposed && !is_of_platform && !inputs.is_set_up()
}

/// Returns the variables that the program needs and the project does not set.
pub(super) fn variables(
    inputs: &Inputs<'_>,
    program: &Program,
    port: u16,
    reasons: &mut Reasons,
) -> Vec<(String, String)> {
    let (reads_port, port) = (reads_port(inputs, program, port), port.to_string());
    // A value that an earlier run has written into fly.toml follows the port.
    let is_written = (inputs.variable("PORT").zip(inputs.flag(WRITTEN_PORT)))
        .is_some_and(|(set, written)| set.file == "fly.toml" && set.value == written.value);
    if let Some(set) = inputs.variable("PORT").filter(|set| set.value != port)
        && reads_port
        && !is_written
    {
        reasons.warn(format!(
            "{} sets PORT to {}, but requests go to port {port}. If the program listens on PORT, \
             change one of them",
            set.file, set.value
        ));
    }
    let all = [
        (reads_port, "PORT", port.as_str(), "the program may read it"),
        (
            inputs.framework.name == "Rails",
            "RAILS_ENV",
            "production",
            "a deployed site needs it",
        ),
        (
            inputs.framework.uses("next"),
            "HOSTNAME",
            "0.0.0.0",
            "Next.js listens there, also for the proxy",
        ),
        (
            loads_jemalloc(inputs),
            "LD_PRELOAD",
            JEMALLOC,
            "bin/docker-entrypoint skips jemalloc once litefs has set this variable",
        ),
    ];
    // On a machine, HOSTNAME names the node.
    let is_free = |name| name != "HOSTNAME" || inputs.target.has_image();
    // init writes these into fly.toml too, and must find them again at its next run.
    let is_own = |name, value| {
        inputs
            .variable(name)
            .is_some_and(|it| it.file != "fly.toml" || it.value != value)
            && !(name == "PORT" && is_written)
    };
    let needed = all
        .iter()
        .filter(|it| it.0 && is_free(it.1) && !is_own(it.1, it.2));
    let show = |(_, name, value, reason): &(bool, &str, &str, &str)| {
        reasons.say("variable", format!("{name}={value}"), reason);
        if *name == "PORT" {
            (reasons.kept).push((WRITTEN_PORT, Fact::new(port.clone(), *reason)));
        }
        ((*name).to_owned(), (*value).to_owned())
    };
    let mut all = Vec::from_iter(needed.map(show));
    all.extend(of_kamal(inputs, reasons));
    all
}

/// No other platform reads Kamal's file.
fn of_kamal(inputs: &Inputs<'_>, reasons: &mut Reasons) -> Vec<(String, String)> {
    let Some(file) = &inputs.kamal else {
        return Vec::new();
    };
    let secrets = file.secrets().join(", ");
    if !secrets.is_empty() {
        reasons.warn(format!(
            "Give the nodes these variables of {}: {secrets}.",
            kamal::PATH
        ));
    }
    let mut all = file.env();
    all.retain(|(name, _)| inputs.variable(name).is_some());
    for (name, value) in &all {
        reasons.say("variable", format!("{name}={value}"), kamal::PATH);
    }
    all
}

fn user(inputs: &Inputs<'_>, reasons: &mut Reasons) -> Option<String> {
    let of_image = || {
        let file = inputs.dockerfile.as_ref()?;
        let reason = format!("USER in {}; litefs itself runs as root", file.path);
        Some(Fact::new(file.stage.user.clone()?, reason))
    };
    let root = || Fact::new("root".to_owned(), "no other was found; see --user");
    let of_service = || {
        let service = inputs.service.as_ref().filter(|_| !inputs.is_set_up())?;
        let reason = format!("user in {}; litefs itself runs as root", service.path);
        Some(Fact::moved(compose::scalar(&service.keys["user"])?, reason))
    };
    let fact = (inputs.flag("user").or_else(of_service).or_else(of_image)).unwrap_or_else(root);
    let user = &fact.value;
    if matches!(user.split(':').next(), Some("root" | "0")) {
        reasons.settle("user", fact);
        return None;
    }
    if user.contains('$') {
        reasons.lack("user", format!("{user} has no default: give --user"));
    } else if !inputs.has_shell() {
        let remedy = "use a base image with a shell, or accept root with --user root";
        reasons.lack(
            "user",
            format!("only a shell can change to {user}: {remedy}"),
        );
    } else {
        return Some(reasons.settle("user", fact));
    }
    None
}

const JEMALLOC: &str = "libjemalloc.so.2";

/// The start script of Rails 7.2 and 8.0 loads the image's jemalloc only if `LD_PRELOAD` is unset.
fn loads_jemalloc(inputs: &Inputs<'_>) -> bool {
    let script = inputs.project.text("bin/docker-entrypoint");
    let is_installed = |file: &Dockerfile| file.around.0.contains("libjemalloc");
    inputs.target.has_image()
        && inputs.dockerfile.as_ref().is_some_and(is_installed)
        && script.is_some_and(|text| text.contains("${LD_PRELOAD+x}") && text.contains(JEMALLOC))
}
