//! Finds and restores damaged pages while programs use the database. `db::damage` documents the
//! invariants.
//!
//! | module | job |
//! |---|---|
//! | `check` | compares pages with their checksums |
//! | `inverted` | finds the pages that earlier versions have damaged |
//! | `mend` | finds good copies on this node, and writes them into the file |

mod check;
mod inverted;
mod mend;

pub(crate) use inverted::is_plain;

use parking_lot::RwLock;

use crate::log::Log;
use crate::{Damage, DbFiles, DbPaths, NodeContext, Primary, Programs, State, Status};
use litefs_base::DbName;

pub use check::Checked;
pub use mend::BATCH_LEN;

/// Checks and restores the pages of one database, in either role.
pub struct Repair<'a> {
    pub(super) name: &'a DbName,
    pub(super) paths: &'a DbPaths,
    pub(super) node: &'a NodeContext,
    pub(super) files: &'a DbFiles,
    pub(super) log: &'a Log,
    pub(super) status: &'a Status,
    pub(super) programs: &'a Programs,
    pub(super) damage: &'a Damage,
    pub(super) state: &'a State,
    pub(super) revoking: &'a RwLock<()>,
    pub(super) primary: Primary<'a>,
}
