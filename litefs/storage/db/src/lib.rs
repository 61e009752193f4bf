//! One database of a node. A primary captures its commits, and a replica applies them.
//!
//! ```text
//! primary:  WAL ─(hook or inotify)─▶ primary::wal ─────┐
//!           journal ─(commit point)─▶ primary::journal ┼─▶ primary::commit ─▶ log ─▶ published
//!           any other write ─▶ primary::full_scan ─────┘
//! replica:  stream ─▶ replica::apply ─▶ log ─▶ a WAL for readers, or the file itself
//! ```
//!
//! [`Db`] owns all components of a database. Role structs, such as [`Primary`] and [`Replica`],
//! borrow only the components that they need (see `database`). In the table below, no module
//! imports from a row above its own. `primary` and `replica` do not import each other.
//!
//! | module | job |
//! |---|---|
//! | `undo` | takes the database back to the savepoint |
//! | `snapshot` | copies pages to a node that the log cannot bring up to date |
//! | `snapshot_file` | gives the file for incoming pages to one snapshot at a time |
//! | `tap_reader` | gives ranges and old pages to the feed of changes |
//! | `database`, `receive`, `drop`, `adopted` | [`Db`] itself |
//! | `recovery` | makes files and log agree at a start |
//! | `confirmed` | the one answer to "which commits are confirmed" |
//! | `write_access`, `maintenance`, `repair` | change the role; maintain the log; restore pages |
//! | `state` | the lock, and the two states that it guards |
//! | `primary`, `replica` | capture each COMMIT; apply ranges and serve readers |
//! | `tap_recorder` | records each range for the feed of changes, while there is one |
//! | `role_lock`, `old_pages` | one role's view of the lock; the pages before a commit |
//! | `history`, `programs`, `damage` | the log and its readers; the programs; the damaged pages |
//! | `status`, `activity` | the state that needs no lock; counters |
//! | `gate` | what is confirmed, with `durability: gated` |
//! | `tap` | the queue of recorded ranges |
//! | `diverged` | saves transactions that the new primary lacks |
//! | `uncaptured` | writes that cannot be captured, until they are named as a problem |
//! | `files` | paths, markers, and reads of the files |
//! | `context` | the state that a node's databases share |
//! | `savepoint`, `former_pages` | a state to go back to; the pages that have changed since |
//! | `gating` | the marks for which the output of programs waits |
//! | `in_use` | the databases that marks and tokens have to look at |
//! | `emptiness` | the evidence that a database has no pages on the primary either |
//! | `page_checksums`, `log` | the checksum of each page; the crate `txlog` |
//! | `error`, `steps` | errors, and labels of disk writes |
//!
//! Invariants:
//!
//! - INV-DB-1: `pos`, page checksums and log end agree whenever the lock of `Inner` is free.
//! - INV-DB-2: a frame of the WAL is in the log before the WAL can be reset, truncated or removed.
//! - INV-DB-3: after a power cut, files that are newer than the log win over it, and files that are
//!   older are healed from it.
//! - INV-DB-4: on a replica only litefs writes the WAL and the wal-index: while it serves a WAL, it
//!   holds WRITE and keeps the index valid.
//! - INV-DB-5: on a replica a range is in the log before any page of it is in the database.
//! - INV-DB-6: an older state of the file is never captured as a newer one (`primary::wal_round`).
//!
//! This code is synchronous. One lock, `Db::state`, guards the state of a database. INV-ROLE-2
//! (`write_access::revoke`) says when a thread may use the mount under it.
//! docs/internals/concurrency.md lists all locks.
//!
//! This crate knows `ranges` and `protocol`, but no other database, no connection and no
//! litefs.yml.

mod activity;
mod adopted;
mod bad_frame;
mod confirmed;
mod context;
pub mod damage;
mod database;
pub mod diverged;
mod drop;
pub mod emptiness;
mod error;
pub mod files;
pub mod former_pages;
mod gate;
pub mod gating;
pub mod history;
pub mod in_use;
mod maintenance;
mod old_pages;
pub mod page_checksums;
mod placed;
mod primary;
mod programs;
mod receive;
mod recovery;
pub mod repair;
mod replica;
mod role_lock;
mod role_view;
mod savepoint;
mod snapshot;
mod snapshot_file;
mod state;
mod status;
pub mod steps;
mod tap;
mod tap_reader;
mod tap_recorder;
mod uncaptured;
pub mod undo;
pub mod write_access;

use files::{content::Content, markers::Marker, stamp::Stamp, view::View};
use page_checksums::PageChecksums;
use primary::writable::Writable;
use recovery::Recovery;
use replica::read_only::ReadOnly;
use state::{Inner, State};

pub use activity::Activity;
pub use context::{
    CommitWait, Hooks, LoggedDb, MountState, NodeContext, NodeDirs, NodeRole, OnDiverged,
    OnPosition, Repairs,
};
pub use damage::Damage;
pub use database::Db;
pub use drop::Ended;
pub use error::{Busy, DbError, NO_HEADER_ADVICE};
pub use files::stamp::COARSE_TICK;
pub use files::{DbFiles, paths::DbPaths};
pub use gate::Gate;
pub use history::{History, retention::ReadPosition};
pub use litefs_protocol::role::RoleState;
use litefs_ranges::diverged_entry;
pub use litefs_ranges::{packed, range};
pub use litefs_txlog as log;
pub use maintenance::{LogLimit, Maintenance};
pub use placed::PlacedFiles;
pub use primary::pending::is_same_file;
pub use primary::{
    Primary,
    at_sync::{AtSync, Synced},
    full_scan::Scanned,
    keeper::Keeper,
};
pub use programs::{Programs, QuietMark};
pub use range::Published;
pub use range::from_log as record_from_log;
pub use recovery::Trust;
pub use repair::Repair;
pub use replica::Replica;
pub use savepoint::{Savepoint, Shortcut};
pub use snapshot::{IncomingSnapshot, OutgoingSnapshot, copy_state};
pub use status::{Attention, Status};
pub use tap::{TapRoom, TappedRange};
pub use tap_reader::TapReader;
pub use uncaptured::UNCAPTURED_ADVICE;
pub use write_access::WriteAccess;
