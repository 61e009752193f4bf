//! Finds the traps that show only once programs use a node.

use super::{Finding, checks, some_of};
use litefs_base::DbName;
use litefs_config::{Proxy, Resolved};
use litefs_deploy::PROBE_DB;
use litefs_rpc::pages::is_words;

/// What a running node has seen of its databases and its program.
#[derive(Debug, Default)]
pub struct Usage {
    /// On the primary: those of the recently written databases that have a rollback journal.
    pub in_rollback_mode: Vec<DbName>,
    /// The recently written databases whose WAL [is long](is_long_wal).
    pub with_long_wal: Vec<DbName>,
    /// The databases with diverged transactions on this node.
    pub diverged: Vec<DbName>,
    /// The program should listen at `proxy.target` by now, and does not.
    pub is_program_silent: bool,
    /// The names of this replica's pages after which the primary's program refuses each `POST`.
    pub challenge_pages: Vec<String>,
    /// The database and the program of a write that has failed on this node, as far as known.
    pub failed_write: Option<(Option<DbName>, Option<String>)>,
    /// The proxy refuses clients of other machines, because only loopback reaches the program.
    pub has_only_loopback: bool,
}

/// Returns whether a WAL is far longer than its database. SQLite's own checkpoints keep it near
/// 1,000 pages (`SQLITE_DEFAULT_WAL_AUTOCHECKPOINT`), and one transaction has each page once.
#[must_use]
pub fn is_long_wal(wal_len: u64, database_len: u64) -> bool {
    wal_len > (64 << 20) + 2 * database_len
}

pub fn check(config: &Resolved, usage: &Usage) -> Vec<Finding> {
    let rollback = usage.in_rollback_mode.first().map(|first| {
        let path = config.fuse.dir.join(first.as_str());
        // Each node of `litefs dev` has its mount elsewhere.
        let url = PROBE_DB
            .get()
            .map(|_| format!(" --url http://{}", config.http.addr));
        checks::ROLLBACK_JOURNAL.found(
            format!("not in WAL mode: {}", names(&usage.in_rollback_mode)),
            format!(
                "Run `litefs run{} --promote -- sqlite3 {} 'PRAGMA journal_mode = WAL'`, and set \
                 that mode in the program.",
                url.unwrap_or_default(),
                litefs_base::shell::word(path)
            ),
        )
    });
    let long_wal = (!usage.with_long_wal.is_empty()).then(|| {
        checks::LONG_WAL.found(
            format!("the WAL of {} is far longer than its database", names(&usage.with_long_wal)),
            "If the program sets `wal_autocheckpoint=0`, as for Litestream, take that out. Otherwise \
             end its long read transactions. `PRAGMA wal_checkpoint(TRUNCATE)` gives the room back.",
        )
    });
    let diverged = (!usage.diverged.is_empty()).then(|| {
        checks::DIVERGED.found(
            format!("a failover has left commits of {} behind", names(&usage.diverged)),
            "On that node, run `litefs lost list`. Export what you need, and then discard the entry.",
        )
    });
    let of_proxy = config.proxy.iter().flat_map(|proxy| proxied(proxy, usage));
    let failed = (usage.failed_write.as_ref())
        .map(|(db, program)| super::writes::failed(config, db.as_ref(), program.as_deref()));
    let found = [rollback, long_wal, diverged, failed]
        .into_iter()
        .chain(of_proxy);
    found.flatten().collect()
}

/// Returns the finding of a node whose checks did not end in time.
pub fn not_checked() -> Finding {
    checks::NOT_CHECKED.found(
        "the node's checks did not end in time",
        "Run `litefs doctor` again. If this stays, run `litefs doctor --config FILE` on that node.",
    )
}

fn names(databases: &[DbName]) -> String {
    some_of(databases.iter().map(DbName::as_str))
}

fn proxied(proxy: &Proxy, usage: &Usage) -> [Option<Finding>; 3] {
    let silent = usage.is_program_silent.then(|| {
        checks::SILENT_PROGRAM.found(
            format!("nothing listens at proxy.target, {}", proxy.target),
            "If the program is still starting, wait. Otherwise correct proxy.target, or see the \
             program's errors in the node's log.",
        )
    });
    let challenges = (!usage.challenge_pages.is_empty()).then(|| {
        let pages = some_of(&usage.challenge_pages);
        checks::CHALLENGES.found(
            format!("the program refuses each POST after a replica has served {pages}"),
            "If that page keeps a captcha or a login's challenge in memory, add its path to \
             proxy.always-forward.",
        )
    });
    let only_loopback = usage.has_only_loopback.then(|| {
        checks::SILENT_PROGRAM.found(
            format!(
                "visitors get 502, because only loopback reaches {}",
                proxy.target
            ),
            "Have the program listen on 127.0.0.1, or on all addresses.",
        )
    });
    [silent, only_loopback, challenges]
}

/// Returns a pattern for a path. A path may hold a key, so only the words of its first segment stay.
pub fn pattern(path: &str) -> String {
    let path = path.trim_start_matches('/');
    let (first, rest) = path.split_once('/').map_or((path, ""), |(a, _)| (a, "/*"));
    match first.trim_end_matches(|c: char| c.is_ascii_digit()) {
        _ if is_words(first) => format!("/{first}{rest}"),
        word if is_words(word) => format!("/{word}*{rest}"),
        _ => "/*".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_shows_no_more_of_a_clients_path_than_a_plain_first_segment() {
        for (path, expected) in [
            ("/", "/"),
            ("/cable", "/cable"),
            ("/issue31", "/issue*"),
            ("/reset/secret-token", "/reset/*"),
            ("/0123456789abcdef0123456789abcdef", "/*"),
            ("/k7Qx2LmZ9vT4bWn8RcYp-", "/*"),
            ("/%C3%BCber/uns", "/%C3%BCber/*"),
            ("/a`b\"", "/*"),
        ] {
            assert_eq!(pattern(path), expected);
        }
    }
}
