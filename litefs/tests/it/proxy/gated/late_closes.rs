//! Programs that respond before they have closed an upload (INV-FILES-14).

use super::*;

#[test]
fn an_upload_that_is_closed_just_after_its_response_survives_a_kill() {
    let dir = litefs_testkit::fixture!();
    let mut world = Gated::start(dir.path(), 3, "", "");
    let old = world.cluster.primary();
    let entry = world.proxies[world.cluster.others(old)[0]];
    // A file that stays open holds no response for long.
    assert_eq!(ask(entry, "PUT", "/open?log", "", "line").status, 200);
    let song = "tune".repeat(1 << 20);
    assert_eq!(ask(entry, "PUT", "/late?song", "", &song).status, 200);
    world.cluster.nodes[old].kill();
    let new = &world.cluster.nodes[world.cluster.primary()];
    wait_for("the upload", || {
        std::fs::read_to_string(new.path("song")).is_ok_and(|found| found == song)
    });
}
