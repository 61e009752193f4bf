//! The replicated state that a cluster gets from the one whose backup has filled it.

use std::collections::BTreeMap;

use anyhow::Context as _;
use litefs_consensus::{ClusterState, Command, Durability};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use litefs_store::seed::Origin;

/// The settings in a backup's claim. Members are not among them: a recovery has new nodes.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Settings {
    durability: Durability,
    #[serde(skip_serializing_if = "Option::is_none")]
    file_durability: Option<Durability>,
    databases: BTreeMap<String, Durability>,
    preferred_region: String,
}

/// Returns the settings that a recovery of this cluster needs.
pub fn settings(state: &ClusterState) -> Option<Value> {
    let settings = Settings {
        durability: state.durability,
        file_durability: state.file_durability,
        databases: state.databases.clone(),
        preferred_region: state.preferred_region.clone(),
    };
    serde_json::to_value(settings).ok()
}

/// Returns the first commands of a cluster. `file` is the durability of litefs.yml. It counts as it
/// would have in the cluster `origin`.
pub(super) fn first_commands(
    origin: Option<Origin>,
    file: Durability,
) -> anyhow::Result<Vec<Command>> {
    let (cluster, kept) = origin.map(|it| (it.cluster, it.settings)).unzip();
    let settings = match kept.flatten() {
        Some(kept) => serde_json::from_value(kept).context(
            "this release does not know the settings in the backup, so the cluster does not \
             begin: upgrade litefs",
        )?,
        None => Settings::default(),
    };
    let mut former = ClusterState::default();
    (former.durability, former.file_durability) = (settings.durability, settings.file_durability);
    let of_all = [(None, former.durability_with_file(file))];
    let of_some = (settings.databases.into_iter()).map(|(db, value)| (Some(db), value));
    let set = |(db, value)| Command::SetDurability {
        db,
        value: Some(value),
    };
    let region = Some(settings.preferred_region).filter(|region| !region.is_empty());
    let durabilities = of_all.into_iter().chain(of_some).map(set);
    Ok((durabilities.chain(cluster.map(Command::SetOrigin)))
        .chain(region.map(Command::SetPreferredRegion))
        .chain([Command::NoteFileDurability(file)])
        .collect())
}

/// Returns whether a command gives any database another durability than `async`.
pub(super) fn is_durable(command: &Command) -> bool {
    matches!(command, Command::SetDurability { value: Some(it), .. } if *it != Durability::Async)
}
