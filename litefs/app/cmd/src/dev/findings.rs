//! Keeps the findings of `litefs doctor` in sight until they are mended, each with its fix here.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use super::cluster::Cluster;
use super::learned;
use super::plan::quote;
use crate::doctor::{show_finding, with_url};
use litefs_api::status::{Detail, NodeRole, Status};
use litefs_base::paragraph;
use litefs_config::KEYS;
use litefs_doctor::{Finding, Severity, program};
use litefs_rpc::behaviour::Written;
use litefs_rpc::client::Client;

const PAUSE: Duration = Duration::from_millis(1500);
const FOOTER_LINE_COUNT: usize = 5;
/// The keys cause these, and not the program.
const OF_DRILLS: [&str; 4] = [
    "diverged-transactions",
    "missing-node",
    "two-voters",
    "vital-region",
];
const OF_STATE: [&str; 2] = ["database-outside-mount", "files-on-one-node"];
/// These warnings forbid a deploy, as dangers do.
const GRAVE: [&str; 4] = [
    "failing-worker",
    "no-database",
    "store-on-each-node",
    "writes-not-watched",
];
/// The first lines or the line of a key say these already, or they pass by themselves.
const UNSAID: [&str; 9] = [
    "async-loss",
    "far-quorum",
    "held-output",
    "lagging-replica",
    "no-primary",
    "not-checked",
    "program-not-listening",
    "silent-node",
    "slow-syncs",
];

pub(super) fn ask(node: &Client) -> Option<Status> {
    crate::block_on(crate::status::ask_for(node, Detail::Checked)).ok()
}

/// Returns whether the nodes have yet to agree on new patterns of files, or to store those files.
pub(super) fn are_files_pending(node: &Client) -> bool {
    let status = crate::block_on(crate::status::ask_for(node, Detail::Summary));
    status.ok().is_none_or(|status| {
        let mut all = status.nodes.iter().filter_map(|it| it.files.as_ref());
        all.any(|it| it.refusal.is_some() || it.is_joining)
    })
}

/// Asks the nodes in turn, until the receiver is dropped.
#[expect(clippy::disallowed_methods, reason = "periodic work")]
pub(super) fn watch(nodes: Vec<Client>) -> Receiver<Option<Status>> {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        (nodes.iter().cycle()).try_for_each(|node| {
            sender
                .send(ask(node))
                .ok()
                .map(|()| std::thread::sleep(PAUSE))
        })
    });
    receiver
}

#[derive(Default)]
pub(super) struct Findings {
    /// The open findings, by their check and their subject.
    open: BTreeMap<(String, String), Finding>,
    /// The places with state that any node has reported outside the mount.
    outside: BTreeSet<String>,
    /// The places that a key can move into the mount.
    pub(super) movable: BTreeMap<String, Written>,
    /// The places that a key has moved. No node has a finding of them from before.
    moved: Vec<String>,
    /// The program opens `DATABASE_PATH`, which `--link` alone may point at its own database.
    has_default_database: bool,
}

impl Findings {
    /// Returns the lines about new findings and about mended ones.
    pub(super) fn update(&mut self, status: &Status, cluster: &Cluster) -> Vec<String> {
        let mut all = status.findings.clone().unwrap_or_default();
        let has = |id| all.iter().any(|it| it.id == id);
        // A node that does not report may still have its findings, and only a primary has some.
        let is_whole = !has("not-checked")
            && status.nodes.iter().any(|it| it.role == NodeRole::Primary)
            && status
                .nodes
                .iter()
                .all(|it| it.role != NodeRole::Unreachable);
        let knows_cause = has("program-fails-on-replicas");
        all.retain(|it| !(UNSAID.contains(&&*it.id) || knows_cause && it.id == "ill-node"));
        self.has_default_database = status.databases.iter().any(|it| it.name == "app.db");
        self.movable.retain(|_, _| !is_whole);
        let outside = Vec::from_iter(program::outside(status));
        (self.outside).extend(outside.iter().map(|(place, ..)| (*place).clone()));
        let mut now = BTreeMap::new();
        for mut finding in all {
            let state =
                (outside.iter()).find(|it| program::describe(it.0, it.1) == finding.problem);
            let subject = match (state, &*finding.id) {
                (Some((place, ..)), _) => (*place).clone(),
                (_, "rollback-journal" | "regions-differ") => String::new(),
                // A count that grows is no news.
                _ => finding.problem.replace(|c: char| c.is_ascii_digit(), ""),
            };
            finding.fix = match (state, &*finding.id) {
                (Some((place, files, _)), _) => self.fix_for(place, files, cluster),
                (_, "database-outside-mount" | "no-database") => {
                    "Let the program open $DATABASE_PATH, or put {db} into its command.".to_owned()
                }
                _ => with_url(&finding.fix, &cluster.nodes[0].url()),
            };
            now.insert((finding.id.clone(), subject), finding);
        }
        self.replace(now, is_whole)
    }

