//! Prints each new finding of `litefs doctor` once, with the flag that applies its fix here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::time::Duration;

use super::plan::quote;
use super::say;
use crate::doctor::{paragraph, show_finding, with_url};
use litefs_api::client::Client;
use litefs_api::status::Detail;
use litefs_config::KEYS;
use litefs_doctor::Finding;

const PAUSE: Duration = Duration::from_millis(1500);
/// One check prints so many different findings. `litefs doctor` has the others.
const MAX_COUNT_PER_CHECK: usize = 8;
/// The first lines or the line of a key say these already, or they pass by themselves.
const UNSAID: [&str; 10] = [
    "async-loss",
    "default-async",
    "far-quorum",
    "held-output",
    "lagging-replica",
    "no-primary",
    "not-checked",
    "program-not-listening",
    "silent-node",
    "slow-syncs",
];

/// Asks the nodes in turn, until the returned sender is dropped.
pub(super) fn watch(nodes: Vec<Client>) -> Sender<()> {
    let (sender, stop) = mpsc::channel();
    std::thread::spawn(move || {
        let mut said = Said::default();
        for node in nodes.iter().cycle() {
            let status = crate::block_on(crate::status::ask_for(node, Detail::Checked));
            if stop.try_recv() == Err(mpsc::TryRecvError::Disconnected) {
                return;
            }
            let findings = status.ok().and_then(|status| status.findings);
            let mut findings = findings.unwrap_or_default();
            for finding in &mut findings {
                finding.fix = with_url(&finding.fix, nodes[0].url());
            }
            said.news(findings).into_iter().for_each(say);
            if stop.recv_timeout(PAUSE) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    });
    sender
}

/// The nodes of each finding that was printed, by its check and its text.
#[derive(Default)]
struct Said(BTreeMap<String, BTreeMap<String, BTreeSet<String>>>);

impl Said {
    fn news(&mut self, mut findings: Vec<Finding>) -> Vec<String> {
        let knows_cause = (findings.iter()).any(|it| it.id == "program-fails-on-replicas");
        findings.retain(|it| !(UNSAID.contains(&&*it.id) || knows_cause && it.id == "ill-node"));
        // The fixes name each node's own mount, which keeps equal findings apart.
        findings.iter_mut().for_each(put_own_fix);
        let findings = litefs_doctor::arrange(findings, &[]);
        findings
            .into_iter()
            .filter_map(|it| self.new_text(it))
            .collect()
    }

    fn new_text(&mut self, mut finding: Finding) -> Option<String> {
        let texts = self.0.entry(finding.id.clone()).or_default();
        // A count that grows is no news.
        let key = finding.problem.replace(|c: char| c.is_ascii_digit(), "");
        let is_known = texts.contains_key(&key);
        if !is_known && texts.len() >= MAX_COUNT_PER_CHECK {
            return None;
        }
        let nodes = texts.entry(key).or_default();
        finding.nodes.retain(|node| nodes.insert(node.clone()));
        if is_known {
            let (id, nodes) = (&finding.id, finding.nodes.join(", "));
            return (!nodes.is_empty()).then(|| format!("The finding {id} holds for {nodes} too."));
        }
        let flags = finding
            .fix
            .split('`')
            .skip(1)
            .step_by(2)
            .filter_map(flag_for);
        let flags = Vec::from_iter(flags.map(|flag| format!("`{flag}`"))).join(" or ");
        let here = (!flags.is_empty())
            .then(|| paragraph("  try    ", &format!("litefs dev with {flags}")));
        Some(format!(
            "\n{}{}",
            show_finding(&finding),
            here.unwrap_or_default()
        ))
    }
}

/// Replaces a fix that names one region's mount.
fn put_own_fix(finding: &mut Finding) {
    const VARIABLE: &str = "open $DATABASE_PATH, or put {db} into its command.";
    if let Some((_, rest)) = finding.fix.split_once("`litefs init --files ") {
        let flag = rest.split_once("`, ").map_or(rest, |it| it.0);
        let here = format!("Run litefs dev with `--files {flag}`. For production: ");
        finding.fix.insert_str(0, &here);
    }
    if !["database-outside-mount", "no-database"].contains(&&*finding.id) {
        return;
    }
    let link = (finding.fix.split_once("`ln -s ")).and_then(|(_, rest)| rest.rsplit_once("`. "));
    let path = link.and_then(|(words, _)| shlex::split(words)?.pop());
    finding.fix = match path.filter(|path| !path.starts_with('/')) {
        Some(path) => format!(
            "Run litefs dev with `--link {}`. `litefs init` makes that link for production. Or let \
             the program {VARIABLE}",
            quote(&path)
        ),
        None => format!("Let the program {VARIABLE}"),
    };
}

/// Returns the flag that has the effect of a line of litefs.yml, such as `if-primary: true`.
fn flag_for(line: &str) -> Option<String> {
    let (name, value) = line.split_once(": ")?;
    let is_it = |key: &&&str| **key == name || key.ends_with(&format!(".{name}"));
    Some(match *KEYS.iter().find(is_it)? {
        "exec.if-primary" => "--if-primary".to_owned(),
        key @ ("durability" | "write-forwarding") => format!("--{key} {}", quote(value)),
        key if key.starts_with("exec") => return None,
        key => format!("--set {}", quote(&format!("{key}={value}"))),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_doctor::program::{Databases, check_databases, fails_on_replicas};

    #[test]
    fn a_finding_of_any_check_is_printed_once_for_each_node_with_its_flags() {
        let on = |node, count: u32| Finding {
            id: "of-a-later-release".to_owned(),
            problem: format!("{count} writes have failed"),
            fix: "Add `always-forward: [\"/a/*\"]` under proxy, or `write-forwarding: x`.".into(),
            ..fails_on_replicas().on(node)
        };
        let mut said = Said::default();
        let text = said.news(vec![on("iad", 1)]).concat();
        assert!(
            text.contains("`--set 'proxy.always-forward=[\"/a/*\"]'`"),
            "{text}"
        );
        assert!(text.contains("`--write-forwarding x`"), "{text}");
        assert!(said.news(vec![on("iad", 20)]).is_empty());
        assert!(said.news(vec![on("sin", 2)])[0].ends_with("for sin too."));
    }

    #[test]
    fn a_database_outside_the_mounts_is_one_finding_with_the_flag_that_links_it() {
        let seen = Databases {
            outside: vec!["my site.db".into()],
            is_mount_unused: true,
        };
        let on = |node: &str| check_databases(node.as_ref(), &seen).remove(0).on(node);
        let news = Said::default().news(vec![on("fra"), on("sin")]);
        assert!(
            news.len() == 1 && news[0].contains("`--link 'my site.db'`"),
            "{news:?}"
        );
    }
}
