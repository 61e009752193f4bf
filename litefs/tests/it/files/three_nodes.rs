//! Random calls from three nodes that are 20 ms apart, against all their orders in a plain
//! directory.

use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::faults::close;
use super::listing;
use super::one_directory::{apart, settle};
use super::rules::errno;
use crate::harness::Node;

/// Files are written under the first three. A new file would bring a removed directory back.
const PATHS: [&str; 8] = ["a", "b", "c", "a", "b", "a", "a/x", "b/x"];
const WRITE_KINDS: u32 = 4;

#[derive(Debug)]
struct Call {
    kind: u32,
    path: &'static str,
    other: &'static str,
    text: String,
}

impl Call {
    fn any(random: &mut StdRng) -> Call {
        let kind = random.random_range(0..14);
        let count = if kind < WRITE_KINDS { 6 } else { PATHS.len() };
        let [path, other] = [(); 2].map(|()| PATHS[random.random_range(0..count)]);
        Call {
            kind,
            path,
            other,
            text: format!("{:08x}", random.random::<u32>()),
        }
    }

    /// Takes the first step. A write has a second, which is [`end`](Self::end).
    fn begin(&self, root: &Path) -> io::Result<Option<File>> {
        let (path, other) = (root.join(self.path), root.join(self.other));
        match self.kind {
            0 => return File::create_new(path).map(Some),
            1 => return File::create(path).map(Some),
            2 | 3 => {
                return File::options()
                    .append(true)
                    .create(true)
                    .open(path)
                    .map(Some);
            }
            4 => fs::create_dir(path)?,
            5 => fs::remove_dir(path)?,
            6 | 7 => fs::remove_file(path)?,
            8 | 9 => fs::rename(path, other)?,
            10 => renameat_with(CWD, path, CWD, other, RenameFlags::NOREPLACE)?,
            11 => symlink(format!("/nowhere/{}", self.text), path)?,
            12 => fs::set_permissions(path, Permissions::from_mode(0o700))?,
            _ => {
                let own = root.with_file_name(&self.text);
                fs::write(&own, &self.text)?;
                let linked = fs::hard_link(&own, path);
                fs::remove_file(own).and(linked)?;
            }
        }
        Ok(None)
    }

    fn end(&self, begun: io::Result<Option<File>>) -> Option<i32> {
        let write = |mut file: File| file.write_all(self.text.as_bytes()).and(close(file));
        errno(begun.and_then(|file| file.map_or(Ok(()), write)))
    }
}

fn copy(from: &Path, to: &Path) {
    let it = from.symlink_metadata().unwrap();
    if it.is_dir() {
        let _ = fs::remove_dir_all(to);
        fs::create_dir(to)
            .and_then(|()| fs::set_permissions(to, it.permissions()))
            .unwrap();
        for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
            copy(&entry.path(), &to.join(entry.file_name()));
        }
    } else if it.is_symlink() {
        symlink(from.read_link().unwrap(), to).unwrap();
    } else {
        fs::copy(from, to).unwrap();
    }
}

/// Returns all orders of two steps of each call.
fn orders(count: usize) -> Vec<Vec<usize>> {
    (0..2 * count).fold(vec![Vec::new()], |all, _| {
        let longer = all
            .iter()
            .flat_map(|it| (0..count).map(|no| [&it[..], &[no]].concat()));
        longer
            .filter(|it| it.iter().filter(|no| Some(*no) == it.last()).count() <= 2)
            .collect()
    })
}

fn run_plainly(calls: &[Call], order: &[usize], root: &Path) -> Vec<Option<i32>> {
    let mut begun = Vec::from_iter(calls.iter().map(|_| None));
    let mut results = vec![None; calls.len()];
    for &no in order {
        match begun[no].take() {
            None => begun[no] = Some(calls[no].begin(root)),
            Some(begun) => results[no] = calls[no].end(begun),
        }
    }
    results
}

fn texts(path: &Path) -> String {
    match fs::read_dir(path) {
        Ok(all) => all.map(|it| texts(&it.unwrap().path())).collect(),
        Err(_) => (path.read_link().map(|it| it.display().to_string()))
            .or_else(|_| fs::read_to_string(path))
            .unwrap_or_default(),
    }
}

fn take_lost(node: &Node) -> String {
    let dir = node.data().join("lost-files");
    let lost = texts(&dir);
    let _ = fs::remove_dir_all(dir);
    lost
}

fn run(seed: u64) {
    let dir = crate::regions::fixture!();
    let world = apart(dir.path(), seed % 2 == 1);
    let (nodes, random) = (&world.nodes, &mut StdRng::seed_from_u64(seed));
    let [before, plain] = ["before", "plain"].map(|it| dir.path().join(it));
    for round in 0..30 {
        let (is_at_once, first) = (round % 2 == 0, random.random_range(0..3));
        let calls = Vec::from_iter((0..random.random_range(2..=3)).map(|_| Call::any(random)));
        let up = nodes[0].path("up");
        copy(&up, &before);
        let call = |no: usize| calls[no].end(calls[no].begin(&nodes[(first + no) % 3].path("up")));
        let results = match is_at_once {
            true => super::one_directory::at_once(calls.len(), call),
            false => (0..calls.len()).map(call).collect(),
        };
        settle(nodes);
        let (tree, lost) = (
            listing(&up, None),
            String::from_iter(nodes.iter().map(take_lost)),
        );
        let is_plain = orders(calls.len()).iter().any(|order| {
            copy(&before, &plain);
            run_plainly(&calls, order, &plain) == results && listing(&plain, None) == tree
        });
        // Calls in turn overlap only if a node creates a file that it has not received yet.
        let may_overlap = |it: &Call| it.kind == 1 || is_at_once && it.kind < WRITE_KINDS;
        let all = texts(&up) + &lost;
        let written =
            (calls.iter().zip(&results)).filter(|it| it.0.kind < WRITE_KINDS && it.1.is_none());
        let missing_count = written.filter(|(it, _)| !all.contains(&it.text)).count();
        // A third call may remove the winner.
        let is_kept = calls.iter().any(may_overlap) && missing_count <= calls.len() - 2;
        assert!(
            if lost.is_empty() { is_plain } else { is_kept },
            "round {round}: {calls:?} gave {results:?}\nfrom {:?}\nto {tree:?}\nlost {lost:?}",
            listing(&before, None)
        );
    }
}

#[test]
fn calls_from_three_nodes_end_as_in_a_plain_directory_or_the_loser_is_kept() {
    let _low = super::one_directory::take_low_descriptors();
    for seed in litefs_testkit::seeds::choose(1, 20) {
        eprintln!("seed {seed}");
        run(seed);
    }
}
