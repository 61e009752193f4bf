//! The one list of what is wrong with a cluster now.
//!
//! [`problems`] reads only a status. The verdict, the findings of `litefs doctor` and the warnings
//! in the log are all made from it, so one fault has one text. A problem has a time only if a node
//! has measured it. Scripts search the texts, so their beginnings must stay.

use std::collections::BTreeMap;

use crate::checks::{self, Check};
use crate::{Finding, releases, some_of};
use litefs_api::releases::stands_aside;
use litefs_api::status::{LeaseType, NodeRole, NodeRow, Status, StreamState, label};
use litefs_api::verdict::{Problem, State};
use litefs_base::entries::{LONG_SETUP, NEVER_ENDS, Phase};
use litefs_base::illness::{Cause, Hold, STEADY};
use litefs_rpc::Protection;
use litefs_rpc::layout::{REFUSAL_REMEDY, is_refusal};

/// A replica that lacks commits, and has not been caught up for so long, is behind.
const BEHIND_MS: u64 = 5000;
/// A migration that runs for so long may hang.
const LONG_MIGRATION: std::time::Duration = std::time::Duration::from_secs(600);

/// One thing that is wrong, before it becomes a [`Problem`] or a [`Finding`].
pub(crate) struct Found<'a> {
    /// Released names: `kind` in the verdict, and the id of `check` in `litefs doctor`.
    pub(crate) kind: &'static str,
    check: Option<Check>,
    state: State,
    what: String,
    /// The remedy, without a full stop. It follows `what` after a colon, or as a new sentence if it
    /// begins with a capital letter.
    advice: String,
    since_ms: Option<i64>,
    rows: Vec<&'a NodeRow>,
    databases: Vec<String>,
}

impl<'a> Found<'a> {
    /// Returns a problem of the whole cluster that makes it degraded.
    pub(crate) fn new(
        kind: &'static str,
        what: impl Into<String>,
        advice: impl Into<String>,
    ) -> Self {
        Found {
            kind,
            check: None,
            state: State::Degraded,
            what: what.into(),
            advice: advice.into(),
            since_ms: None,
            rows: Vec::new(),
            databases: Vec::new(),
        }
    }

    /// Returns such a problem whose kind is the id of its check.
    pub(crate) fn of(check: Check, what: impl Into<String>, advice: impl Into<String>) -> Self {
        Self::new(check.id, what, advice).checked_as(check)
    }

    pub(crate) fn on(mut self, rows: &[&'a NodeRow]) -> Self {
        self.rows = rows.to_vec();
        self
    }

    pub(crate) fn checked_as(mut self, check: impl Into<Option<Check>>) -> Self {
        self.check = check.into();
        self
    }

    pub(crate) fn since(self, since_ms: Option<i64>) -> Self {
        Found { since_ms, ..self }
    }

    pub(crate) fn down_if(mut self, is_down: bool) -> Self {
        self.state = if is_down { State::Down } else { self.state };
        self
    }

    /// Makes it a note, which leaves the cluster healthy.
    pub(crate) fn into_note(mut self) -> Self {
        self.state = State::Healthy;
        self
    }

    fn text(&self) -> String {
        let is_sentence = self.advice.starts_with(char::is_uppercase);
        let joint = if is_sentence { ". " } else { ": " };
        format!("{}{joint}{}", self.what, self.advice).replace(char::is_control, " ")
    }

    pub(crate) fn into_problem(self) -> Problem {
        let ids = self.rows.iter().map(|row| row.node.id.clone());
        Problem {
            kind: self.kind.to_owned(),
            state: self.state,
            text: self.text(),
            since_ms: self.since_ms,
            nodes: ids.filter(|id| !id.is_empty()).collect(),
            databases: self.databases,
        }
    }

    pub(crate) fn into_finding(self) -> Option<Finding> {
        let (first, rest) = (self.advice.split_at_checked(1)).unwrap_or(("", &self.advice));
        let fix = format!("{}{rest}.", first.to_ascii_uppercase());
        let mut finding = self.check?.found(self.what, fix);
        // For this kind the rows are the silent voters, but the finding is about the whole cluster.
        if self.kind != "no-majority" {
            finding.nodes = self.rows.iter().map(|row| name(row).to_owned()).collect();
        }
        Some(finding)
    }
}

/// Returns all problems. It ignores `status.verdict` and `status.findings`.
pub(crate) fn problems(status: &Status) -> Vec<Found<'_>> {
    let mut found = Vec::from_iter(no_primary(status));
    found.extend(releases::problems(status));
    found.extend(silent_voters(status));
    found.extend(missing(status));
    found.extend(of_nodes(status));
    found.extend(backup(status));
    found.extend(other_clusters(status));
    found.extend(voter_selection(status));
    found.extend(short_lease(status));
    found.extend((!status.unheld.is_empty()).then(|| unheld(&status.unheld)));
    found.extend(notes(status));
    found
}

