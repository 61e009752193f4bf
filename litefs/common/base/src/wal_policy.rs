//! When a replica shows a database with a rollback journal in WAL mode (adr/0002).

/// The values of `fuse.replica-wal`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum WalPolicy {
    /// Once readers hold up replication.
    #[default]
    Auto,
    /// From the first open on.
    Always,
    /// Replication waits for readers instead.
    Avoid,
}
