//! The trait through which the mount borrows databases from the primary (see `write_forwarding`).

use std::sync::Arc;

use litefs_ltx::Pos;

use litefs_base::DbName;
use litefs_db::Db;
use litefs_protocol::loans::lending::BlockingLoan;

/// Borrows databases from the primary for programs of this node.
pub trait Loans: Send + Sync {
    /// Handles a program's open of a halt lock. Returns once the lock is in the right state. Uses
    /// the mount.
    fn lock_opened(&self, db: &Arc<Db>, thread: u32);
    /// Handles a program's close of a halt lock.
    fn lock_closed(&self, db: &Db);
    /// Returns whether [`Loans::wanted`] must hear of a write lock although the database is
    /// writable. It is quick, and does not use the mount.
    fn follows_writers(&self, db: &Db) -> bool;
    /// Hears that a thread without the library of `sqlite-preload` opens a wal-index. It is quick.
    fn index_opened(&self, thread: u32);
    /// Returns the loans of this primary that have kept a writer out for too long.
    fn blocking(&self) -> Vec<BlockingLoan>;
    /// Borrows a database that a program is about to write. Returns once it is writable, or after a
    /// timeout. Uses the mount. `process` and `thread` are the program's ids. The library tells no
    /// `process`, and is heard only for a writer.
    fn wanted(&self, db: &Arc<Db>, process: u32, thread: u32);
    /// Borrows a database for litefs itself, or on the primary gets it back. It may not be
    /// writable afterwards. A loan lasts while the result lives, unless another node wants it.
    fn obtain_for_node(&self, db: &Arc<Db>) -> Option<Arc<()>>;
    /// Returns whether this replica gets no loan until it has another release.
    fn is_barred(&self) -> bool;
    /// Has the primary make a database of a replicated file. Returns `false` if it has no such
    /// file. The database may not have arrived here yet.
    ///
    /// # Errors
    /// Why no primary has answered.
    fn adopt(&self, name: &DbName) -> Result<bool, String>;
    /// Returns whether this node has a loan of a database, and has not lost it.
    fn lasts(&self, db: &Db) -> bool;
    /// Sends the primary the commits that it lacks, and the pending commit that begins at `before`.
    ///
    /// Returns whether the primary accepted them. The pending commit is then logged here too.
    /// Otherwise it is forgotten or in doubt, and its program must get an error.
    fn commit(&self, db: &Arc<Db>, before: Pos) -> bool;
}

impl std::fmt::Debug for dyn Loans {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Loans")
    }
}