/// Returns the text of the first problem that a node reports of itself, and that is no note.
pub fn first_of_node(status: &Status, id: &str) -> Option<String> {
    let is_own = |found: &Found<'_>| {
        found.state != State::Healthy && found.rows.iter().any(|row| row.node.id == id)
    };
    Some(of_nodes(status).into_iter().find(is_own)?.text())
}

/// Returns the problems that the nodes report of themselves.
fn of_nodes(status: &Status) -> Vec<Found<'_>> {
    let mut found = Vec::from_iter(status.nodes.iter().filter_map(diverged));
    for row in &status.nodes {
        found.extend(illness(status, row));
        found.extend(failing_workers(row));
        found.extend(waiting_entry(status, row));
        found.extend(held_output(status, row));
        found.extend(blocking_loans(status, row));
        found.extend(no_pages(status, row));
        found.extend(damaged(row));
        found.extend(lagging(status, row));
        found.extend(not_replicated(row));
        found.extend(unreadable_write(row));
        found.extend(crate::files::problems(status, row));
    }
    found.extend(crate::program::outside(status).map(crate::program::problem));
    found
}

/// Says which databases do not have the durability that was set, and what to do.
pub fn unheld_warning(names: &[String]) -> String {
    unheld(names).text()
}

/// Returns how old the oldest commit is that a node lacks, at most. A deploy withholds commits on
/// purpose, so they do not count.
pub fn lag_ms(status: &Status, row: &NodeRow) -> Option<u64> {
    let copies = status.databases.iter().flat_map(|db| &db.copies);
    let behind = copies.filter(|copy| copy.node == row.node.id && copy.behind > Some(0));
    let oldest = behind.filter_map(|copy| copy.lag_ms).max();
    oldest.filter(|_| !releases::is_open(status))
}

pub(crate) fn name(row: &NodeRow) -> &str {
    match row.node.hostname.is_empty() {
        true => &row.node.url,
        false => &row.node.hostname,
    }
}

pub(crate) fn names(rows: &[&NodeRow]) -> String {
    Vec::from_iter(rows.iter().map(|row| name(row))).join(", ")
}

pub(crate) fn rows(status: &Status, is_wanted: impl Fn(&NodeRow) -> bool) -> Vec<&NodeRow> {
    status.nodes.iter().filter(|row| is_wanted(row)).collect()
}

/// Returns how many members vote, and those of them that do not respond.
fn voters(status: &Status) -> (usize, Vec<&NodeRow>) {
    let silent = rows(status, |row| row.votes && row.role == NodeRole::Unreachable);
    (rows(status, |row| row.votes).len(), silent)
}

/// Turns an age into a time. Nodes report ages, so their clocks need not be in sync.
pub(crate) fn before(status: &Status, age_ms: Option<u64>) -> Option<i64> {
    status.time_ms?.checked_sub_unsigned(age_ms?)
}

