//! Tells `litefs cluster recover` who writes the backup, and what it has beyond the survivors.

use litefs_backup::store::Files;
use litefs_backup::writer::restore_command;
use litefs_backup::{Catalog, Contents, Identity, Member, Target, show_time};
use litefs_ltx::Txid;

use super::source::{First, Source, SourceArgs};
use crate::NodeArgs;
use litefs_base::parallel;

/// Gives the backup's last writer to `on_writer`. Then returns a line for each database whose
/// backup is newer than `kept` says. Blocks.
pub(crate) fn lines(
    node: NodeArgs,
    kept: &(dyn Fn(&str) -> Option<Txid> + Sync),
    on_writer: impl FnOnce(Identity),
) -> anyhow::Result<Vec<String>> {
    let Source { url, files, .. } = SourceArgs::of_node(node).open(First::Nothing)?;
    let Contents {
        writer, databases, ..
    } = super::list::contents(&url, &*files)?;
    on_writer(writer);
    let lines = parallel::map(&databases, |db| line(&*files, db, kept(&db.name)));
    lines.into_iter().filter_map(Result::transpose).collect()
}

fn line(files: &dyn Files, member: &Member, kept: Option<Txid>) -> anyhow::Result<Option<String>> {
    let name = &member.name;
    let catalog = Catalog::open(files, name)?;
    let Some(history) = catalog.newest_history().filter(|_| !member.is_dropped()) else {
        return Ok(None);
    };
    let state = catalog.plan(Target::Newest)?.state;
    let is_newer = state.page_count > 0 && Some(state.pos.txid) > kept;
    Ok(is_newer.then(|| {
        format!(
            "The backup has a newer {name}, up to transaction {} at {}. After the recovery, this \
             brings it back, in place of any commits made since:\n  {}",
            state.pos.txid,
            show_time(state.time_ms),
            restore_command(name, history)
        )
    }))
}
