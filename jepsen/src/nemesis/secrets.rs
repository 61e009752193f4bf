//! Changes the cluster's secret by the three steps of docs/operate/security.md. Each step renews every
//! node's certificate, and the three together replace the authority.

use std::fs;
use std::time::Duration;

use anyhow::Result;

use crate::cluster::{Cluster, Node, READY};
use crate::dice::Dice;

/// The secret that nodes start with.
pub(crate) const FIRST: &str = "the-first-secret-of-a-cluster-under-test\n";
/// The manual asks for this pause before the old secret goes.
const REQUESTS_END: Duration = Duration::from_secs(10);

/// Returns a line for the diary.
pub(super) fn change(cluster: &mut Cluster, dice: &mut Dice) -> Result<String> {
    let old = fs::read_to_string(cluster.nodes[0].secret_file())?;
    let new = format!(
        "a-later-secret-of-a-cluster-under-test-{}\n",
        dice.below(1 << 60)
    );
    give_to_all(cluster, &format!("{old}{new}"), dice)?;
    give_to_all(cluster, &format!("{new}{old}"), dice)?;
    cluster.sleep(REQUESTS_END)?;
    give_to_all(cluster, &new, dice)?;
    Ok("all nodes have a new authority".to_owned())
}

fn replace(file: &std::path::Path, secrets: &str) -> std::io::Result<()> {
    fs::write(file.with_extension("new"), secrets)?;
    fs::rename(file.with_extension("new"), file)
}

fn give_to_all(cluster: &mut Cluster, secrets: &str, dice: &mut Dice) -> Result<()> {
    let certificates = |node: &Node| node.logs().matches("made a certificate").count();
    let mut order: Vec<usize> = (0..cluster.nodes.len()).collect();
    dice.shuffle(&mut order);
    replace(&cluster.settings.relays_secret_file(), secrets)?;
    for index in order {
        let before = certificates(&cluster.nodes[index]);
        replace(&cluster.nodes[index].secret_file(), secrets)?;
        cluster.wait("a new certificate", READY, |cluster| {
            let node = &cluster.nodes[index];
            !node.is_running() || node.is_stopped || certificates(node) > before
        })?;
    }
    Ok(())
}