/// Returns when the first of these nodes fell silent, if that is known of each.
fn silent_since(status: &Status, silent: &[&NodeRow]) -> Option<i64> {
    let times = silent.iter().map(|row| before(status, row.heard_ms_ago));
    // `None` is the least.
    times.min().flatten()
}

/// Returns a durability in use that needs a majority.
fn waiting_level(status: &Status) -> Option<&'static str> {
    (["gated", "quorum"].into_iter()).find(|level| status.uses(level))
}

/// Names the nodes among these that run and refuse this one, with the cause and the remedy.
fn refusal(silent: &[&NodeRow]) -> Option<String> {
    let refuses = |row: &&NodeRow| row.error.as_deref().is_some_and(is_refusal);
    let refusing = Vec::from_iter(silent.iter().copied().filter(refuses));
    let (cause, names) = (refusing.first()?.error.as_ref()?, names(&refusing));
    Some(format!(
        "some are not lost, but refuse this node ({names}): {REFUSAL_REMEDY}. The error is: {cause}"
    ))
}

fn no_primary(status: &Status) -> Option<Found<'_>> {
    const WHAT: &str = "this node reaches no primary, so it cannot write";
    if status.primary.is_some() {
        return None;
    }
    let (voter_count, silent) = voters(status);
    let there_count = voter_count - silent.len();
    // While the voters change, a primary needs a majority of the old ones and of the new ones.
    // Ill disks lower the tolerance too, and a recovery is no remedy for them.
    let is_short = status.failure_tolerance.is_some_and(|it| it < 0);
    let lacks_one = status.is_changing && is_short && !silent.is_empty();
    let found = if voter_count > 0 && (there_count <= voter_count / 2 || lacks_one) {
        let what = format!(
            "this node reaches {there_count} of the {voter_count} members that vote, and a primary \
             needs a majority"
        );
        let advice = format!(
            "start the others ({}), or mend the network. If they are gone for good, run `litefs \
             cluster recover`, which loses the commits that only they have. If the cluster was \
             recovered elsewhere, start no others, and stop this node",
            names(&silent)
        );
        let advice = refusal(&silent).unwrap_or(advice);
        Found::new("no-majority", what, advice).on(&silent)
    } else {
        let advice = match status.lease {
            LeaseType::Static => "start the primary, or mend the network",
            LeaseType::Raft => {
                "an election takes seconds; if this lasts, see the logs of the nodes"
            }
        };
        Found::new("no-primary", WHAT, advice)
    };
    let found = found.checked_as(checks::NO_PRIMARY).down_if(true);
    Some(found.since(before(status, status.primary_heard_ms_ago)))
}

fn silent_voters(status: &Status) -> Vec<Found<'_>> {
    let (voter_count, silent) = voters(status);
    if silent.is_empty() {
        return Vec::new();
    }
    let witnesses = rows(status, |row| row.votes && row.is_witness);
    let copy_count = (voter_count - silent.len()).saturating_sub(witnesses.len());
    let lacks_copies = copy_count <= voter_count / 2 && waiting_level(status).is_some();
    let no_copy = Found::new(
        "no-second-copy",
        "too few voters with data respond, and a witness confirms no commit. So `quorum` commits \
         fail, and with `gated` all responses fail after the next commit",
        "Start the others, or accept losses with `litefs cluster durability async`",
    );
    let margin = match status.failure_tolerance.unwrap_or_default() {
        margin if margin < 0 || lacks_copies => "too few voters are well".to_owned(),
        0 => "writes stop if one more fails".to_owned(),
        margin => format!("{margin} more may fail"),
    };
    let advice = match status.primary {
        Some(_) => "Start them again, or start a new node: it takes the vote of a silent one",
        None => "Start them again, unless the cluster was recovered elsewhere",
    };
    let what = format!("voters do not answer: {}; {margin}", names(&silent));
    let voters = Found::new("silent-voters", what, advice).checked_as(checks::SILENT_NODE);
    let found = lacks_copies.then(|| no_copy.down_if(true)).into_iter();
    let since_ms = silent_since(status, &silent);
    Vec::from_iter((found.chain([voters])).map(|found| found.on(&silent).since(since_ms)))
}

