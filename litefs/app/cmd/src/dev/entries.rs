//! Chooses the entries of `exec`: those of litefs.yml, or else those that `litefs init` would write.
//!
//! A command after `--` takes the server's place, and `--setup` then that of the migration.

use std::path::Path;

use serde_json::{Value, json};

use super::Args;
use super::plan::{is_true, line};
use super::program::moved;
use super::project::Project;
use litefs_config::ConfigError;

const INIT_SCRIPT: &str = "/etc/litefs-exec.sh";

/// The words of an entry, and its keys. Unknown keys are passed on.
pub(super) type Entry = (Vec<String>, Value);

/// Reads `exec` in each of its forms. The nodes' parser has accepted it.
pub(super) fn of_file(exec: &Value) -> Result<Vec<Entry>, ConfigError> {
    let entry = |entry: &Value| {
        let cmd = entry.as_str().or(entry["cmd"].as_str()).unwrap_or_default();
        let refuse = || ConfigError::setting("exec", "an entry has an unclosed quote", "close it");
        let keys = Value::Object(entry.as_object().cloned().unwrap_or_default());
        let mut words = shlex::split(cmd).ok_or_else(refuse)?;
        if let Some(at) = words.windows(2).position(|it| it[1] == INIT_SCRIPT) {
            words.drain(at..at + 2);
        }
        Ok((words, keys))
    };
    match exec {
        Value::Array(entries) => entries.iter().map(entry).collect(),
        Value::String(cmd) if cmd.trim().is_empty() => Ok(Vec::new()),
        Value::Null => Ok(Vec::new()),
        one => Ok(vec![entry(one)?]),
    }
}

/// Returns the entries that run, and the commands of the plan that do not.
pub(super) fn choose(
    args: &Args,
    project: &Project,
    mut all: Vec<Entry>,
) -> (Vec<Entry>, Vec<String>) {
    let (draft, has_command) = (&project.draft, !args.command.is_empty());
    let worker = |name: &str, words| {
        (
            words,
            json!({"name": name, "background": true, "if-primary": true}),
        )
    };
    let is = |entry: &Entry, key: &str| is_true(&entry.1[key]);
    let last = all.pop();
    let Some(server) = has_command
        .then(|| (args.command.clone(), json!({})))
        .or(last)
    else {
        return Default::default();
    };
    if project.file.is_none() {
        let migration = draft.migration.clone();
        all.extend(migration.map(|words| (words, json!({"name": "migrate", "migrate": true}))));
        all.extend(draft.workers.iter().map(|it| worker(&it.0, it.1.clone())));
    }
    if has_command {
        all.retain(|it| is(it, "background") || is(it, "migrate") && args.setup().is_none());
        let words = all.iter_mut().flat_map(|it| &mut it.0);
        words.for_each(|word| *word = moved(word, &[(&draft.work_dir, Path::new("."))]));
    }
    for (name, text) in args.worker.iter().filter_map(|it| it.split_once(':')) {
        all.retain(|it| it.1["name"] != name);
        all.push(worker(name, litefs_init::of_shell_line(text.trim(), &[])));
    }
    // Without copies, a migration would change the user's own database. Litestream would write to
    // the backup of production.
    let has_copies = super::files::can_copy(args, &std::env::current_dir().unwrap_or_default());
    let is_fit = |entry: &Entry| {
        entry.0.first().is_some_and(|it| is_here(it))
            && !entry.0.iter().any(|it| it.contains("litestream"))
            && (has_copies || !is(entry, "migrate"))
    };
    let is_left_out = |entry: &mut Entry| {
        is(entry, "background") && args.worker.iter().any(|it| it == "none")
            || is(entry, "migrate") && args.setup.as_deref() == Some("none")
            || has_command && !is_fit(entry)
    };
    let left_out = all
        .extract_if(.., is_left_out)
        .map(|it| line(it.0))
        .collect();
    all.push(server);
    (all, left_out)
}

/// Returns false for a program that only the image has.
fn is_here(program: &str) -> bool {
    let dirs = std::env::var_os("PATH").unwrap_or_default();
    match program.contains('/') {
        true => Path::new(program).exists(),
        false => std::env::split_paths(&dirs).any(|dir| dir.join(program).exists()),
    }
}
