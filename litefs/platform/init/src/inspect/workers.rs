//! Finds the programs that run beside the web server, on the primary.

use super::program::migrates;
use crate::args::is_worker_name;
use crate::plan::{Fact, Reasons};
use crate::quote;
use crate::read::compose::{self, Service};
use crate::read::{Inputs, kamal, words};

/// Under this name, later runs find the groups that have left fly.toml.
const MOVED: &str = "process-groups";
/// An entry of a Procfile whose name ends with such a word is run once, or only in development.
const ONE_OFF: &str = "web release postdeploy predeploy migrate migration migrations console shell \
    rake test tests lint seed seeds setup init install import build dev watch css js assets vite \
    webpack tailwind";
/// These start all entries of a Procfile by themselves.
const RUNNERS: [&str; 6] = [
    "foreman", "honcho", "overmind", "hivemind", "forego", "goreman",
];

/// A program that does no HTTP.
#[derive(Debug)]
pub(crate) struct Worker {
    pub(crate) name: String,
    pub(crate) command: Vec<String>,
}

/// Returns the workers of the flag, of the platform's file, or else of the Procfile.
pub(super) fn find(inputs: &Inputs<'_>, web: &[String], reasons: &mut Reasons) -> Vec<Worker> {
    let flag = inputs.flag("worker");
    if flag.as_ref().is_some_and(|flag| flag.value == "none") {
        reasons.say("worker", "none", "--worker");
        return Vec::new();
    }
    let mut moved = of_groups(inputs);
    moved.extend(inputs.list(MOVED));
    if let Some(first) = moved.first() {
        let all = Vec::from_iter(moved.iter().map(|fact| fact.value.as_str())).join("\n");
        reasons.kept.push((MOVED, Fact::new(all, &first.reason)));
    }
    let mut found = [inputs.list("worker"), moved].concat();
    if flag.is_none() {
        found.extend(of_services(inputs, reasons));
        found.extend(of_roles(inputs));
    }
    if found.is_empty() {
        found = of_procfile(inputs, web, reasons);
    }
    let seen = inputs.memory.seen.workers.iter().filter(|_| flag.is_none());
    found.splice(..0, seen.map(|line| Fact::new(line.clone(), crate::SEEN)));
    let mut workers = Vec::<Worker>::new();
    for fact in &found {
        let (name, line) = fact.value.split_once(':').unwrap_or_default();
        if workers.iter().all(|worker| worker.name != name) {
            let reason = format!("{}; it runs on the primary; see --worker", fact.reason);
            reasons.say("worker", &fact.value, &reason);
            workers.push(Worker {
                name: name.to_owned(),
                command: words::of_shell_line(line.trim(), &[]),
            });
        }
    }
    workers
}

/// A group gets the image's `ENTRYPOINT` before its command, as `CMD` does.
fn of_groups(inputs: &Inputs<'_>) -> Vec<Fact> {
    let (Some(fly), Some(image)) = (&inputs.fly, &inputs.dockerfile) else {
        return Vec::new();
    };
    let of_group = |group: &str| {
        let line = quote::shell_line(&image.command(Some(fly.command_of(group)?)));
        let fact = Fact::new(format!("{group}: {line}"), "a process group in fly.toml");
        (!line.contains('\n') && is_worker_name(group)).then_some(fact)
    };
    fly.plain_groups()
        .into_iter()
        .filter_map(of_group)
        .collect()
}

/// Returns the line of a worker whose name comes from another tool.
fn entry(name: &str, command: &[String], reason: String) -> Fact {
    let line = quote::shell_line(command);
    Fact::new(format!("{}: {line}", worker_name(name)), reason)
}

fn worker_name(name: &str) -> String {
    let plain = |c: char| {
        if c.is_ascii_alphanumeric() || c == '_' {
            c
        } else {
            '-'
        }
    };
    name.chars().take(40).map(plain).collect()
}

/// `import-worker` is none, and `db-seed` is one.
fn is_one_off(name: &str) -> bool {
    let last = name.rsplit(['-', '_']).next().unwrap_or_default();
    ONE_OFF.split(' ').any(|it| it.eq_ignore_ascii_case(last))
}

/// Returns the command of a service beside the program's, with the variables that only it has.
/// Returns nothing if Compose takes a part of that from its own environment.
fn command_of(inputs: &Inputs<'_>, web: &Service, own: &Service) -> Option<Vec<String>> {
    let start = serde_json::to_string(&[&own.keys["entrypoint"], &own.keys["command"]]).ok()?;
    compose::plain(&start.into())?;
    let (cmd, shared) = (own.words("command"), web.environment());
    let command = match own.words("entrypoint") {
        Some(entrypoint) => [entrypoint, cmd.unwrap_or_default()].concat(),
        None => inputs.dockerfile.as_ref()?.command(cmd),
    };
    let mut words = Vec::new();
    for (name, value) in own.environment() {
        if shared.get(&name) != Some(&value) {
            let value = compose::plain(&value)?;
            words.push(format!("{}={value}", name.as_str()?));
        }
    }
    let env = Vec::from_iter((!words.is_empty()).then(|| "env".to_owned()));
    let has_same_files =
        [&web.keys["env_file"], &yaml_serde::Value::Null].contains(&&own.keys["env_file"]);
    has_same_files.then(|| [env, words, command].concat())
}

