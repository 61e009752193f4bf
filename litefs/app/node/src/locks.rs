//! Chooses who serves the locks of SQLite: the kernel or the daemon.

use std::sync::Arc;

use litefs_config::{Resolved, Role, WriteForwarding};

/// How the daemon learns that a program wants to write.
#[derive(Debug, Clone)]
pub(crate) enum Locks {
    /// They stay in the kernel, which reports those that it refuses.
    Traced(Arc<litefs_fuse::LockTracing>),
    /// The daemon serves them all. `why` says what keeps them from the kernel, unless that was asked for.
    Served { why: Option<String> },
    /// They stay in the kernel. The library in the programs tells of their write locks, and the
    /// kernel of those that it refuses, if it can.
    Told(Option<Arc<litefs_fuse::LockTracing>>),
    /// They stay in the kernel, and the daemon hears of none.
    Unseen,
}

impl Locks {
    pub(crate) fn choose(config: &Resolved) -> Locks {
        let has_proxy = config.proxy.as_ref().is_some_and(|it| !it.is_primary_only);
        match (config.write_forwarding, config.lease.role) {
            (_, Role::Witness) => Locks::Unseen,
            (WriteForwarding::Blocking, _) => Locks::Served { why: None },
            (WriteForwarding::Preload, _) => {
                match litefs_exec::preload::install(Some(&config.data.dir)) {
                    Ok(()) => Locks::Told(litefs_fuse::LockTracing::probe().ok()),
                    Err(why) => Locks::Served { why: Some(why) },
                }
            }
            // Other nodes refuse a write before it takes a lock, or never.
            (WriteForwarding::Off, Role::Candidate) if has_proxy => {
                litefs_fuse::LockTracing::probe().map_or(Locks::Unseen, Locks::Traced)
            }
            (WriteForwarding::Off, _) => Locks::Unseen,
        }
    }

    pub(crate) fn are_served(&self) -> bool {
        matches!(self, Locks::Served { .. })
    }
}
