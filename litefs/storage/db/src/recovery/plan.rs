//! Decides which steps recover a database, and in which order. It does no I/O.

use crate::Trust;

/// The role in which a database is opened.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Primary,
    /// The node died as a replica, which logs a range before it writes the pages.
    NewPrimary,
    Replica,
}

/// The state of the log. A later value is worse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LogHealth {
    Whole,
    /// Records that were not synced are damaged, as a power cut may leave them.
    DamagedByPowerCut,
    Damaged,
    /// The damage took the newest records, which other nodes may have.
    EndLost,
}

/// What a start finds. The last five fields say which markers exist; all combinations can occur.
#[derive(Debug, Clone, Copy)]
pub(super) struct Found {
    pub(super) trust: Trust,
    pub(super) role: Role,
    pub(super) log: LogHealth,
    pub(super) is_log_empty: bool,
    pub(super) has_checksums: bool,
    pub(super) is_healing: bool,
    pub(super) is_lent: bool,
    pub(super) is_replaced: bool,
    pub(super) is_installing: bool,
    pub(super) is_diverged_saved: bool,
}

/// One step of a recovery. Each can be repeated after a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Leaves out the TXIDs that lost records may have had.
    SkipTxids,
    /// Finishes an interrupted snapshot, before any page is read (INV-INSTALL-1).
    FinishSnapshot,
    /// Removes unfinished entries of diverged transactions.
    CleanDiverged {
        keeps_marker: bool,
    },
    /// Keeps a transaction over several databases that was being logged (INV-SUPER-2).
    FinishCommit,
    /// Rolls a hot journal back.
    RollBack,
    /// Leaves the files alone, because a program may be in the middle of a transaction.
    LeaveToCapture,
    /// Makes files and log agree. The newer wins, unless the log is known to be right.
    ComparePrimary {
        trust: Trust,
        is_log_right: bool,
    },
    /// Makes durable what the node wrote as a replica (INV-ROLE-7).
    SyncFiles,
    /// Copies a file that was replaced while litefs was stopped (INV-FILE-1).
    KeepChangedFile,
    /// Makes the files agree with the log.
    CompareReplica {
        is_trusted: bool,
    },
    EndHealing,
    EndLoan,
    /// Makes the position known.
    Publish,
    /// Moves the files aside if the rest of the log shows no page. Only the log could tell which
    /// pages they lack.
    MoveFilesAside,
}

pub(super) fn plan(found: &Found) -> Vec<Step> {
    let is_primary = found.role != Role::Replica;
    let is_healing = found.is_healing || is_primary && found.is_lent;
    let is_sound =
        found.log == LogHealth::Whole && found.has_checksums && !is_healing && !found.is_replaced;
    let trust = if is_sound {
        found.trust
    } else {
        Trust::Nothing
    };
    let mut steps = Vec::new();
    let mut add = |is_needed: bool, step| steps.extend(is_needed.then_some(step));
    add(
        is_primary && found.log == LogHealth::EndLost,
        Step::SkipTxids,
    );
    add(found.is_installing, Step::FinishSnapshot);
    let keeps_marker = !is_primary && found.is_diverged_saved;
    add(true, Step::CleanDiverged { keeps_marker });
    if found.trust == Trust::Running {
        add(true, Step::LeaveToCapture);
    } else if is_primary {
        let is_log_right = is_healing || found.role == Role::NewPrimary;
        // A power cut may bring the mark of a commit back that was refused, and half undone.
        add(found.trust != Trust::Nothing, Step::FinishCommit);
        add(true, Step::RollBack);
        add(
            true,
            Step::ComparePrimary {
                trust,
                is_log_right,
            },
        );
        add(found.role == Role::NewPrimary, Step::SyncFiles);
    } else {
        // Without a log, the files that have the database's names are not its own.
        add(!found.is_log_empty, Step::RollBack);
        add(trust == Trust::CleanEnd, Step::KeepChangedFile);
        let is_trusted = trust.covers_files();
        add(true, Step::CompareReplica { is_trusted });
    }
    add(is_healing, Step::EndHealing);
    add(found.is_lent, Step::EndLoan);
    add(true, Step::Publish);
    let is_log_cut = found.log == LogHealth::DamagedByPowerCut;
    add(!is_primary && is_log_cut, Step::MoveFilesAside);
    steps
}

