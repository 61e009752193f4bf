//! Tells `litefs cluster recover` what the backup has beyond the copies of the survivors.

use backup::writer::restore_command;
use backup::{Catalog, Contents, Target, show_time};
use ltx::Txid;

use super::source::{First, Source, SourceArgs};
use crate::base::parallel;
use crate::cmd::NodeArgs;

/// Returns a line for each database whose backup is newer than `kept` says. Blocks.
pub(in crate::cmd) fn lines(
    node: NodeArgs,
    kept: &(dyn Fn(&str) -> Option<Txid> + Sync),
) -> anyhow::Result<Vec<String>> {
    let Source { files, .. } = SourceArgs::of_node(node).open(First::Nothing)?;
    let members = Contents::read(&*files)?.map(|contents| contents.databases);
    let lines = parallel::map(&members.unwrap_or_default(), |member| {
        let name = &member.name;
        let catalog = Catalog::open(&*files, name)?;
        let Some(history) = catalog.newest_history().filter(|_| !member.is_dropped()) else {
            return anyhow::Ok(None);
        };
        let state = catalog.plan(Target::Newest)?.state;
        let is_newer = state.page_count > 0 && Some(state.pos.txid) > kept(name);
        Ok(is_newer.then(|| {
            format!(
                "The backup has a newer {name}, up to transaction {} at {}. After the recovery, \
                 this brings it back:\n  {}",
                state.pos.txid,
                show_time(state.time_ms),
                restore_command(name, history)
            )
        }))
    });
    lines.into_iter().filter_map(Result::transpose).collect()
}
