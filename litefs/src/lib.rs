//! `litefs`: SQLite databases in a FUSE directory, replicated page by page to every node.
//!
//! Layers, top to bottom; nothing points up:
//! `cmd -> node -> proxy -> {http, volume} -> replication -> store -> db -> {ltx, sqlite, disk,
//! encryption}`.
//! Connections are made by `net -> security`, below `replication`.

pub mod clock;
pub mod cmd;
pub mod config;
pub mod db;
pub mod disk;
pub mod encryption;
pub mod exec;
pub mod exit;
pub mod history;
pub mod http;
pub mod lag;
pub mod logging;
pub mod ltx;
#[cfg(test)]
mod manual_tests;
mod mutants;
pub mod net;
pub mod node;
mod parallel;
pub mod proxy;
pub mod replication;
pub mod security;
pub mod sqlite;
pub mod store;
pub mod survivors;
pub mod volume;
pub mod watch;

/// Has a write to a connection that is gone fail, as it does in every Rust program but a test: there it ends all tests of the binary.
#[cfg(test)]
fn survive_broken_pipes() {
    // SAFETY: no handler runs, and nothing here goes by the signal.
    unsafe { libc::signal(libc::SIGPIPE, libc::SIG_IGN) };
}

/// Returns every labelled step at which `LITEFS_CRASH_AT` can kill the daemon (see [`disk`]).
#[must_use]
pub fn steps() -> Vec<disk::Step> {
    [
        db::log::steps::ALL,
        db::page_checksums::steps::ALL,
        db::steps::ALL,
        db::lost::steps::ALL,
        db::lost::discard_steps::ALL,
        store::steps::ALL,
        store::removed_steps::ALL,
        node::steps::ALL,
    ]
    .concat()
}
