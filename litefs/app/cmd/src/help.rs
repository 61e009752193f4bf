//! The examples in `--help`, and the completions and manual pages that packages install.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Command, CommandFactory as _};

/// Each command, and lines that show its use.
#[rustfmt::skip]
const EXAMPLES: &[(&str, &[&str])] = &[
    ("", &["dev -- python3 app.py", "init", "doctor"]),
    ("dev", &[
        "dev",
        "dev -- node server.js",
        "dev --regions fra,ams,lhr,syd -- ./server --port {port} --database {db}",
        "dev --setup 'bin/rails db:prepare' -- bin/rails server",
    ]),
    ("doctor", &["doctor", "doctor --config litefs.yml --skip-machine"]),
    ("mount", &["mount -- myapp --database /litefs/app.db"]),
    ("run", &["run --promote -- python3 manage.py migrate"]),
    ("link", &["link media /litefs/media"]),
    ("adopt", &["adopt --nothing"]),
    ("leave", &["leave", "leave --as-before"]),
    ("stamp", &["stamp"]),
    ("health", &["health", "health --port 8081 --wait 15m"]),
    ("export", &["export --name app.db /backup/app.db"]),
    ("import", &["import --name app.db old.db"]),
    ("status", &["status --watch", "status --url http://node2:20202 --json"]),
    ("pages", &["pages", "pages --json"]),
    ("incidents", &["incidents", "incidents show 3fa9c21e --markdown"]),
    ("incidents list", &["incidents list --json"]),
    ("incidents show", &["incidents show 3fa9c21e"]),
    ("incidents dismiss", &["incidents dismiss 3fa9c21e"]),
    ("cluster", &["cluster list"]),
    ("cluster list", &["cluster list --json"]),
    ("cluster add", &["cluster add http://node4:20202"]),
    ("cluster remove", &["cluster remove node4"]),
    ("cluster recover", &["cluster recover --url http://node1:20202"]),
    ("cluster durability", &["cluster durability gated", "cluster durability async --db log.db"]),
    ("cluster prefer", &["cluster prefer fra"]),
    ("cost", &["cost", "cost --window 10m", "cost --regions fra,ams,lhr --followers iad --commits 2 --backup s3"]),
    ("dashboard", &["dashboard", "dashboard --url http://node2:20202 --port 20280"]),
    ("handoff", &["handoff --to node2"]),
    ("promote", &["promote --url http://node2:20202"]),
    ("deploy", &["deploy --url http://node2:20202"]),
    ("drain", &["drain", "drain --idle 15s --timeout 1m", "drain --undo"]),
    ("lost", &["lost list"]),
    ("lost list", &["lost list --url http://node1:20202"]),
    ("lost show", &["lost show 3fa9 --pages"]),
    ("lost export", &["lost export 3fa9 --output lost.db"]),
    ("lost discard", &["lost discard 3fa9 --yes"]),
    ("backup", &["backup status", "backup list --db app.db"]),
    ("backup status", &["backup status"]),
    ("backup now", &["backup now"]),
    ("backup verify", &["backup verify", "backup verify --from s3://bucket/app"]),
    ("backup list", &["backup list", "backup list --db app.db --until 2026-12-01"]),
    ("restore", &["restore --db app.db -o copy.db", "restore --db app.db --txid 42 --into-cluster", "restore --db app.db --from s3://bucket/app -o copy.db", "restore --before-deploy --dry-run"]),
    ("branch", &["branch app.db preview.db", "branch app.db before.db --at 2026-12-01T14:00:00Z"]),
    ("verify", &["verify --db app.db"]),
    ("wait", &["wait --db app.db --consistency strong"]),
    ("changes", &["changes --db app.db", "changes --db app.db --tables cards,votes --json"]),
    ("secret", &["secret new /etc/litefs.secret"]),
    ("secret new", &["secret new /etc/litefs.secret"]),
    ("secret authority", &["secret authority /etc/litefs.secret"]),
    ("token", &["token new grafana read /etc/litefs.tokens"]),
    ("token new", &["token new grafana read /etc/litefs.tokens"]),
    ("version", &["version --json"]),
    ("completions", &["completions bash"]),
];

