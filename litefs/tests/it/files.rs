//! The section `files`: ordinary files in the mount reach every node and the backup.

#![expect(clippy::disallowed_methods, reason = "what programs do in the mount")]

mod costs;
mod databases;
mod faults;
mod halves;
mod locks;
mod modes;
mod one_directory;
mod open;
mod order;
mod random;
mod room;
mod rules;
mod three_nodes;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Instant, SystemTime};

use rand::{Rng, SeedableRng};

use crate::harness::{Node, Options, PATIENCE};

const SECTION: &str = "files: {paths: ['up/**', key.pem], except: ['**/thumbs/**']}\n";
const DB: &str = ".litefs-files/files.db";

/// Returns the options of a node with the section, and more keys.
fn options(more: &str) -> Options {
    Options {
        keys: format!("{SECTION}{more}"),
        ..Options::default()
    }
}

fn pair(dir: &Path, options: &Options) -> (Node, Node) {
    let primary = Node::primary_with(dir, options.clone());
    let replica = Node::replica_with(dir, "replica", &primary, options.clone());
    (primary, replica)
}

/// Returns bytes that do not compress.
fn bytes(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    rand::rngs::StdRng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes
}

fn write(node: &Node, name: &str, bytes: impl AsRef<[u8]>) {
    fs::create_dir_all(node.path(name).parent().unwrap()).unwrap();
    fs::write(node.path(name), bytes).unwrap();
}

/// Returns the time of a file, if nodes must agree on it. Without passthrough, the time of a write is
/// the kernel's or the backing file's, which differ by a tick or so.
fn time_of(file: &fs::Metadata, node: &Node) -> Option<SystemTime> {
    let is_set = |time: &SystemTime| time.elapsed().is_ok_and(|it| it.as_secs() > 86_400);
    (file.modified().ok()).filter(|time| is_set(time) || node.has_passthrough())
}

/// Describes all names below a directory, or gives up if one goes meanwhile. With their
/// node, times are described too.
fn listing(root: &Path, node: Option<&Node>) -> Option<BTreeMap<PathBuf, String>> {
    let (mut all, mut left) = (BTreeMap::new(), vec![root.to_owned()]);
    while let Some(dir) = left.pop() {
        for entry in fs::read_dir(dir).ok()? {
            let path = entry.ok()?.path();
            let it = path.symlink_metadata().ok()?;
            let name = path.strip_prefix(root).unwrap().to_owned();
            let contents = if it.is_dir() {
                left.push(path.clone());
                String::new()
            } else if it.is_symlink() {
                path.read_link().ok()?.display().to_string()
            } else {
                let crc = crc32fast::hash(&fs::read(&path).ok()?);
                let time = node.map(|node| time_of(&it, node));
                format!("{} bytes, crc {crc:08x}, {time:?}", it.len())
            };
            all.insert(name, format!("{:o} {contents}", it.mode()));
        }
    }
    Some(all)
}

/// Requires that a node comes to have the files that another has in `up`.
fn assert_same_files(source: &Node, node: &Node) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let [ours, theirs] = [source, node].map(|it| listing(&it.path("up"), Some(it)));
        if ours.is_some() && ours == theirs {
            return;
        }
        let log = || [source, node].map(Node::log).join("\n");
        assert!(
            Instant::now() < deadline,
            "{ours:#?}\n{theirs:#?}\n{}",
            log()
        );
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
}

/// Returns the contents of the files that a node has moved aside under a name, oldest first.
fn kept(node: &Node, name: &str) -> Vec<Vec<u8>> {
    kept_in(node, "lost-files", name)
}

fn kept_in(node: &Node, dir: &str, name: &str) -> Vec<Vec<u8>> {
    let dirs = fs::read_dir(node.data().join(dir)).into_iter().flatten();
    let mut paths = Vec::from_iter(dirs.map(|dir| dir.unwrap().path().join(name)));
    paths.sort();
    paths.iter().flat_map(fs::read).collect()
}

fn has_kept_any(node: &Node) -> bool {
    node.data().join("lost-files").exists()
}

fn create_table(node: &Node) {
    let sql = "PRAGMA journal_mode=wal; CREATE TABLE pictures(no INTEGER PRIMARY KEY, len)";
    node.open("app.db").execute_batch(sql).unwrap();
}
