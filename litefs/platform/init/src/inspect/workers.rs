//! Finds the programs that run beside the web server, on the primary.

use crate::args::is_worker_name;
use crate::memory::digest;
use crate::plan::{Fact, Reasons};
use crate::quote;
use crate::read::{Inputs, words};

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

/// Returns the workers of the flag, of Fly's process groups, or else of the Procfile.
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
    if found.is_empty() {
        found = of_procfile(inputs, web, reasons);
    }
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
    // An edited litefs.yml stays as it is, so it would not get the worker.
    let written = inputs.memory.digests.get("litefs.yml");
    let found = inputs.project.text("litefs.yml");
    if found.is_some_and(|text| written != Some(&digest(text.as_bytes()))) {
        return Vec::new();
    }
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

fn of_procfile(inputs: &Inputs<'_>, web: &[String], reasons: &mut Reasons) -> Vec<Fact> {
    let text = inputs.project.text("Procfile").unwrap_or_default();
    let entries = text.lines().filter_map(|line| line.split_once(':'));
    let is_worker = |(name, line): &(&str, &str)| {
        let is_one_off = |word: &str| ONE_OFF.split(' ').any(|it| it.eq_ignore_ascii_case(word));
        // `import-worker` is one, and `db-seed` is none.
        let is_one_off = name.rsplit(['-', '_']).next().is_some_and(is_one_off);
        is_worker_name(name) && !is_one_off && !line.contains("--watch") && !line.trim().is_empty()
    };
    let fact =
        |(name, line): (&str, &str)| Fact::new(format!("{name}: {}", line.trim()), "Procfile");
    let found = Vec::from_iter(entries.filter(is_worker).map(fact));
    let runner = (RUNNERS.iter()).find(|runner| web.iter().any(|word| word.contains(*runner)));
    let Some(runner) = runner.filter(|_| !found.is_empty()) else {
        return found;
    };
    reasons.warn(format!(
        "{runner} starts the Procfile's workers on every node, so each job may run several times. \
         Name the web server alone with --command, and litefs starts them on the primary."
    ));
    Vec::new()
}