#[cfg(test)]
mod tests {
    use super::Step::*;
    use super::*;
    use crate::Trust::{CleanEnd, Nothing, PageCache, Running};

    const PRIMARY: Found = Found {
        trust: PageCache,
        role: Role::Primary,
        log: LogHealth::Whole,
        is_log_empty: false,
        has_checksums: true,
        is_healing: false,
        is_lent: false,
        is_replaced: false,
        is_installing: false,
        is_diverged_saved: false,
    };
    const REPLICA: Found = Found {
        role: Role::Replica,
        ..PRIMARY
    };

    #[test]
    #[rustfmt::skip]
    fn each_finding_has_its_steps() {
        let clean = CleanDiverged { keeps_marker: false };
        let newer_wins = |trust| ComparePrimary { trust, is_log_right: false };
        let log_wins = |trust| ComparePrimary { trust, is_log_right: true };
        let replica = |is_trusted| CompareReplica { is_trusted };
        let log = LogHealth::DamagedByPowerCut;
        let table: &[(Found, &[Step])] = &[
            (PRIMARY, &[clean, FinishCommit, RollBack, newer_wins(PageCache), Publish]),
            (Found { trust: Nothing, ..PRIMARY }, &[clean, RollBack, newer_wins(Nothing), Publish]),
            (Found { has_checksums: false, ..PRIMARY },
                &[clean, FinishCommit, RollBack, newer_wins(Nothing), Publish]),
            (Found { is_replaced: true, is_diverged_saved: true, ..PRIMARY },
                &[clean, FinishCommit, RollBack, newer_wins(Nothing), Publish]),
            (Found { log: LogHealth::EndLost, ..PRIMARY },
                &[SkipTxids, clean, FinishCommit, RollBack, newer_wins(Nothing), Publish]),
            (Found { is_healing: true, ..PRIMARY },
                &[clean, FinishCommit, RollBack, log_wins(Nothing), EndHealing, Publish]),
            (Found { is_lent: true, ..PRIMARY },
                &[clean, FinishCommit, RollBack, log_wins(Nothing), EndHealing, EndLoan, Publish]),
            (Found { role: Role::NewPrimary, is_installing: true, ..PRIMARY },
                &[FinishSnapshot, clean, FinishCommit, RollBack, log_wins(PageCache), SyncFiles,
                    Publish]),
            (Found { trust: Running, has_checksums: false, ..PRIMARY },
                &[clean, LeaveToCapture, Publish]),
            (REPLICA, &[clean, RollBack, replica(true), Publish]),
            (Found { trust: CleanEnd, ..REPLICA },
                &[clean, RollBack, KeepChangedFile, replica(true), Publish]),
            (Found { log: LogHealth::EndLost, ..REPLICA },
                &[clean, RollBack, replica(false), Publish]),
            (Found { is_lent: true, ..REPLICA },
                &[clean, RollBack, replica(true), EndLoan, Publish]),
            (Found { is_diverged_saved: true, ..REPLICA },
                &[CleanDiverged { keeps_marker: true }, RollBack, replica(true), Publish]),
            (Found { trust: Nothing, log, is_log_empty: true, ..REPLICA },
                &[clean, replica(false), Publish, MoveFilesAside]),
            (Found { trust: Nothing, log, ..REPLICA },
                &[clean, RollBack, replica(false), Publish, MoveFilesAside]),
        ];
        for (found, steps) in table {
            assert_eq!(plan(found), *steps, "{found:?}");
        }
    }
}
