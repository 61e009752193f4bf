//! No node and no restore widens a mode.

use std::fs::{self, DirBuilder, File, Permissions};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::PathBuf;

use super::one_directory::FORWARDING;
use super::{assert_same_files, options, pair, write};
use crate::cli_cluster::succeeds;
use crate::harness::{Node, Options};

fn mode(path: PathBuf) -> u32 {
    path.metadata().unwrap().mode() & 0o777
}

#[test]
fn a_mode_reaches_all_names_of_a_file_also_while_it_is_open() {
    let dir = litefs_testkit::fixture!();
    let (primary, replica) = pair(dir.path(), &options(FORWARDING));
    let set = |node: &Node, name, mode| {
        fs::set_permissions(node.path(name), Permissions::from_mode(mode)).unwrap()
    };
    ["up/a", "up/open"]
        .iter()
        .for_each(|it| write(&primary, it, "private"));
    fs::hard_link(primary.path("up/a"), primary.path("up/b")).unwrap();
    let _open = super::one_directory::to_append(&primary, "up/open");
    ["up/a", "up/open"]
        .into_iter()
        .for_each(|it| set(&primary, it, 0o600));
    assert_same_files(&primary, &replica);
    assert_eq!(
        ["up/a", "up/b", "up/open"].map(|it| mode(replica.path(it))),
        [0o600; 3]
    );
    set(&replica, "up/a", 0o644);
    assert_same_files(&replica, &primary);
    assert_eq!(mode(primary.path("up/b")), 0o600);
}

#[test]
fn a_mount_for_all_users_and_a_restore_keep_the_modes() {
    let dir = litefs_testkit::fixture!();
    let backup = format!("backup: {{url: 'file://{}/store'}}", dir.path().display());
    let node = Node::primary_with(
        dir.path(),
        Options {
            fuse_keys: ", allow-other: true".into(),
            ..options(&backup)
        },
    );
    File::options()
        .write(true)
        .create_new(true)
        .mode(0o644)
        .open(node.path("key.pem"))
        .unwrap();
    assert_eq!(mode(node.path("key.pem")) & 0o022, 0);
    DirBuilder::new()
        .mode(0o700)
        .create(node.path("up"))
        .unwrap();
    node.open("up/a.db")
        .execute_batch("CREATE TABLE t(x)")
        .unwrap();
    succeeds(&node, &["backup", "now"]);
    let past = dir.path().join("past");
    succeeds(&node, &["restore", "--all", "-o", past.to_str().unwrap()]);
    assert!(past.join("up/a.db").exists());
    assert_eq!(mode(past.join("up")), 0o700);
}