/// Finds the silent nodes without a vote. A former voter is one once a standby has taken its vote.
fn missing(status: &Status) -> impl Iterator<Item = Found<'_>> {
    let primary = rows(status, |row| row.role == NodeRole::Primary);
    let primary = primary.iter().find(|row| !row.node.url.is_empty());
    let url = primary.map(|row| format!(" --url {}", row.node.url));
    status.missing.iter().filter_map(move |node| {
        let known = rows(status, |row| row.node.id == node.id);
        if (known.iter()).any(|row| row.votes || row.role != NodeRole::Unreachable) {
            return None;
        }
        let what = match node.region.is_empty() || node.region == node.hostname {
            true => format!("{} is cut off or down", node.hostname),
            false => format!("{} in {} is cut off or down", node.hostname, node.region),
        };
        let advice = format!(
            "Start it, mend its network, or start a node in its place. If it is gone for good, run \
             `litefs incidents dismiss {}{}`",
            node.incident,
            url.as_deref().unwrap_or_default()
        );
        let found = Found::of(checks::MISSING_NODE, what, advice).on(&known);
        Some(found.since(Some(node.since_ms)))
    })
}

fn held_output<'a>(status: &Status, row: &'a NodeRow) -> Option<Found<'a>> {
    let held = row.held_output.as_ref()?;
    if held.cause == Hold::Unconfirmed && releases::is_open(status) {
        return None;
    }
    let what = format!("{} cannot respond: {held}", label(&row.node));
    let mut found = Found::of(checks::HELD_OUTPUT, what, held.cause.remedy()).on(&[row]);
    found.databases.clone_from(&held.databases);
    let found = found.down_if(row.role == NodeRole::Primary);
    Some(found.since(before(status, Some(held.for_ms))))
}

/// Finds the borrowers that keep a database of the primary in `row`.
fn blocking_loans<'a>(status: &'a Status, row: &'a NodeRow) -> impl Iterator<Item = Found<'a>> {
    row.blocking_loans.iter().map(|loan| {
        let advice = "end its transaction or its halt lock, or stop that process";
        let borrower = rows(status, |it| loan.holder.node.as_deref() == Some(name(it)));
        let mut found = Found::of(checks::BLOCKING_LOAN, loan.to_string(), advice).on(&borrower);
        found.databases.push(loan.database.clone());
        found.since(before(status, Some(loan.for_ms)))
    })
}

/// Finds a node whose visitors get only errors, unless another problem is the cause.
fn no_pages<'a>(status: &Status, row: &'a NodeRow) -> Option<Found<'a>> {
    let is_explained =
        status.primary.is_none() || row.held_output.is_some() || row.illness.is_some();
    let for_ms = releases::failing_for_ms(status, row).filter(|_| !is_explained)?;
    let what = format!("{} serves no page: all requests fail or hang", name(row));
    let advice = "see the program's output, and check that it listens at proxy.target";
    let found = Found::of(checks::NO_PAGES, what, advice).on(&[row]);
    Some(found.since(before(status, Some(for_ms))))
}

fn diverged(row: &NodeRow) -> Option<Found<'_>> {
    let kept = row.diverged.as_ref().filter(|kept| !kept.is_empty())?;
    let counted = kept.iter().map(|db| match db.tx_count {
        Some(count) if db.is_exact => format!("{count} of {}", db.database),
        Some(count) => format!("up to {count} of {}", db.database),
        None => format!("an unknown number of {}", db.database),
    });
    let what = format!(
        "{} keeps diverged transactions, which the cluster has lost: {}",
        name(row),
        some_of(counted),
    );
    let command = match row.node.url.as_str() {
        "" => "`litefs lost list` on that node".to_owned(),
        url => format!("`litefs lost list --url {}`", litefs_base::shell::word(url)),
    };
    let advice = format!("Run {command}, export what you need, and then discard the entries");
    let mut found = Found::new("diverged", what, advice).on(&[row]);
    found.databases = kept.iter().map(|db| db.database.clone()).collect();
    let since_ms = kept.iter().map(|db| db.since_ms).min().flatten();
    Some(found.checked_as(checks::DIVERGED).since(since_ms))
}

