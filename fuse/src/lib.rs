//! `fuse`: turns kernel requests on a mirrored directory into calls on a [`Volume`].
//!
//! The mount shows a backing directory. This crate knows inodes, names, handles and the kernel's
//! rules of passthrough and of its cache. The [`Volume`] knows whether a file is a database, its
//! WAL or an ordinary file.
//!
//! ```text
//! app -> kernel -> [fuser threads] -> MirrorFs --Op--> Volume (may refuse, or act)
//!          |                              \-> backing file (read, write, truncate, ...)
//!          \-> backing file by passthrough, or else the kernel's writeback cache (`cache`)
//! ```
//!
//! Invariants:
//! - All opens of an inode are served one way ([`Serve`]) until its last handle is gone
//!   (INV-FUSE-1); the kernel answers EIO otherwise. Only `Direct` may stand beside passthrough.
//! - File locks stay in the kernel, on the FUSE inode, unless [`MountOptions::user_space_locks`]
//!   asks for them. With that option, [`Volume::before_lock`] tells the volume about a lock
//!   before the lock is granted. Without it, [`LockTrace`] tells of the locks that were refused.
//! - The kernel keeps names for an hour, and attributes of files for [`KEEP_FILE_ATTRIBUTES`]. Code
//!   that changes the backing directory directly must report that through [`Invalidator`]. Code
//!   that reads a file which programs may write opens it as [`Current`].

mod attr;
mod bare_dir;
mod barrier;
mod cache;
mod guard;
mod inode;
mod last_resort;
mod lock_table;
mod lock_trace;
mod mirror;
mod mount;
mod notify;
mod openers;
mod openings;
mod passthrough;
mod scheduling;
mod volume;

pub use bare_dir::BareDir;
pub use barrier::Barrier;
pub use cache::holder::{also_on_main_thread, run_daemon};
pub use cache::{Current, CurrentMetadata};
pub use fuser::Errno;
pub use guard::{Guard, abort_connection, for_each_descriptor};
pub use last_resort::end_dead_connections;
pub use lock_trace::{LockTrace, LockTracing, TracedLock};
pub use mirror::KEEP_FILE_ATTRIBUTES;
pub use mount::{
    MountInfo, MountOptions, Mounted, clean_stale_mount, is_mounted, is_stale_mount, mount,
    parse_mountinfo,
};
pub use notify::{Invalidator, KnownFile};
pub use openers::{Opener, WrittenFile};
pub use passthrough::probe as probe_passthrough;
pub use volume::{
    Caller, Change, Doubt, Fields, Finish, Flow, Library, LockHolder, LockHooks, LockKind,
    LockRange, LockRequest, Op, OpenAnswer, OpenRequest, Serve, VirtualFile, Volume,
};
