//! `litefs`: SQLite databases in a FUSE directory, replicated page by page to every node.
//!
//! Layers, top to bottom; nothing points up:
//! `cmd -> node -> proxy -> {http, volume} -> replication -> store -> db -> {ltx, sqlite, disk,
//! encryption}`.
//! Connections are made by `net -> security`, below `replication`.

pub mod api;
pub mod base;
pub mod cmd;
pub mod config;
pub mod db;
pub mod encryption;
pub mod exec;
pub mod exit;
pub mod logging;
#[cfg(test)]
mod manual_tests;
pub mod mount;
pub mod net;
pub mod node;
pub mod proxy;
pub mod replication;
pub mod security;
pub mod store;
pub mod survivors;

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
        db::diverged::steps::ALL,
        db::diverged::discard_steps::ALL,
        store::steps::ALL,
        store::removed_steps::ALL,
        node::steps::ALL,
    ]
    .concat()
}
