//! Waits for SQLite's locks during an import, an export, a restore or an undo.

use std::time::{Duration, Instant};

use rusqlite::backup::{Backup, StepResult};

use litefs_base::wait::{Wait, WaitError};

/// How long they wait for one lock.
pub(super) const BUSY_TIMEOUT: Duration = Duration::from_secs(10);

/// Begins a wait with short pauses. Programs that write all the time leave a lock free for
/// microseconds only, which SQLite's own timeout seldom meets with its growing sleeps.
pub(super) fn wait_for_lock<'a>(deadline: Instant) -> Wait<'a, 0> {
    Wait::poll(Duration::from_micros(200)).by(deadline)
}

/// Makes a busy handler that gives each lock its own deadline, which `pause` gets. SQLite counts
/// the looks at each lock from 0 (sqlite.org/c3ref/busy_handler.html).
pub(super) fn busy_handler(
    patience: Duration,
    pause: impl Fn(Instant) -> Result<(), WaitError>,
) -> impl FnMut(i32) -> bool {
    let mut began = Instant::now();
    move |look_index| {
        if look_index == 0 {
            began = Instant::now();
        }
        pause(began + patience).is_ok()
    }
}

/// Copies so many pages, or with -1 all that are left. SQLite does not call the busy handler where
/// that could deadlock, so this tries again too.
pub(super) fn step(
    backup: &Backup<'_, '_>,
    page_count: i32,
    pause: impl Fn(Instant) -> Result<(), WaitError>,
) -> rusqlite::Result<()> {
    let deadline = Instant::now() + BUSY_TIMEOUT;
    while !matches!(
        backup.step(page_count)?,
        StepResult::Done | StepResult::More
    ) {
        pause(deadline).map_err(|_| {
            let busy = rusqlite::ffi::Error::new(rusqlite::ffi::SQLITE_BUSY);
            rusqlite::Error::SqliteFailure(busy, Some("database is locked".into()))
        })?;
    }
    Ok(())
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "tests let time pass")]
mod tests {
    use rusqlite::{Connection, ErrorCode};

    use super::*;

    #[test]
    fn the_wait_for_a_writer_ends_on_time_although_each_look_is_slow() {
        let (patience, began) = (Duration::from_secs(1), Instant::now());
        let mut handler = busy_handler(patience, |deadline| wait_for_lock(deadline).block());
        for look_index in (0..).take_while(|index| handler(*index)) {
            assert!(look_index <= 100, "it waits on after {:?}", began.elapsed());
            std::thread::sleep(patience / 100);
        }
        assert!(began.elapsed() >= patience);
        assert!(handler(0), "the next lock gets its own time");
    }

    #[test]
    fn a_copy_behind_a_writer_ends_with_the_role() {
        let dir = tempfile::tempdir().unwrap();
        let [from, writer, mut to] =
            ["a", "b", "b"].map(|name| Connection::open(dir.path().join(name)).unwrap());
        writer.execute_batch("BEGIN IMMEDIATE").unwrap();
        let (pause, began) = (|_| Err(WaitError::RoleLost), Instant::now());
        to.busy_handler(Some(busy_handler(BUSY_TIMEOUT, pause)))
            .unwrap();
        let error = step(&Backup::new(&from, &mut to).unwrap(), 0, pause).unwrap_err();
        assert_eq!(error.sqlite_error_code(), Some(ErrorCode::DatabaseBusy));
        assert!(began.elapsed() < BUSY_TIMEOUT);
    }
}