fn illness<'a>(status: &Status, row: &'a NodeRow) -> Option<Found<'a>> {
    let illness = row.illness.as_ref()?;
    if illness.cause == Cause::Program && stands_aside(row.release.as_ref()) {
        return None;
    }
    let what = format!("{} is ill: {}", label(&row.node), illness.why);
    let found = Found::of(checks::ILL_NODE, what, illness.cause.remedy()).on(&[row]);
    let found = found.down_if(row.role == NodeRole::Primary && illness.cause.is_of_disk());
    let since_ms = before(status, row.ill_for_ms);
    Some(found.since(since_ms))
}

fn failing_workers(row: &NodeRow) -> impl Iterator<Item = Found<'_>> {
    let workers = row.programs.iter().filter(|entry| entry.is_background);
    workers.filter_map(move |entry| {
        let (worker, failure) = (&entry.name, entry.failure.as_ref()?);
        let what = format!(
            "the background program `{worker}` keeps failing on {} ({failure})",
            name(row)
        );
        let advice = "fix the program, whose output is on the node's page in the dashboard";
        Some(Found::of(checks::FAILING_WORKER, what, advice).on(&[row]))
    })
}

/// Finds an entry that keeps a later one from starting. In its first minute it may be a migration.
fn waiting_entry<'a>(status: &Status, row: &'a NodeRow) -> Option<Found<'a>> {
    let mut entries = row.programs.iter();
    let running = entries.find(|it| !it.is_background && it.phase == Phase::Running)?;
    let waiting = entries.find(|it| it.phase == Phase::Waiting)?;
    let ran = std::time::Duration::from_millis(running.for_ms);
    let is_migrating = row.release.iter().any(|it| it.is_migrating);
    if is_migrating || running.name.contains("migrat") && ran < LONG_MIGRATION {
        return None;
    }
    let what = format!(
        "the entry `{}` of exec has not started on {}, because `{}` before it has not ended",
        waiting.name,
        name(row),
        running.name
    );
    let mut found = Found::of(checks::WAITING_ENTRY, what, NEVER_ENDS).on(&[row]);
    if ran < STEADY {
        found.state = State::Healthy;
    }
    let found = found.since(before(status, Some(running.for_ms)));
    (ran >= LONG_SETUP).then_some(found)
}

fn damaged(row: &NodeRow) -> impl Iterator<Item = Found<'_>> {
    row.damaged.iter().map(move |(db, count)| {
        let node = label(&row.node);
        let what =
            format!("{db} has {count} damaged page(s) on {node}, and no good copy has come yet");
        let advice = "start the other nodes, or see docs/operate/damaged-disks.md";
        let mut found = Found::of(checks::DAMAGED_PAGES, what, advice).on(&[row]);
        found.databases.push(db.clone());
        found
    })
}

/// A lag is an upper bound, so it does not tell since when the node is behind.
fn lagging<'a>(status: &Status, row: &'a NodeRow) -> Option<Found<'a>> {
    // An ill disk is the cause, and has its own problem.
    let has_ill_disk = row.illness.as_ref().is_some_and(|it| it.cause.is_of_disk());
    let is_behind =
        |ms: &u64| *ms >= BEHIND_MS && row.role != NodeRole::Unreachable && !has_ill_disk;
    let seconds = lag_ms(status, row).filter(is_behind)? / 1000;
    let what = format!("{} is up to {seconds} s behind", name(row));
    let advice = match row.stream {
        Some(StreamState::CatchingUp) => {
            "it is catching up after a start or a break, so wait. If that does not end, see its log"
        }
        Some(StreamState::Disconnected) => {
            "it has no stream from the primary, so check its link, and see its log"
        }
        _ => "end long read transactions on it, and check its disk and its link",
    };
    let found = Found::new("lagging", what, advice).on(&[row]);
    Some(found.checked_as(checks::LAGGING))
}

