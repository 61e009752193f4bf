//! Takes over the data that a program has on its volume, and gives it back: the key `adopt`.
//!
//! ```text
//! originals ─adopt─▶ originals and data.dir ─retire─▶ before-litefs/ and data.dir ─leave─▶ plain files
//! ```
//!
//! | module | job |
//! |---|---|
//! | `arrival` | decides whether a node holds data, and builds its data directory |
//! | `originals` | moves the originals aside, once a release has served |
//! | `leaving` | writes plain files to the top of each volume |
//! | `survey`, `copy` | read a tree, and copy it with recovered databases |
//! | `note` | what the data directory remembers of all this |
//!
//! - INV-VOLUME-1: litefs only reads and renames the user's files. It never replaces one.
//! - INV-VOLUME-2: a node starts with all data of its volumes, or does not start.
//! - INV-VOLUME-3: adopted data comes with a cluster id of its own. So its node joins no other
//!   cluster, and begins none beside a peer that has other data.
//! - INV-VOLUME-4: a node does not start once the originals have changed, or it has left.
//!
//! Its errors are for the operator, and no caller tells them apart.

mod arrival;
mod copy;
mod leaving;
mod note;
mod originals;
mod survey;

use std::fs::File;
use std::path::Path;

use anyhow::Context as _;
use rustix::fs::{CWD, RenameFlags, renameat_with};

pub use arrival::{adopt, adopt_nothing};
pub use leaving::leave;
pub use note::Left;
pub use originals::retire;

/// Renames without replacing anything (INV-VOLUME-1).
fn rename(from: &Path, to: &Path) -> anyhow::Result<()> {
    renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE)
        .with_context(|| format!("move {} to {}", from.display(), to.display()))
}

/// Makes all changes on the file system of a directory durable.
fn sync(dir: &Path) -> anyhow::Result<()> {
    (File::open(dir).and_then(|dir| Ok(rustix::fs::syncfs(dir)?)))
        .with_context(|| format!("sync {}", dir.display()))
}

/// Keeps nodes out of a data directory while the result lives. Fails if one runs there.
fn keep_nodes_out(data_dir: &Path) -> anyhow::Result<File> {
    let path = data_dir.join("lock");
    let lock = File::options().append(true).create(true).open(&path);
    let lock = lock.with_context(|| format!("open {}", path.display()))?;
    (lock.try_lock().ok().map(|()| lock))
        .with_context(|| format!("a node runs in {}: stop it first", data_dir.display()))
}
