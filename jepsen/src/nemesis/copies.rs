//! Exports and imports while everything else goes on.
//!
//! What is exported must be whole: SQLite finds nothing wrong with it, and a bank has its total. What is imported, and exported
//! again, must be the same. Either may be refused where no primary is.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Result, bail};

use crate::cluster::Cluster;
use crate::dice::Dice;
use crate::history::now;
use crate::os;
use crate::workload::{Content, TOTAL};

const PATIENCE: Duration = Duration::from_secs(30);
/// What is imported; no client uses it.
pub(crate) const NAME: &str = "copy.db";

/// Copies databases out and in for a few seconds. Returns whether any came in.
pub(super) fn copy(cluster: &mut Cluster, dice: &mut Dice) -> Result<(String, bool)> {
    let databases = cluster.settings.workload.names();
    let file = cluster.settings.dir.join("exported.db");
    let (mut exported, mut imported, mut refused) = (0, 0, 0);
    let end = now() + 1_000_000 * dice.between(4, 9);
    while now() < end {
        let node = usize::try_from(dice.below(cluster.nodes.len() as u64)).unwrap_or(0);
        let name = &databases[usize::try_from(dice.below(databases.len() as u64)).unwrap_or(0)];
        if let Err(error) = litefs(cluster, node, "export", name, &file) {
            refused += 1;
            cluster.note(format!("export of {name} from n{node}: {error:#}"));
            cluster.sleep(Duration::from_millis(200))?;
            continue;
        }
        exported += 1;
        let Some(content) = whole(cluster, name, &file) else {
            continue;
        };
        let primary = cluster.primary_soon()?;
        if litefs(cluster, primary, "import", NAME, &file).is_err() {
            refused += 1;
        } else if litefs(cluster, primary, "export", NAME, &file).is_ok() {
            imported += 1;
            if whole(cluster, NAME, &file).is_some_and(|again| again != content) {
                cluster
                    .troubles
                    .push(format!("n{primary}: {NAME} is not what was imported"));
            }
        }
        cluster.sleep(Duration::from_millis(dice.below(300)))?;
    }
    let said = format!("{exported} exported, {imported} imported, {refused} refused");
    Ok((said, imported > 0))
}

/// Reads what was exported, and remembers what is wrong with it.
fn whole(cluster: &mut Cluster, name: &str, file: &Path) -> Option<Content> {
    let content = match cluster.content(file) {
        Ok(content) => content,
        Err(error) => {
            cluster
                .troubles
                .push(format!("an export of {name} cannot be read: {error:#}"));
            return None;
        }
    };
    if content.integrity != "ok" || content.sum.is_some_and(|sum| sum != TOTAL) {
        let text = format!(
            "an export of {name} is damaged: {}, sum {:?}",
            content.integrity, content.sum
        );
        cluster.troubles.push(text);
    }
    Some(content)
}

fn litefs(cluster: &Cluster, node: usize, what: &str, name: &str, file: &Path) -> Result<()> {
    let mut command = cluster.nodes[node].command(&cluster.settings.daemon.litefs);
    command.args([what, "-name", name]).arg(file);
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    os::die_with_us(&mut command);
    let mut child = command.spawn()?;
    let Some(status) = os::wait_end(&mut child, PATIENCE) else {
        os::signal(&child, libc::SIGKILL);
        os::wait_end(&mut child, PATIENCE);
        bail!("it took longer than {PATIENCE:?}");
    };
    let mut said = String::new();
    if let Some(mut errors) = child.stderr.take() {
        let _ = std::io::Read::read_to_string(&mut errors, &mut said);
    }
    anyhow::ensure!(status.success(), "{}", said.trim());
    Ok(())
}