    fn replace(&mut self, now: BTreeMap<(String, String), Finding>, is_whole: bool) -> Vec<String> {
        // A move that has not helped changes the fix.
        let new = now.iter().filter(|(key, it)| {
            self.open
                .get(key)
                .is_none_or(|old| OF_STATE.contains(&&*it.id) && old.fix != it.fix)
        });
        let mut lines = Vec::from_iter(new.map(|(_, it)| in_full(it)));
        self.open.retain(|key, it| {
            // The next commit hides a difference, and does not mend it.
            let is_known = is_whole || self.moved.contains(&key.1);
            let stays = !is_known || now.contains_key(key) || it.id == "regions-differ";
            lines.extend((!stays).then(|| format!("No longer found: {}", in_short(it))));
            stays
        });
        self.open.extend(now);
        lines
    }

    fn fix_for(&mut self, place: &str, files: &Written, cluster: &Cluster) -> String {
        let (plan, path) = (&cluster.plan.program, std::path::Path::new(place));
        let is_planned = plan.outer_links().iter().any(|it| path.starts_with(&it.0));
        let is_twin = plan.has_twin(path, |name| cluster.evidence.is_used(name));
        if is_twin && !place.contains('/') {
            return "Another database has that name in the mount. Rename one of them.".to_owned();
        }
        if is_planned || !cluster.can_link(path) || !program::is_movable(place, files) {
            return "A link cannot move that here: the program replaces the link, chooses new names \
                beside its code, or shares the path with you. Set the program to a directory of its \
                own in the project, or to a path in $LITEFS_DIR. If each node may have its own, give \
                --local.".to_owned();
        }
        // A twin moves as a file, which keeps its whole path in the mount.
        let files = &Written {
            database: files.database.clone().filter(|_| !is_twin),
            ..files.clone()
        };
        self.movable.insert(place.to_owned(), files.clone());
        format!(
            "Press m, or run litefs dev with `{}`. That moves it into the mount, also for `litefs \
             init`. If each node may have its own, give `{}`.",
            self.flag_for(place, files),
            litefs_base::shell::flag("local", place.trim_end_matches('/'))
        )
    }

    fn flag_for(&self, place: &str, files: &Written) -> String {
        let flag = learned::flag_for(place, files);
        let keeps_name = self.has_default_database && flag.starts_with("--link");
        flag + if keeps_name { " --db app.db" } else { "" }
    }

    /// Forgets what only the last processes of the program have shown.
    pub(super) fn after_restart(&mut self) {
        (self.moved).extend(std::mem::take(&mut self.movable).into_keys());
        self.open.retain(|(id, _), _| id != "regions-differ");
    }

    pub(super) fn has_state_outside(&self) -> bool {
        let mut open = self.open.keys().filter(|it| !self.moved.contains(&it.1));
        open.any(|(id, _)| OF_STATE.contains(&id.as_str()))
    }

    /// Returns the places outside the mount whose findings are open, also those of a killed node.
    pub(super) fn places_outside(&self) -> Vec<String> {
        let is_open = |place: &&String| self.open.keys().any(|key| key.1 == **place);
        self.outside.iter().filter(is_open).cloned().collect()
    }

    pub(super) fn in_full(&self) -> String {
        match self.open.is_empty() {
            true => "No findings.".to_owned(),
            false => self.open.values().map(in_full).collect(),
        }
    }