/// Returns the command of the services that migrate before the program's starts. Any other such
/// service is a gap.
pub(super) fn migration(inputs: &Inputs<'_>, reasons: &mut Reasons) -> Option<Fact> {
    let web = inputs.service.as_ref()?;
    let is_before =
        |it: &&Service| web.follows(it) || is_one_off(&it.name) && it.name.contains("migrat");
    let before = Vec::from_iter(web.siblings.iter().filter(is_before));
    let line = |it: &&Service| {
        let line = quote::shell_line(&command_of(inputs, web, it)?);
        (migrates(&line) || migrates(&it.name)).then_some(line)
    };
    let names = Vec::from_iter(before.iter().map(|it| it.name.as_str())).join(", ");
    let reason = format!("{names} in {}", web.path);
    let Some(lines) = before.iter().map(line).collect::<Option<Vec<_>>>() else {
        let remedy = "give what must run once for each release with --migrate, or `--migrate none`";
        reasons.lack(
            "migrate",
            format!("the program waits for {reason}: {remedy}"),
        );
        return None;
    };
    (!lines.is_empty()).then(|| Fact::new(lines.join(" && "), reason))
}

fn of_services(inputs: &Inputs<'_>, reasons: &mut Reasons) -> Vec<Fact> {
    let Some(web) = &inputs.service else {
        return Vec::new();
    };
    let mut found = Vec::new();
    for own in (web.siblings.iter()).filter(|it| !web.follows(it) && !is_one_off(&it.name)) {
        let (name, path) = (&own.name, &own.path);
        match command_of(inputs, web, own) {
            None => reasons.lack(
                "worker",
                format!(
                    "the service {name} in {path} has variables of its own, whose values are not \
                     in that file. Name each worker, as in `--worker '{}: CMD'`",
                    worker_name(name)
                ),
            ),
            // Without a command or variables of its own, it is another copy of the program.
            Some(words) if !own.has_start() && words.first().is_none_or(|it| it != "env") => {}
            Some(words) => found.push(entry(name, &words, format!("a service in {path}"))),
        }
    }
    found
}

fn of_roles(inputs: &Inputs<'_>) -> Vec<Fact> {
    let of_role = |(name, line): (String, String)| {
        let cmd = words::of_shell_line(&line, &[]);
        let image = inputs.dockerfile.as_ref();
        let command = image.map_or(cmd.clone(), |it| it.command(Some(cmd)));
        entry(&name, &command, kamal::PATH.to_owned())
    };
    let roles = inputs.kamal.iter().flat_map(kamal::Kamal::roles);
    roles.map(of_role).collect()
}

pub(super) fn runner(command: &[String]) -> Option<&'static str> {
    (RUNNERS.into_iter()).find(|runner| command.iter().any(|word| word.contains(runner)))
}

/// A command other than the Procfile's `web` may start the other lines by itself.
fn of_procfile(inputs: &Inputs<'_>, web: &[String], reasons: &mut Reasons) -> Vec<Fact> {
    let text = inputs.project.text("Procfile").unwrap_or_default();
    let entries = Vec::from_iter(text.lines().filter_map(|line| line.split_once(':')));
    let is_worker = |(name, line): &&(&str, &str)| {
        is_worker_name(name)
            && !is_one_off(name)
            && !line.contains("--watch")
            && !line.trim().is_empty()
    };
    let fact =
        |(name, line): &(&str, &str)| Fact::new(format!("{name}: {}", line.trim()), "Procfile");
    let mut found = Vec::from_iter(entries.iter().filter(is_worker).map(fact));
    let file_names = |line: &str| {
        let words = words::of_script(line).into_iter();
        Vec::from_iter(words.filter_map(|word| Some(word.rsplit('/').next()?.to_owned())))
    };
    let own = file_names(&web.join(" "));
    let is_own = |(_, line): &(&str, &str)| {
        let words = file_names(line);
        let mut program = words.iter().take_while(|it| !it.starts_with('-'));
        program.all(|word| own.contains(word))
    };
    // Without that line, the Procfile has no server for the command to start.
    let is_server = (entries.iter().find(|it| it.0 == "web")).is_none_or(is_own);
    let earlier = inputs.earlier();
    match (runner(web), earlier["exec"].as_sequence()) {
        _ if found.is_empty() => {}
        (Some(runner), _) => {
            reasons.warn(format!(
                "{runner} starts the Procfile's workers on every node, so each job may run several \
                 times. Name the web server alone with --command, and litefs starts them on the \
                 primary."
            ));
            found.clear();
        }
        _ if inputs.flag("command").is_some() || is_server => {}
        (_, Some(exec)) if exec.iter().any(|it| it["background"] == true) => {}
        _ => {
            let flags = found
                .drain(..)
                .map(|it| format!("--worker {}", quote::shell(&it.value)));
            let remedy = format!(
                "the command is not the Procfile's `web`, and may start its other lines by itself. \
                 If so, give `--worker none`. Otherwise give `{}`",
                Vec::from_iter(flags).join(" ")
            );
            reasons.lack("worker", remedy);
        }
    }
    found
}
