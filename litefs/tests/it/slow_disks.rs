//! Nodes whose disks take long for each sync.

use std::process::Command;

/// With one database after the other, three syncs for each take 14 seconds.
#[test]
fn a_failover_on_slow_disks_syncs_its_databases_at_the_same_time() {
    litefs_testkit::require_mount!();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../benches/slow-failover");
    let mut bench = Command::new(script);
    bench
        .args(["quorum", "24", "200"])
        .env("LITEFS_BIN", env!("CARGO_BIN_EXE_litefs"));
    let output = bench.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let said = String::from_utf8(output.stdout).unwrap();
    let seconds: f64 = said.split(' ').find_map(|word| word.parse().ok()).unwrap();
    assert!(seconds < 12.0, "{said}");
}