fn not_replicated(row: &NodeRow) -> impl Iterator<Item = Found<'_>> {
    const IMPORT: &str = "the file was copied into the mount; use `litefs import --name NAME FILE`";
    let copied = (row.local.iter().chain(&row.replaced)).map(|path| (path, IMPORT));
    let others = (row.unreplicated.iter()).map(|(path, advice)| (path, advice.as_str()));
    let mut by_advice: BTreeMap<&str, Vec<&String>> = BTreeMap::new();
    for (path, advice) in copied.chain(others) {
        by_advice.entry(advice).or_default().push(path);
    }
    by_advice.into_iter().map(move |(advice, paths)| {
        let (node, paths) = (name(row), some_of(paths));
        let what = format!("no other node gets these files of {node}: {paths}");
        Found::of(checks::NOT_REPLICATED, what, advice).on(&[row])
    })
}

/// The node's own finding has the cause, so this one has no check.
fn unreadable_write(row: &NodeRow) -> Option<Found<'_>> {
    let what = format!(
        "{} cannot tell which file was written outside the mount",
        name(row)
    );
    let advice = "Run `litefs doctor` for the cause";
    (row.has_unreadable_write).then(|| Found::new("writes-not-watched", what, advice).on(&[row]))
}

fn backup(status: &Status) -> Option<Found<'_>> {
    let backup = status.backup.as_ref()?;
    let why = backup.health.problem.as_ref()?.trim_end_matches('.');
    let what = format!("the backup has a problem: {why}");
    let advice = "Remove the cause, and check with `litefs backup verify`";
    let found = Found::new("backup", what, advice).checked_as(checks::BACKUP_FAILS);
    Some(found.since(before(status, backup.problem_for_ms)))
}

fn other_clusters(status: &Status) -> impl Iterator<Item = Found<'_>> {
    const ADVICE: &str = "Correct lease.peers, or see docs/operate/troubleshooting.md";
    let strangers = rows(status, |row| row.role == NodeRole::Stranger);
    // A stranger's row has the same advice.
    let is_new = |rival: &&String| !strangers.iter().any(|row| rival.contains(&row.node.url));
    let rivals = status.rivals.iter().filter(is_new);
    let advice = "See docs/operate/troubleshooting.md";
    let mut found = Vec::from_iter(rivals.map(|it| Found::new("other-cluster", it, advice)));
    if !strangers.is_empty() {
        let names = names(&strangers);
        let what = format!("nodes of another cluster are among the peers: {names}");
        found.push(Found::new("other-cluster", what, ADVICE).on(&strangers));
    }
    (found.into_iter()).map(|found| found.checked_as(checks::OTHER_CLUSTER))
}

