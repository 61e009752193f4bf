//! Decides which commits of an open deploy are its migration (INV-DEPLOY-4).
//!
//! The migration is what the entries before the server commit, and the server until it listens.
//! From then on the server may run jobs, whose commits stand for mails and payments. The same holds
//! for other processes, where the mount cannot keep them from writing.
//!
//! A server that neither listens nor ends may be running its jobs behind another port. Its commits
//! count only up to its last change of a schema.
//!
//! The node stores this proof before any such writer can commit, so it also holds after a kill.

use std::collections::BTreeMap;

use litefs_mutation::mutated;
use serde::{Deserialize, Serialize};

/// The state of one database.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct State {
    /// Its last commit.
    pub(crate) txid: u64,
    /// The checksum of its pages.
    pub(crate) checksum: u64,
    /// SQLite's schema cookie and `user_version`, unless the database is encrypted.
    pub(crate) schema: Option<u64>,
}

/// The states of all databases that have pages, by their names.
pub(crate) type States = BTreeMap<String, State>;

/// The evidence of which commits in an open deploy are its migration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Proof {
    /// The number and the time of the deploy.
    pub(crate) deploy: (u64, i64),
    before: States,
    /// The states at the server's start.
    at_server: States,
    /// The migration's commits end here. Nothing if no other writer may have begun.
    end: Option<States>,
    /// Another writer may have begun, so `end` moves no more.
    is_closed: bool,
    /// Another writer has changed a file.
    has_other_files: bool,
    /// The entries before the server have left all data as it was.
    is_setup_idle: bool,
}

impl Proof {
    /// Begins the proof of a deploy, before any of its commits.
    pub(crate) fn new(deploy: (u64, i64), before: States) -> Proof {
        Proof {
            deploy,
            before,
            ..Proof::default()
        }
    }

    /// Returns whether the migration is over.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Returns whether the databases have the pages from before the deploy. A tool that only takes
    /// and frees a lock in a table leaves those.
    pub(crate) fn is_unchanged(&self, now: &States) -> bool {
        let is_same = |(now, then): (&State, &State)| now.checksum == then.checksum;
        now.keys().eq(self.before.keys()) && now.values().zip(self.before.values()).all(is_same)
    }

    /// Notes that the server is about to start.
    pub(crate) fn before_server(&mut self, now: States, has_changed_files: bool) {
        self.is_setup_idle = !has_changed_files && self.is_unchanged(&now);
        self.at_server = now.clone();
        self.extend(now);
    }

    /// Notes that the server ran without its port when the databases were in these states.
    pub(crate) fn note_booting(&mut self, then: &States) {
        let is_same = |end: &States| then.len() == end.len() && has_schemas(then, end);
        if !self.end.as_ref().is_some_and(is_same) {
            self.extend(then.clone());
        }
    }

    /// Notes that all commits up to these states are the migration's.
    pub(crate) fn extend(&mut self, then: States) {
        if !self.is_closed {
            self.end = Some(then);
        }
    }

    /// Notes that the server listens, which it did not yet in the `earlier` states. A server that
    /// migrates by itself does so until just before that, so a prompt look includes the present.
    pub(crate) fn note_listening(&mut self, earlier: Option<States>, now: States, is_prompt: bool) {
        earlier.into_iter().for_each(|then| self.extend(then));
        if is_prompt && !has_schemas(&now, &self.at_server) {
            self.extend(now.clone());
        }
        self.close(now);
    }

    /// Notes that the server has ended, and was never seen to listen. It was still deaf in the
    /// `deaf` states. Since then it may have listened and run a job, unless commits were checked.
    pub(crate) fn note_crash(&mut self, deaf: Option<States>, now: States, is_checked: bool) {
        let has_migrated = now.len() != self.at_server.len() || !has_schemas(&now, &self.at_server);
        let end = if is_checked || has_migrated {
            Some(now)
        } else {
            deaf
        };
        end.into_iter().for_each(|end| self.extend(end));
    }

    /// Notes that another writer may commit from now on.
    pub(crate) fn close(&mut self, now: States) {
        self.end.get_or_insert(now);
        self.is_closed = true;
    }

    /// Notes that another writer changes a file.
    pub(crate) fn note_other_file(&mut self) {
        self.has_other_files = true;
    }

    /// Notes that the undo begins. Its own commits are no other writer's.
    pub(crate) fn before_undo(&mut self) {
        (self.end, self.is_closed, self.is_setup_idle) = (None, false, false);
    }

    /// Returns whether anything but the migration has written. A power cut may have taken the last
    /// commits.
    pub(crate) fn has_others(&self, now: &States) -> bool {
        let is_within = |end: &States| {
            let is_earlier = |(now, end): (&State, &State)| now.txid <= end.txid;
            now.keys().eq(end.keys()) && now.values().zip(end.values()).all(is_earlier)
        };
        self.has_other_files || !self.end.as_ref().is_none_or(is_within)
    }

    /// Returns whether the commits show any sign of a migration. Without one they stay, and the
    /// current release goes on.
    pub(crate) fn has_migration(&self, now: &States) -> bool {
        !self.is_setup_idle || !has_schemas(now, &self.before)
    }

    /// Returns whether there is a migration, and nothing else has written.
    pub(crate) fn may_undo(&self, now: &States) -> bool {
        self.has_migration(now) && !self.has_others(now) || mutated!(JobsUndone)
    }
}

/// Returns whether all earlier databases still have their schemas.
fn has_schemas(now: &States, earlier: &States) -> bool {
    earlier.iter().all(|(name, then)| {
        now.get(name).is_some_and(|now| {
            now.txid == then.txid || now.schema.is_some() && now.schema == then.schema
        })
    })
}
