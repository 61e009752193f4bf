//! Every check of `litefs doctor`: its name, its severity, and why it matters.
//!
//! Users write the names into `doctor.ignore`, so a name never changes.

use super::Severity::{Danger, Warning};
use super::{Finding, Severity};

/// One kind of finding.
#[derive(Debug, Clone, Copy)]
pub struct Check {
    pub id: &'static str,
    severity: Severity,
    reason: &'static str,
}

impl Check {
    pub(super) fn is_of(self, finding: &Finding) -> bool {
        finding.id == self.id
    }

    pub(super) fn found(self, problem: impl Into<String>, fix: impl Into<String>) -> Finding {
        Finding {
            id: self.id.to_owned(),
            severity: self.severity,
            nodes: Vec::new(),
            problem: problem.into(),
            reason: self.reason.to_owned(),
            fix: fix.into(),
        }
    }
}

macro_rules! checks {
    ($($name:ident $id:literal $severity:ident $reason:literal;)*) => {
        $(pub(super) const $name: Check = Check { id: $id, severity: $severity, reason: $reason };)*
        #[cfg(test)]
        const ALL: &[Check] = &[$($name),*];
    };
}

checks! {
    UNREACHABLE_ADDRESS "unreachable-address" Danger
        "The other nodes cannot reach this one, so it never joins them.";
    PROXY_LOOP "proxy-loop" Danger
        "Requests come back to litefs, and never reach the program.";
    DATABASE_OUTSIDE "database-outside-mount" Danger
        "Only databases in the mount are replicated. Each node would have its own.";
    REPLICA_WRITES "writes-fail-on-replicas" Danger
        "Only the primary writes. On the other nodes a write waits for the busy timeout, and fails.";
    MIGRATION_ON_REPLICAS "migration-on-replicas" Danger
        "A migration fails on a replica, and the program after it does not start.";
    STATE_IN_MEMORY "state-in-memory" Danger
        "Each node has its own copy of the documents. Users on different nodes do not see each \
         other, and edits on replicas are lost.";
    OTHER_USER "other-user" Danger
        "Only the user of litefs may enter the mount. The program gets \"permission denied\".";
    SKIP_SYNC "skip-sync" Warning
        "The program may start on an old or missing database, and serve that.";
    STAYS_UP "stays-up-after-error" Warning
        "The platform does not restart a node that has failed, because its process still runs.";
    HASTY_CALLS "calls-do-not-wait" Warning
        "A failover can repeat a mail or a payment whose commit it has lost.";
    DEBUG_LOG "debug-log" Warning
        "A line for each request slows the program down, and fills the log.";
    SHORT_LEASE "short-lease" Warning
        "A short stall ends the lease. Writes then stop, and the primary changes for no reason.";
    TWO_VOTERS "two-voters" Danger
        "A majority of two is two, so writes stop whenever either node is down.";
    VITAL_REGION "vital-region" Warning
        "The nodes in the other regions cannot elect a primary without it, and may lack its last \
         commits.";

    NO_FUSE "no-fuse" Danger
        "litefs cannot mount its directory, and does not start.";
    NO_PASSTHROUGH "no-passthrough" Warning
        "Commits that sync run at about two thirds of their speed with passthrough. With \
         `durability: async`, a kill for lack of memory can lose commits that were not synced.";
    VOLATILE_DATA "volatile-data-dir" Danger
        "The node comes back empty. If all nodes restart together, every database is gone.";
    NETWORK_DATA "network-data-dir" Danger
        "litefs needs the locks, syncs and change notifications of a local file system.";
    SLOW_SYNCS "slow-syncs" Warning
        "Each `gated` response and `quorum` commit waits for a sync, and a failover for several.";
    LOW_DISK "low-disk" Warning
        "A migration, a VACUUM or a snapshot needs room for a second copy of the database. \
         Without it, commits fail or a replica stays behind.";
    LOW_MEMORY "low-memory" Warning
        "The kernel kills litefs or the program when both are busy.";
    FEW_FILES "few-open-files" Warning
        "Each database and each client takes descriptors. Opens fail when they are used up.";
    UNUSABLE_FILE "unusable-file" Danger
        "The node does not start without it.";
    READABLE_SECRET "readable-secret" Danger
        "Every user of the machine can act as a node of the cluster.";

    ROLLBACK_JOURNAL "rollback-journal" Warning
        "In the mount, WAL mode commits several times faster. Its readers on replicas never hold \
         replication up.";
    LONG_WAL "long-wal" Warning
        "Without checkpoints, a WAL grows until the disk is full, and reads get slower.";
    NO_DATABASE "no-database" Warning
        "Only databases in the mount are replicated, so litefs protects nothing of this program.";
    NO_RELEASE_ID "no-release-id" Danger
        "The migration runs at each start, old code meets the new schema, and a release that fails \
         is not undone.";
    SILENT_PROGRAM "program-not-listening" Danger
        "This node's program serves no request.";
    FAR_PAGES "pages-stay-far" Warning
        "Each visitor in another region waits for a round trip to the primary.";
    CHALLENGES "challenge-in-memory" Warning
        "A POST runs on the primary, whose program lacks what a replica's has in memory.";
    FAILED_WRITE "failed-write" Danger
        "The write did not take place. A visitor may have got a page that looks right.";
    NO_LIBRARY "program-without-library" Warning
        "Its writes on a replica need a busy timeout and BEGIN IMMEDIATE. They fail in any case \
         unless litefs runs as root, on a kernel with CONFIG_EVENT_TRACING.";
    COSTLY_WAITS "costly-waits" Warning
        "Each wait is a round trip to a majority, in which that thread does nothing else.";
    SLOW_LOCKS "slow-locks" Warning
        "With `write-forwarding: sqlite`, each of SQLite's locks passes through litefs. That slows \
         a page with many small queries.";
    SLOW_QUERIES "slow-write-forwarding" Warning
        "Each of SQLite's locks then passes through litefs. The smallest queries take up to 20 \
         times as long.";
    NOT_CHECKED "not-checked" Warning
        "Its disk is slow or hangs, or its machine is busy. It may have further findings.";

    DIVERGED "diverged-transactions" Danger
        "The cluster does not have these changes. A program may have been told that they succeeded.";
    NO_PRIMARY "no-primary" Danger
        "No node takes writes.";
    SILENT_NODE "silent-node" Danger
        "The cluster survives fewer failures than it was built for.";
    MISSING_NODE "missing-node" Danger
        "Its visitors get errors or old data, or have to travel to another region.";
    ILL_NODE "ill-node" Danger
        "An ill node cannot become the primary.";
    FAILING_WORKER "failing-worker" Danger
        "Its jobs are not done. The site goes on, and the primary keeps its role.";
    WAITING_ENTRY "entry-never-starts" Warning
        "Without `background`, an entry of exec must end before the next one starts.";
    HELD_OUTPUT "held-output" Danger
        "Clients of this node wait, and then get 502 or 503.";
    BLOCKING_LOAN "blocking-loan" Danger
        "Writes of that database wait on all other nodes, and then fail.";
    NO_PAGES "no-pages" Danger
        "Visitors of this node get errors, or no response.";
    SITE_DOWN "site-down" Danger
        "Visitors get errors, or no response.";
    UNFINISHED_DEPLOY "unfinished-deploy" Danger
        "The data may be half migrated, so no release may write to it.";
    HELD_WRITES "held-writes" Danger
        "Visitors' writes wait, and get 503 after 55 seconds.";
    BLIND_CHECK "check-shows-no-page" Warning
        "A release whose pages all fail may pass this check, and then reaches every node.";
    FAILED_RELEASE "failed-release" Danger
        "These nodes fail their health check, and their programs serve no visitor.";
    MIXED_RELEASES "mixed-releases" Warning
        "Nodes without the current release send all requests to the primary.";
    OTHER_CLUSTER "other-cluster" Danger
        "Two clusters with the same peers take writes apart from each other.";
    NOT_REPLICATED "not-replicated" Danger
        "Only one node has these files. They are gone after a failover, or with its machine.";
    MISSING_FILES "missing-files" Danger
        "Visitors of this node do not get these files. If it lacks all new ones, its rows wait too.";
    FILES_FILL_VOLUME "files-fill-volume" Warning
        "Each node has each replicated file twice. Uploads fail once a voter is down to its \
         reserve, and a node without a vote stays behind.";
    LOCAL_FILES "files-on-one-node" Danger
        "Each machine has its own files. A visitor of another region does not get them, and a \
         deploy or a failover can lose them.";
    UNWATCHED "writes-not-watched" Warning
        "State outside the mount can go unnoticed, until a deploy or a failover loses it.";
    OWN_STORE "store-on-each-node" Warning
        "Such a program is built to run once. Each copy has its own jobs, index or cache, and does \
         not hear of the changes that other nodes make.";
    REGIONS_DIFFER "regions-differ" Danger
        "The response depends on the memory or the files of one node. A page that is private in \
         one region can be public in another.";
    FAILS_ON_REPLICAS "program-fails-on-replicas" Danger
        "Visitors of these regions wait for the primary, and these nodes cannot take its role.";
    DAMAGED_PAGES "damaged-pages" Danger
        "Queries that read these pages fail on this node.";
    NOT_WAITING "commits-do-not-wait" Danger
        "A failover can lose these commits, whatever the durability says.";
    UNUSED_DURABILITY "durability-not-in-force" Warning
        "An upgrade or a change of the files is half done. The former durability still counts.";
    MIXED_VERSIONS "mixed-versions" Warning
        "Mixed versions are for the time of an upgrade. Older nodes lack fixes and checks.";
    FAR_QUORUM "far-quorum" Warning
        "A `quorum` commit holds the database's write lock for a round trip to a majority.";
    ASYNC_LOSS "async-loss" Warning
        "With `async`, a commit returns before any other node has it.";
    LAGGING "lagging-replica" Warning
        "Its readers see old data, or wait for the primary.";
    NO_BACKUP "no-backup" Danger
        "Replicas are no backup: a DELETE without WHERE is on all of them at once. Those rows are \
         then lost for good. With the nodes' disks, all databases and uploads are lost.";
    BACKUP_FAILS "backup-fails" Danger
        "Commits that the backup lacks are lost with the disks.";
    BACKUP_IN_DATA "backup-in-data-dir" Danger
        "The backup is lost together with the databases, and fills their disk.";
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_lists_every_check_once() {
        let page = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../../docs/operate/doctor.md"
        );
        let page = std::fs::read_to_string(page).unwrap();
        let rows = page.lines().filter_map(|line| line.strip_prefix("| `"));
        let names = rows.filter_map(|row| row.split('`').next());
        let listed: Vec<&str> = names.filter(|name| !name.starts_with("litefs ")).collect();
        assert_eq!(listed, Vec::from_iter(ALL.iter().map(|check| check.id)));
    }
}
