//! A database file that is replaced in place while clients read and write: by other versions, and
//! by a file that is no database.
//!
//! On other nodes readers look on, each with a connection that stays open and with new ones. A file
//! that is no database, like an encrypted copy, must outlive a change of the role or a restart: as
//! it was, or as a copy that litefs keeps.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};

use crate::checker::SOON;
use crate::cluster::{Cluster, Node};
use crate::dice::Dice;
use crate::history::{Micros, now};
use crate::os;
use crate::replaced::{How, Look, NAME, Put, WAYS, make, rows_of};

const PATIENCE: Duration = Duration::from_secs(40);
/// Where a file that is no database is recognized, and by how many bytes.
const MARK: (u64, usize) = (4096, 64);

/// Replaces the file several times. Returns whether any version was put in place.
pub(super) fn replace(cluster: &mut Cluster, dice: &mut Dice) -> Result<(String, bool)> {
    let primary = cluster.primary_soon()?;
    let mut done = vec![put_next(cluster, primary, How::Copy, dice)?];
    let mut readers = Vec::new();
    for node in 0..cluster.nodes.len() {
        // Another fault may have killed a node.
        if node != primary && cluster.nodes[node].is_running() {
            readers.push(start_reader(cluster, node)?);
        }
    }
    for _ in 0..dice.between(2, 5) {
        cluster.sleep(Duration::from_millis(dice.below(700)))?;
        let how = dice.one(&WAYS).unwrap_or(How::Copy);
        done.push(put_next(cluster, primary, how, dice)?);
    }
    // The checker judges what they have by then.
    let last = cluster.replaced.puts.last().map_or(0, |put| put.version);
    let patience = Duration::from_micros(SOON) + Duration::from_secs(1);
    let count = readers.len();
    let _ = cluster.wait("readers to see the last version", patience, |c| {
        c.replaced
            .looks
            .lock()
            .is_ok_and(|looks| have_seen(&looks, last, count))
    });
    crate::interrupt::check()?;
    for mut reader in readers {
        drop(reader.stdin.take());
        if os::wait_end(&mut reader, Duration::from_secs(2)).is_none() {
            os::signal(&reader, libc::SIGKILL);
            os::wait_end(&mut reader, Duration::from_secs(2));
        }
    }
    let put = done.iter().filter(|is_done| **is_done).count();
    let mut said = format!("n{primary}: {put} of {} versions", done.len());
    // That step waits for all nodes.
    if dice.below(2) == 0 && cluster.nodes.iter().all(Node::is_running) {
        said += &encrypt(cluster, primary, dice)?;
    }
    Ok((said, put > 0))
}

/// Whether all readers of this turn have come to a version, each in both ways.
fn have_seen(looks: &[Look], version: i64, readers: usize) -> bool {
    let first = looks.iter().map(|look| look.reader).max().unwrap_or(0) + 1;
    (first.saturating_sub(readers)..first).all(|reader| {
        [true, false].into_iter().all(|is_new| {
            let mut of = looks.iter().rev();
            let last = of.find(|look| look.reader == reader && look.is_new == is_new);
            last.is_some_and(|look| look.seen.as_ref().is_ok_and(|seen| seen[1] == version))
        })
    })
}

fn start_reader(cluster: &mut Cluster, node: usize) -> Result<Child> {
    let reader = cluster.replaced.reader_count;
    cluster.replaced.reader_count += 1;
    let mut command = cluster.nodes[node].command(&std::env::current_exe()?);
    command
        .arg("look")
        .arg(cluster.nodes[node].mount().join(NAME));
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    os::die_with_us(&mut command);
    let mut child = command.spawn().context("start a reader")?;
    let said = child.stdout.take().context("a reader's output")?;
    let looks = cluster.replaced.looks.clone();
    std::thread::spawn(move || {
        for line in BufReader::new(said).lines().map_while(Result::ok) {
            if let Ok(look) = serde_json::from_str::<Look>(&line)
                && let Ok(mut looks) = looks.lock()
            {
                looks.push(Look {
                    node,
                    reader,
                    ..look
                });
            }
        }
    });
    Ok(child)
}

