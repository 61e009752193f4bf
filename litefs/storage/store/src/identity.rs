//! Decides at the start whether a data directory is still the node that it was.
//!
//! | the directory | the node |
//! |---|---|
//! | has lost `node-id` or Raft's files, or those are damaged | is a new member of the same cluster |
//! | is barred: it has met its original, or the cluster has expelled it | does not start |
//! | was last used at another address | must show that it is no copy (`cluster::identity`) |
//! | is barred or at another address, with `lease.if-copied: new-node` | is new; at another address it also forgets its cluster |
//!
//! The databases stay in every case.

use std::fs;
use std::path::Path;

use anyhow::Context;

use super::data_dir::DataDir;
use litefs_base::disk::{Disk, RealDisk};
use litefs_base::files::{if_found, read_small};
use litefs_config::IfCopied;

/// What to do with a data directory that must not be the node that it was.
pub const NEW_NODE: &str = "To use this data directory as a new node, set \
    `lease.if-copied: new-node`: the node keeps its databases, and joins the cluster that \
    lease.peers names, or begins its own";

impl DataDir {
    /// Makes the directory that of a new node where it must be. `url` is this node's address.
    /// `fault` says why Raft's files do not let it be the member that it was.
    ///
    /// # Errors
    /// The directory is barred; disk.
    pub fn check_identity(
        &self,
        url: &str,
        if_copied: IfCopied,
        fault: Option<String>,
    ) -> anyhow::Result<()> {
        let former = self.address().filter(|former| former != url);
        match (self.barred(), former, if_copied) {
            (_, Some(former), IfCopied::NewNode) => {
                tracing::warn!(
                    "this data directory was last used at {former}, so this is a new node \
                     (lease.if-copied): it keeps its databases, and lease.peers decides its cluster"
                );
                self.set_cluster_id("")?;
                self.set_voters(&[])?;
                remove(&self.file("witnessed"))?;
            }
            (Some(why), _, IfCopied::NewNode) => {
                tracing::warn!("{why}. It joins as a new node (lease.if-copied)");
            }
            (Some(why), _, IfCopied::Stop) => anyhow::bail!("{why}. {NEW_NODE}"),
            (None, ..) => match fault {
                None => return Ok(()),
                Some(fault) => tracing::warn!(
                    "{fault}. This node keeps its databases, and joins its cluster under a new id. \
                     If it is the only node, it begins again with the durability of litefs.yml"
                ),
            },
        }
        self.renew()
    }

    /// Gives up the node's id and its votes. A start that finds only a part done does the rest.
    fn renew(&self) -> anyhow::Result<()> {
        remove(&self.file("node-id"))?;
        let (raft, aside) = (self.raft(), self.file("raft.old"));
        if raft.exists() {
            // Only the files of the last id are kept.
            let _ = fs::remove_dir_all(&aside);
            let moved = RealDisk.rename(super::data_dir::steps::RENAME, &raft, &aside);
            moved.with_context(|| format!("rename {} to {}", raft.display(), aside.display()))?;
        }
        remove(&self.file("barred"))?;
        remove(&self.file("address"))
    }

    /// Returns the address at which this node last took part in its cluster.
    pub fn address(&self) -> Option<String> {
        read_line(&self.file("address"))
    }

    pub fn set_address(&self, url: &str) -> anyhow::Result<()> {
        self.write_durably(&self.file("address"), format!("{url}\n").as_bytes())
    }

    fn barred(&self) -> Option<String> {
        read_line(&self.file("barred"))
    }

    /// Keeps this directory from starting as the same node again.
    pub fn bar(&self, why: &str) -> anyhow::Result<()> {
        self.write_durably(&self.file("barred"), format!("{why}\n").as_bytes())
    }
}

fn read_line(path: &Path) -> Option<String> {
    let text = String::from_utf8_lossy(&read_small(path).ok()?).into_owned();
    Some(text.trim().to_owned()).filter(|line| !line.is_empty())
}

fn remove(path: &Path) -> anyhow::Result<()> {
    let removed = if_found(fs::remove_file(path)).map(drop);
    removed.with_context(|| format!("remove {}", path.display()))
}
