//! The trait through which the mount reports the programs of a release that has not served yet.

/// What a program is about to do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteIntent {
    /// It opens a database for writing. If the kernel has the locks, no further intent need follow.
    Open,
    /// It locks a database, and so begins to read.
    Read,
    /// It takes the write lock of a WAL. This request can wait through a change of the role.
    Lock,
    /// It changes a database in another way.
    Write,
    /// It changes a replicated file.
    File,
}

/// Watches the programs of a deploy.
pub trait WriteGuard: Send + Sync {
    /// Returns whether a database is no part of the application.
    fn ignores(&self, database: &std::path::Path) -> bool;
    /// Returns whether [`admit`](WriteGuard::admit) has anything to do. It is quick.
    fn minds(&self, intent: WriteIntent) -> bool;
    /// Returns whether the program may go on. It may block for seconds. `thread` is the id of the
    /// program's thread, if a request to the mount names it.
    fn admit(&self, intent: WriteIntent, thread: Option<u32>) -> bool;
    /// Returns whether the entry of `exec` that runs is a migration. It is quick.
    fn runs_migration(&self) -> bool {
        false
    }
    /// Ends the programs that only the role of a replica keeps from writing. Returns whether they
    /// are gone, so that this node may become the primary. It may block for seconds.
    fn prepare_for_role(&self) -> bool {
        true
    }
    /// Returns whether the programs have lost the role under which they had the data to themselves.
    /// No primary may take their changes.
    fn is_interrupted(&self) -> bool {
        false
    }
}

impl std::fmt::Debug for dyn WriteGuard {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("WriteGuard")
    }
}
