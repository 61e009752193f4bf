//! Nodes whose FUSE connection ends while the daemon runs.

use std::fs::File;

use rustix::mount::{UnmountFlags, unmount};

use crate::election::create;
use crate::harness::{Cluster, Options, wait_for};
use crate::loans::{count, insert};
use crate::old_kernels::BOTH_PATHS;

#[test]
fn a_primary_whose_mount_is_aborted_ends_with_an_error_and_loses_no_commit() {
    for keys in BOTH_PATHS {
        let dir = litefs_testkit::fixture!();
        let options = Options {
            fuse_keys: keys.into(),
            keys: "durability: quorum\n".into(),
            ..Options::default()
        };
        let mut cluster = Cluster::start(dir.path(), 3, &options);
        let old = cluster.primary();
        let node = &mut cluster.nodes[old];
        let db = create(node, "a.db", "wal");
        insert(&db, "before").unwrap();
        // An open file keeps the mount in its place, and the kernel only aborts the connection.
        let busy = File::open(node.path("")).unwrap();
        unmount(node.path(""), UnmountFlags::FORCE).unwrap_err();
        wait_for("the node to end", || node.has_ended());
        let status = node.child.take().unwrap().wait().unwrap();
        assert_eq!(status.code(), Some(1));
        assert!(node.log().contains("the mount has ended"));
        drop((db, busy));
        insert(&cluster.nodes[cluster.primary()].open("a.db"), "after").unwrap();
        cluster.nodes[old].launch();
        cluster.assert_same("a.db");
        assert_eq!(count(&cluster.nodes[old].open("a.db")), 2);
    }
}
