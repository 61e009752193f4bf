//! `litefs`: SQLite databases in a FUSE directory, replicated page by page to every node.
//!
//! Each folder imports only from the lines below its own:
//!
//! ```text
//! cmd                 the commands
//! node                starts and stops the parts, and implements the ports of `api` and `proxy`
//! write_forwarding    programs on a replica write a borrowed database
//! cluster             elections, takeovers, handoffs, members, and quorum commits
//! proxy, exec, doctor the HTTP proxy; the programs that litefs starts; the checks for traps
//! api, mount          HTTP routes and their client; the FUSE volume
//! cut_off             ends the writes of programs that SQLite's locks cannot stop
//! replication, store  the stream between nodes; all databases of a node, and its data directory
//! db, net             one database; dialing and listening
//! encryption, traces  the keys of stored data; the spans for OpenTelemetry
//! security
//! config
//! base
//! ```
//! The crates `ltx` and `sqlite-format` have the file formats. `txlog` is the log of a database,
//! and `disk` has the file operations that a crash can interrupt.

pub mod api;
pub mod base;
mod cluster;
pub mod cmd;
pub mod config;
pub mod cut_off;
pub mod db;
#[cfg(test)]
mod docs_tests;
mod doctor;
pub mod encryption;
pub mod exec;
pub mod exit;
pub mod logging;
pub mod mount;
pub mod net;
pub mod node;
pub mod proxy;
pub mod replication;
pub mod security;
pub mod store;
mod traces;
mod write_forwarding;

/// Has a write to a connection that is gone fail, as it does in every Rust program but a test: there it ends all tests of the binary.
#[cfg(test)]
fn survive_broken_pipes() {
    // SAFETY: no handler runs, and nothing here goes by the signal.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
}

/// Returns every labelled step at which `LITEFS_CRASH_AT` can kill the daemon (see [`disk`]).
#[must_use]
pub fn steps() -> Vec<base::disk::Step> {
    [
        db::log::steps::ALL,
        db::page_checksums::steps::ALL,
        db::steps::ALL,
        db::damage::steps::ALL,
        db::diverged::steps::ALL,
        db::history::ancestors::steps::ALL,
        db::history::epochs::steps::ALL,
        db::diverged::discard_steps::ALL,
        store::steps::ALL,
        store::removed_steps::ALL,
        store::data_dir::steps::ALL,
    ]
    .concat()
}
