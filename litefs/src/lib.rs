//! `litefs`: SQLite databases in a FUSE directory, replicated page by page to every node.
//!
//! This package has the program, and the tests that start nodes. The code is in the folders beside
//! `src`, one for each layer (docs/internals/architecture.md). This library names the parts that
//! those tests, the benchmarks and the fuzz targets use.

pub use litefs_base as base;
pub use litefs_config as config;
pub use litefs_db as db;
pub use litefs_exec as exec;
pub use litefs_protocol as protocol;
pub use litefs_proxy as proxy;
pub use litefs_rpc as rpc;
pub use litefs_security as security;
pub use litefs_security::encryption;
pub use litefs_store as store;
pub use litefs_stream as stream;

/// Returns every labelled step at which `LITEFS_CRASH_AT` can kill the daemon (see [`base::disk`]).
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