    pub(super) fn footer(&self) -> Vec<String> {
        let all = litefs_doctor::arrange(self.open.values().cloned().collect(), &[]);
        let more = if self.movable.is_empty() {
            ""
        } else {
            ", and m moves the state into the mount"
        };
        let head = format!(
            "{}: f shows the fixes{more}",
            litefs_doctor::count_in_words(&all)
        );
        let lines = all.iter().take(FOOTER_LINE_COUNT).map(in_short);
        lines.chain((!all.is_empty()).then_some(head)).collect()
    }

    /// Says whether the program is ready to deploy. `doubt` is a further reason against it, and
    /// `lack` what the program has yet to show. `ending` follows a yes.
    pub(super) fn conclusion(
        &self,
        doubt: Option<String>,
        lack: Option<&str>,
        ending: &str,
    ) -> String {
        let is_grave = |it: &&Finding| {
            (it.severity == Severity::Danger || GRAVE.contains(&&*it.id))
                && !OF_DRILLS.contains(&&*it.id)
        };
        let reasons = self
            .open
            .values()
            .filter(is_grave)
            .map(in_short)
            .chain(doubt);
        let reasons = String::from_iter(reasons.map(|it| paragraph("  - ", &it)));
        let flags = Vec::from_iter(
            self.movable
                .iter()
                .map(|(place, it)| self.flag_for(place, it)),
        );
        let next =
            (!flags.is_empty()).then(|| format!(" Run it again with `{}`.", flags.join(" ")));
        match (reasons.is_empty(), lack) {
            (true, Some(lack)) => format!(
                "The program is untested: {lack}. Run it again, open a page, and save something. \
                 If that fails, read the program's output."
            ),
            (true, None) => {
                format!("The program is ready to deploy, as far as you have used it.{ending}")
            }
            (false, _) => format!(
                "Still open:\n{reasons}The program is NOT ready to deploy.{}",
                next.unwrap_or_default()
            ),
        }
    }
}

fn in_short(finding: &Finding) -> String {
    format!("{} ({})", finding.problem, finding.id)
}

fn in_full(finding: &Finding) -> String {
    let flags = finding
        .fix
        .split('`')
        .skip(1)
        .step_by(2)
        .filter_map(flag_for);
    let flags = Vec::from_iter(flags.map(|flag| format!("`{flag}`"))).join(" or ");
    let here =
        (!flags.is_empty()).then(|| paragraph("  try    ", &format!("litefs dev with {flags}")));
    format!("\n{}{}", show_finding(finding), here.unwrap_or_default())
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

    #[test]
    fn a_finding_is_printed_once_with_its_flags_and_stays_until_all_nodes_lack_it() {
        let finding = Finding {
            fix: "Add `always-forward: [\"/a/*\"]` under proxy, or `write-forwarding: x`.".into(),
            ..program::fails_on_replicas(true)
        };
        let found = BTreeMap::from([((String::new(), String::new()), finding)]);
        let mut all = Findings::default();
        let text = all.replace(found.clone(), true).concat();
        assert!(
            text.contains("`--set 'proxy.always-forward=[\"/a/*\"]'`"),
            "{text}"
        );
        assert!(text.contains("`--write-forwarding x`"), "{text}");
        assert!(all.replace(found, true).is_empty());
        assert!(all.replace(BTreeMap::new(), false).is_empty());
        assert!(all.footer().len() == 2 && all.conclusion(None, None, "").contains("NOT ready"));
        assert!(all.replace(BTreeMap::new(), true)[0].starts_with("No longer"));
        assert!(all.footer().is_empty() && all.conclusion(None, None, "").contains("is ready"));
        assert!(!all.conclusion(None, Some("no page"), "").contains("ready"));
    }

    #[test]
    fn a_finding_of_a_moved_path_leaves_also_while_a_node_is_down() {
        let key = |place: &str| (OF_STATE[1].to_owned(), place.to_owned());
        let found = ["moved/", "other/"].map(|it| (key(it), program::fails_on_replicas(true)));
        let mut all = Findings::default();
        all.replace(found.into(), true);
        all.movable.insert("moved/".into(), Written::default());
        all.after_restart();
        assert_eq!(all.replace(BTreeMap::new(), false).len(), 1);
        assert_eq!(Vec::from_iter(all.open.into_keys()), [key("other/")]);
    }
}
