//! The commands of the drill. Only their exit codes and their JSON count.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::checker::{Positions, Upload};
use crate::cluster::{Cluster, PORT};
use crate::history::now;
use crate::os;

const PATIENCE: Duration = Duration::from_secs(60);
/// The checksum of no pages. The backup of a removed database ends with it, and gives no file.
const REMOVED: &str = "/8000000000000000";

#[derive(Deserialize)]
struct Databases {
    databases: Vec<Database>,
}

#[derive(Deserialize)]
struct Database {
    name: String,
    pos: Option<String>,
}

impl Databases {
    fn positions(self) -> Positions {
        let all = self.databases.into_iter();
        let all = all.filter_map(|db| Some((db.name, db.pos?)));
        all.filter(|(_, pos)| !pos.ends_with(REMOVED)).collect()
    }
}

#[derive(Deserialize)]
struct Restored {
    pos: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Status {
    is_starting: bool,
    waiting_count: usize,
}

/// Runs `litefs backup now`. `litefs` must run in the network of the machine `host`.
pub(super) fn upload(mut litefs: Command, host: usize, stem: &Path, patience: Duration) -> Upload {
    litefs.args(["backup", "now", "--url", &node_url()]);
    let begin = now();
    let result = json(litefs, stem, patience).map(Databases::positions);
    Upload {
        host,
        begin,
        end: now(),
        result,
    }
}

/// Returns whether `litefs backup status` on a node says that the backup is up to date.
pub(super) fn is_up_to_date(cluster: &Cluster, place: usize) -> bool {
    let mut litefs = cluster.nodes[place].command(&cluster.settings.daemon.litefs);
    litefs.args(["backup", "status", "--url", &node_url()]);
    json::<Status>(litefs, &cluster.settings.dir.join("status"), PATIENCE)
        .is_ok_and(|status| !status.is_starting && status.waiting_count == 0)
}

/// Restores the newest state of each database without keeping it, and returns their positions.
pub(super) fn newest(cluster: &Cluster) -> Result<Positions, String> {
    let litefs = on_backup(cluster, &["backup", "verify"]);
    json(litefs, &cluster.settings.dir.join("verify"), PATIENCE).map(Databases::positions)
}

/// Restores the TXID of `pos` into a file. Returns the position that the command printed.
pub(super) fn restore(
    cluster: &Cluster,
    db: &str,
    pos: &str,
    file: &Path,
) -> Result<String, String> {
    let txid = pos.split('/').next().unwrap_or_default();
    let mut litefs = on_backup(cluster, &["restore", "--db", db, "--txid", txid]);
    litefs.arg("-o").arg(file);
    json(litefs, file, PATIENCE).map(|it: Restored| it.pos)
}

fn node_url() -> String {
    format!("http://127.0.0.1:{PORT}")
}

fn on_backup(cluster: &Cluster, args: &[&str]) -> Command {
    let mut litefs = cluster.beside_store(&cluster.settings.daemon.litefs);
    (litefs.args(args)).args(["--from", &cluster.settings.backup_url("")]);
    litefs
}

fn json<T: DeserializeOwned>(
    mut litefs: Command,
    stem: &Path,
    patience: Duration,
) -> Result<T, String> {
    let output = os::output(litefs.arg("--json"), stem, patience);
    let parsed = output.and_then(|text| Ok(serde_json::from_str(&text)?));
    parsed.map_err(|error| format!("{error:#}"))
}
