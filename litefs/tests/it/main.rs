//! Tests against the real things: SQLite, and other programs that read what we write.

#![expect(clippy::disallowed_methods, reason = "tests let time pass")]
#![expect(clippy::unwrap_used, reason = "a helper of a test may fail the test")]

mod addresses;
mod adoption;
mod api;
mod apps;
mod backups;
mod bad_frames;
mod beside_data;
mod callers;
mod changes;
mod cli_cluster;
mod clients;
mod confinement;
mod crash;
mod damaged_files;
mod damaged_pages;
mod dead_mounts;
mod defaults;
mod doubts;
mod election;
mod encryption;
mod exclusive;
mod failover;
mod far_replicas;
mod faults;
mod fences;
mod files;
mod first_start;
mod founding;
mod harness;
mod held_commits;
mod hidden;
mod history;
mod idle_databases;
mod ill;
mod incidents;
mod killed_writers;
mod kills;
mod large;
mod last_connection;
mod layout;
mod limits;
mod litefs_habits;
mod litestream;
mod loan_faults;
mod loan_reports;
mod loans;
mod lockless;
mod lost;
mod manual;
mod modes;
mod names;
mod new_databases;
mod nobody;
mod nodes;
mod old_kernels;
mod permissions;
mod placement;
mod places;
mod power;
mod preload;
mod programs;
mod proxy;
mod quiet_commits;
mod recovery;
mod refused_locks;
mod regions;
mod releases;
mod removed;
mod replica_files;
mod restores;
mod roles;
mod rollback_replica;
mod scale;
mod security;
mod sleep;
mod slow_disks;
mod small_machines;
mod stand_ins;
mod story;
mod survivors;
mod tools;
mod twins;
mod unreplicated;
mod upgrade;
mod verdicts;
mod volumes;
mod voters;
mod witness;
mod write_orders;
mod writeback;

use std::path::PathBuf;

/// Finds a program by the path in `$variable`, in `$PATH`, or in target/tools/bin, in this order;
/// where there is none, says that the test is skipped.
fn find_program(name: &str, variable: &str) -> Option<PathBuf> {
    let named = std::env::var_os(variable).map(PathBuf::from);
    let path = std::env::var_os("PATH").unwrap_or_default();
    let tools = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join("../tools/bin");
    let found = named.into_iter().chain(
        std::env::split_paths(&path)
            .chain([tools])
            .map(|dir| dir.join(name)),
    );
    let found = found.into_iter().find(|path| path.is_file());
    if found.is_none() {
        litefs_testkit::note_skip(&format!(
            "no {name} in ${variable}, $PATH or target/tools/bin"
        ));
    }
    found
}
