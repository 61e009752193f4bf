//! Checks at the start whether Raft's files still belong to this node (`store::identity`).

use litefs_consensus::{Error, Fault};

use litefs_base::chain;
use litefs_config::IfCopied;
use litefs_store::data_dir::DataDir;

/// Makes the directory that of a new node where it must be. `url` is this node's address.
///
/// # Errors
/// The directory is barred; disk.
pub fn check(dir: &DataDir, url: &str, if_copied: IfCopied) -> anyhow::Result<()> {
    dir.check_identity(url, if_copied, inspect_raft(dir)?)
}

/// Returns why this node cannot be the member that it was. Notes its address if none is known.
fn inspect_raft(dir: &DataDir) -> anyhow::Result<Option<String>> {
    let (raft, id_file) = (dir.raft(), dir.file("node-id"));
    if !id_file.exists() {
        let fault = || format!("{} is missing", id_file.display());
        return Ok(raft.exists().then(fault));
    }
    match litefs_consensus::inspect(&raft, dir.node_id()?) {
        Ok(Some(stored)) => {
            // Release 0d54981 has the address only in Raft's log.
            let listed = stored.me.filter(|me| !me.url.is_empty());
            if let Some(me) = listed.filter(|_| dir.address().is_none()) {
                dir.set_address(&me.url)?;
            }
            Ok(None)
        }
        Ok(None) if dir.cluster_id()?.is_none() => Ok(None),
        Ok(None) => Ok(Some(format!("{} has no files", raft.display()))),
        // A later release can read these files.
        Err(Error::Corrupt {
            fault: Fault::Version(_),
            ..
        }) => Ok(None),
        Err(error @ Error::Corrupt { .. }) => Ok(Some(error.to_string())),
        // Raft reports the same error when it starts.
        Err(error) => {
            tracing::debug!(error = chain(&error), "inspect Raft's files");
            Ok(None)
        }
    }
}