/// Finds what keeps the cluster from surviving the failure of a node, although its voters respond.
fn voter_selection(status: &Status) -> Vec<Found<'_>> {
    let (voter_count, _) = voters(status);
    let candidates = rows(status, |row| {
        row.candidate && row.role == NodeRole::Follower && !row.stands_by
    });
    let mut waiting = Vec::from_iter(candidates.iter().map(|row| row.node.hostname.clone()));
    let witnesses = rows(status, |row| row.is_witness && !row.votes);
    let mut found = Vec::new();
    if voter_count == 1 {
        // With more voters, such an address is more often one that is out of date.
        let silent = status.silent_peers.iter();
        waiting.extend(silent.map(|url| format!("{url} (no answer)")));
        if let Some(level) = waiting_level(status).filter(|_| !waiting.is_empty()) {
            let what = format!(
                "one node is the whole majority, so a `{level}` commit is only on its disk"
            );
            found.push(Found::new("quorum-of-one", what, "let the others join"));
        }
    }
    let few = match voter_count {
        1.. if !waiting.is_empty() => {
            let (names, all) = (waiting.join(", "), voter_count + waiting.len());
            let what =
                format!("only {voter_count} of {all} candidates vote; without a vote: {names}");
            let advice = "A candidate gets its vote once it has caught up; if it does not, see its \
                          log and that of the primary";
            Found::new("without-vote", what, advice).on(&candidates)
        }
        2 if !witnesses.is_empty() => {
            let advice = "if that lasts, see its log and that of the primary";
            Found::new("without-vote", "the witness has no vote yet", advice).on(&witnesses)
        }
        2 => Found::new(
            "two-voters",
            "this cluster has two voters, so writes stop whenever either is down",
            "add a third candidate",
        ),
        _ => return found,
    };
    found.push(few.checked_as(match voter_count {
        1 if !status.silent_peers.is_empty() => Some(checks::SILENT_NODE),
        2 => Some(checks::TWO_VOTERS),
        _ => None,
    }));
    found
}

fn short_lease(status: &Status) -> Option<Found<'_>> {
    let too_short = |row: &NodeRow| Some((row.lease_length?.needed_ms?, row.lease_length?.ms));
    let (needed, ttl) = status.nodes.iter().filter_map(too_short).max()?;
    let what = format!(
        "lease.ttl is {ttl}ms, and the round trips and stalls between the voters need {needed}ms"
    );
    let advice = "remove lease.ttl, so that the lease follows them, or raise it";
    let found = Found::of(checks::SHORT_LEASE, what, advice);
    Some(found.on(&rows(status, |row| too_short(row).is_some())))
}

fn unheld(names: &[String]) -> Found<'static> {
    let what = format!(
        "commits of {} do not wait for other nodes yet: programs on the primary opened them \
         before the durability changed",
        names.join(", ")
    );
    let advice = "Restart all of these programs, or have them all reopen the databases";
    let mut found = Found::new("not-waiting", what, advice).checked_as(checks::NOT_WAITING);
    found.databases = names.to_vec();
    found
}

/// Finds what the operator should know, and may have intended.
fn notes(status: &Status) -> Vec<Found<'_>> {
    let mut found = Vec::new();
    let mut note = |kind, what: &str, advice: &str, rows: Vec<_>| {
        if !rows.is_empty() {
            let what = format!("{what} {}", names(&rows));
            let note = Found::new(kind, what, advice).on(&rows).into_note();
            // Only a silent node has that age.
            found.push(note.since(silent_since(status, &rows)));
        }
    };
    note(
        "silent-followers",
        "nodes without a vote do not answer:",
        "Start them, unless they sleep or are gone",
        rows(status, |it| {
            let is_missing = status.missing.iter().any(|node| node.id == it.node.id);
            !it.votes && it.role == NodeRole::Unreachable && !is_missing && it.asleep.is_none()
        }),
    );
    note(
        "draining",
        "nodes drain, and fail their health check:",
        "Stop them, or run `litefs drain --undo` there",
        rows(status, |row| row.is_draining),
    );
    note(
        "writes-not-watched",
        "state outside the mount can go unnoticed on",
        "Run `litefs doctor` for the cause",
        rows(status, |row| row.misses_writes && !row.has_unreadable_write),
    );
    let is_untold = |it: &NodeRow| it.has_responded() && it.diverged.is_none();
    note(
        "diverged-unknown",
        "nodes that are starting do not report diverged transactions:",
        "Run `litefs lost list` there",
        rows(status, |row| is_untold(row) && !row.is_witness),
    );
    note(
        "open-port",
        "everybody who reaches the port can read and replace all databases on",
        "Go on with \"Upgrade notes\" in CHANGELOG.md",
        rows(status, |row| row.protection == Some(Protection::Open)),
    );
    found
}
