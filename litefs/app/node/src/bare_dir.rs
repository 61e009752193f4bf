//! Watches the directory below the mount. Files written there are hidden from other programs, and
//! are not replicated.
//!
//! Where the directory can be made immutable ([`litefs_fuse::BareDir`]), such a write fails.
//! Elsewhere the node can only log it.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::sync::Arc;

use litefs_base::files::is_database;
use litefs_db::NodeContext;

pub(super) struct Below {
    node: Arc<NodeContext>,
    /// Names that were there before, or that were told of.
    known: BTreeSet<OsString>,
}

impl Below {
    pub(super) fn new(node: Arc<NodeContext>) -> Below {
        let names = node.mount.bare.get().and_then(|bare| bare.names().ok());
        Below {
            known: names.into_iter().flatten().collect(),
            node,
        }
    }

    /// Looks for databases that are new.
    pub(super) fn look(&mut self) {
        let Some(bare) = self.node.mount.bare.get() else {
            return;
        };
        bare.renew();
        for name in bare.names().unwrap_or_default() {
            let path = bare.path_of(&name);
            if !self.known.contains(&name) && path.is_some_and(|path| is_database(&path)) {
                tracing::error!(
                    mount = %self.node.dirs.mount.display(), database = %name.to_string_lossy(),
                    "a program wrote a database into the directory below the mount, where no \
                     other program sees it: the program does not see the mount. Start its \
                     container after litefs, or bind the parent directory as `rslave`"
                );
                self.known.insert(name);
            }
        }
    }
}