/// The commands by the user's task.
#[rustfmt::skip]
const GROUPS: &[(&str, &[&str])] = &[
    ("Begin", &["dev", "init", "doctor"]),
    ("Run a node and its programs", &["mount", "run", "link", "stamp", "wait", "changes"]),
    ("Watch", &["status", "health", "dashboard", "pages", "incidents", "cost"]),
    ("Copy and restore data", &["import", "export", "backup", "restore", "branch", "verify", "lost", "adopt", "leave"]),
    ("Change the cluster", &["cluster", "handoff", "promote", "deploy", "drain", "secret", "token"]),
    ("Other", &["version", "completions"]),
];

/// Returns the whole command line, with an example under the help of each command.
pub(super) fn command() -> Command {
    let command = with_examples(super::Cli::command(), "");
    // clap has only one heading for all subcommands.
    let mut groups = String::new();
    for (heading, names) in GROUPS {
        groups += &format!("{heading}:\n");
        for sub in names
            .iter()
            .filter_map(|name| command.find_subcommand(name))
        {
            let about = sub.get_about().map(ToString::to_string).unwrap_or_default();
            groups += &format!("  {:<13}{about}\n", sub.get_name());
        }
        groups.push('\n');
    }
    command.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{groups}Options:\n{{options}}{{after-help}}"
    ))
}

fn with_examples(command: Command, path: &str) -> Command {
    let command = command.mut_subcommands(|sub| {
        let path = format!("{path} {}", sub.get_name());
        with_examples(sub, path.trim_start())
    });
    match EXAMPLES.iter().find(|(of, _)| *of == path) {
        Some((_, lines)) if command.get_after_help().is_none() => {
            let lines = lines.iter().map(|line| format!("\n  litefs {line}"));
            command.after_help(format!("Examples:{}", String::from_iter(lines)))
        }
        _ => command,
    }
}

/// Print the script that completes commands and flags in a shell.
#[derive(Debug, clap::Args)]
pub(super) struct CompletionsArgs {
    /// The shell.
    shell: clap_complete::Shell,
}

pub(super) fn completions(args: &CompletionsArgs) -> anyhow::Result<i32> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut command(), "litefs", &mut script);
    std::io::Write::write_all(&mut std::io::stdout(), &script).context("print the script")?;
    Ok(0)
}

/// Write the manual pages of all commands.
#[derive(Debug, clap::Args)]
pub(super) struct ManpagesArgs {
    /// The directory for the pages. It is made if it is missing.
    dir: PathBuf,
}

pub(super) fn manpages(args: &ManpagesArgs) -> anyhow::Result<i32> {
    std::fs::create_dir_all(&args.dir)
        .and_then(|()| clap_mangen::generate_to(command(), &args.dir))
        .with_context(|| format!("write pages to {}", args.dir.display()))?;
    Ok(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_help_lists_every_command_once_in_a_group() {
        let help = command().render_help().to_string();
        for sub in command().get_subcommands().filter(|it| !it.is_hide_set()) {
            let line = format!("\n  {:<13}", sub.get_name());
            assert_eq!(help.matches(&line).count(), 1, "{line} in {help}");
        }
    }

    #[test]
    fn every_command_has_an_example_that_is_understood() {
        let mut commands = vec![command()];
        while let Some(one) = commands.pop() {
            assert!(one.get_after_help().is_some(), "{}", one.get_name());
            commands.extend(one.get_subcommands().filter(|c| !c.is_hide_set()).cloned());
        }
        for line in EXAMPLES.iter().flat_map(|(_, lines)| *lines) {
            let words = shlex::split(&format!("litefs {line}")).unwrap();
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            crate::check(&words).unwrap_or_else(|error| panic!("{line}: {error}"));
        }
    }
}