/// Puts the next version in place. Returns whether the program says so.
fn put_next(cluster: &mut Cluster, node: usize, how: How, dice: &mut Dice) -> Result<bool> {
    let version = cluster
        .replaced
        .puts
        .last()
        .map_or(1, |put| put.version + 1);
    let from = cluster.settings.dir.join("version.db");
    make(&from, version)?;
    let begin = now();
    cluster.replaced.puts.push(Put {
        version,
        rows: rows_of(version),
        begin,
        // Unknown, as long as it is not done.
        end: Micros::MAX,
    });
    let done = put(cluster, node, how, &from, dice.below(1 << 32));
    let text = format!("version {version} by {how:?}: {done:?}");
    cluster.note(text);
    if let (Ok(()), Some(put)) = (&done, cluster.replaced.puts.last_mut()) {
        put.end = now();
    }
    Ok(done.is_ok())
}

fn put(cluster: &Cluster, node: usize, how: How, from: &Path, seed: u64) -> Result<()> {
    let mut command = cluster.nodes[node].command(&std::env::current_exe()?);
    let how = format!("{how:?}").to_lowercase();
    command.args(["put", "--how", &how, "--seed", &seed.to_string()]);
    command
        .arg(from)
        .arg(cluster.nodes[node].mount().join(NAME));
    command.stdin(Stdio::null()).stderr(Stdio::null());
    os::die_with_us(&mut command);
    let mut child = command.spawn()?;
    let Some(status) = os::wait_end(&mut child, PATIENCE) else {
        os::signal(&child, libc::SIGKILL);
        os::wait_end(&mut child, PATIENCE);
        bail!("it took longer than {PATIENCE:?}");
    };
    anyhow::ensure!(status.success(), "{status}");
    Ok(())
}

/// Puts a file in place that is no database, has the role or the daemon change, and looks for the
/// file.
fn encrypt(cluster: &mut Cluster, node: usize, dice: &mut Dice) -> Result<String> {
    let len = usize::try_from(dice.between(3, 200)).unwrap_or(3) * 4096;
    let bytes = dice.bytes(len);
    let from = cluster.settings.dir.join("encrypted");
    fs::write(&from, &bytes)?;
    let how = dice.one(&[How::Copy, How::Rename]).unwrap_or(How::Copy);
    if let Err(error) = put(cluster, node, how, &from, 0) {
        return Ok(format!(", no encrypted file: {error:#}"));
    }
    cluster.sleep(Duration::from_millis(dice.between(50, 4_000)))?;
    let is_handoff = dice.below(2) == 0;
    let what = if is_handoff {
        let to = (node + 1) % cluster.nodes.len();
        let answer = cluster.nodes[to].ask("POST", "/promote", Duration::from_secs(20));
        match answer {
            Ok((status, _)) => format!("a handoff (status {status})"),
            Err(error) => format!("a handoff ({error:#})"),
        }
    } else {
        let stopped = cluster.nodes[node].stop();
        cluster.start_node(node)?;
        match stopped {
            Ok(_) => "a restart".to_owned(),
            Err(error) => format!("a restart ({error:#})"),
        }
    };
    cluster.settled("replaced")?;
    cluster.sleep(Duration::from_secs(2))?;
    let (at, count) = MARK;
    let begin = usize::try_from(at).unwrap_or(0);
    let disk = cluster.nodes[node].disk.at.clone();
    if !is_there(&disk, &bytes[begin..begin + count]) {
        let text = format!(
            "n{node}: a file that was no database took the place of one, and after {what} nothing has its bytes"
        );
        cluster.replaced.vanished.push(text);
    }
    // The next version is one of a database that is there, or of none.
    let mut remove = cluster.nodes[node].command(Path::new("rm"));
    remove.arg("-f").arg(cluster.nodes[node].mount().join(NAME));
    remove.stdin(Stdio::null()).stderr(Stdio::null());
    let mut child = remove.spawn()?;
    os::wait_end(&mut child, Duration::from_secs(5));
    Ok(format!(", an encrypted file, {what}"))
}

/// Whether any file has these bytes where the mark is.
fn is_there(dir: &Path, mark: &[u8]) -> bool {
    let Ok(entries) = fs::read_dir(dir) else {
        return false;
    };
    entries.flatten().any(|entry| {
        let path = entry.path();
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => is_there(&path, mark),
            Ok(kind) if kind.is_file() => {
                let mut has = vec![0; mark.len()];
                let file = File::open(&path);
                file.is_ok_and(|file| file.read_exact_at(&mut has, MARK.0).is_ok()) && has == mark
            }
            _ => false,
        }
    })
}
