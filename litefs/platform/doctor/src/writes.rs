//! The findings about the writes of programs on a replica.

use std::time::Duration;

use super::{Finding, checks};
use litefs_base::DbName;
use litefs_base::page_locks::Pages;
use litefs_config::{Resolved, WriteForwarding};

/// Fewer pages say little about a program.
const LEAST_PAGE_COUNT: u64 = 100;

/// Returns a finding if served locks take a tenth of the pages' time. A lock and its unlock are two
/// requests of the mount.
pub fn slow_locks(pages: Pages, request_time: impl FnOnce() -> Duration) -> Option<Finding> {
    let request_time = (pages.count >= LEAST_PAGE_COUNT).then(request_time)?;
    let lock_ns = 2 * u128::from(pages.lock_count) * request_time.as_nanos();
    let percent = (100 * lock_ns).checked_div(pages.time.as_nanos())?;
    (percent >= 10).then(|| {
        checks::SLOW_LOCKS.found(
            "locks take a tenth of a page's time, or more".to_owned(),
            "Write `write-forwarding: sqlite-preload`, unless the program is static, or in Go \
             without cgo.",
        )
    })
}

pub fn without_library(program: &str) -> Finding {
    checks::NO_LIBRARY.found(
        format!("{program} has opened a database without the library of `sqlite-preload`"),
        "Start a shell or a job with `litefs run -- CMD`, and keep LD_PRELOAD. For a static \
         program, or Go without cgo, write `write-forwarding: sqlite` on every node.",
    )
}

/// Returns the finding of a node that serves the locks, although its setting asks for the kernel's.
pub fn slow_queries(why: &str) -> Finding {
    checks::SLOW_QUERIES.found(
        format!("litefs has no place for the library of `sqlite-preload`: {why}"),
        "Let only this user write one of those directories, and mount it without noexec. To accept \
         the cost, write `write-forwarding: sqlite`.",
    )
}

pub(super) fn failed(config: &Resolved, db: Option<&DbName>, program: Option<&str>) -> Finding {
    let program = program.unwrap_or("a program");
    let db = db.map_or("its database", DbName::as_str);
    let or = match config.exec.last().is_some_and(|it| !it.if_primary) {
        true => " If you cannot change it, add `if-primary: true` to its entry in exec.",
        false => "",
    };
    match config.write_forwarding {
        WriteForwarding::Off => checks::FAILED_WRITE.found(
            format!("{program} could not write {db} on a replica"),
            "Add `write-forwarding: sqlite` on every node. If a worker makes these writes, give it \
             an entry of its own in exec, with `if-primary: true`.",
        ),
        WriteForwarding::Preload => checks::FAILED_WRITE.found(
            format!("{program} gave up a write of {db}, while another node had the database"),
            format!(
                "Start a shell or a job with `litefs run -- CMD`. Give the program a busy timeout, \
                 and begin its transactions with BEGIN IMMEDIATE.{or}"
            ),
        ),
        _ if program == "sqlite3" => checks::FAILED_WRITE.found(
            format!("the shell sqlite3 gave up a write of {db} on a replica"),
            "It has no busy timeout. Start it as `sqlite3 -cmd '.timeout 10000' FILE`.",
        ),
        WriteForwarding::Blocking => checks::FAILED_WRITE.found(
            format!("{program} gave up a write of {db}, while another node had the database"),
            format!(
                "Give the program a busy timeout, and begin its transactions with BEGIN \
                 IMMEDIATE.{or}"
            ),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locks_are_named_once_they_take_a_tenth_of_the_time_of_enough_pages() {
        for (count, lock_count, is_named) in
            [(100, 5000, true), (100, 4999, false), (99, 9000, false)]
        {
            let time = Duration::from_secs(1);
            let found = slow_locks(
                Pages {
                    count,
                    time,
                    lock_count,
                },
                || Duration::from_micros(10),
            );
            assert_eq!(
                found.is_some(),
                is_named,
                "{count} pages, {lock_count} locks"
            );
        }
    }
}
