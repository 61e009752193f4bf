//! The primary's home follows the requests that need it.

use serde_json::{Value, json};

use super::*;
use crate::regions::{self, Regions};

const PROXY: u16 = 8080;

fn home(world: &Regions) -> Value {
    let status = world.litefs("iad", &["status", "--json"]).stdout;
    serde_json::from_slice::<Value>(&status).unwrap_or_default()["home"].take()
}

#[test]
fn counts_outlive_a_handoff_and_move_the_home_after_a_day() {
    let dir = regions::fixture!();
    let library = format!(
        "/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1",
        std::env::consts::ARCH
    );
    if !Path::new(&library).exists() {
        litefs_testkit::skip!("libfaketime is missing");
    }
    let clock = dir.path().join("clock");
    std::fs::write(&clock, "+0").unwrap();
    let env = [
        ("LD_PRELOAD", &*library),
        ("FAKETIME_TIMESTAMP_FILE", clock.to_str().unwrap()),
        ("FAKETIME_CACHE_DURATION", "1"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ];
    let names = ["iad", "ord", "lhr"];
    let mut world = Regions::prepare(dir.path(), &names, &Options::default());
    let _apps = names.map(|name| {
        let app = world.inside(name, |node| App::start(node.dir.join("mnt"), name));
        let node = world.node(name);
        let lease = format!("type: raft, ttl: 5s, region: {name}, layout: near, home: iad");
        let config = node
            .options
            .config
            .take()
            .unwrap()
            .replace("type: raft", &lease);
        node.options.config = Some(config + &options(&app, PROXY, "").keys);
        node.options.env = env.map(|(name, value)| (name.into(), value.into())).into();
        node.spawn();
        app
    });
    world.wait_for_voters(3);
    wait_for("the role to go home", || world.primary() == "iad");
    let post = || world.inside("lhr", |_| ask(PROXY, "POST", "/upload", "", "x"));
    std::thread::scope(|scope| {
        for _ in 0..20 {
            scope.spawn(|| (0..50).for_each(|_| drop(post())));
        }
    });
    wait_for("a better home", || home(&world)["betterRegion"] == "lhr");
    let text = String::from_utf8(world.litefs("ord", &["status"]).stdout).unwrap();
    assert!(
        text.contains("lhr 100 %") && text.contains("cluster prefer lhr"),
        "{text}"
    );

    assert!(world.litefs("ord", &["promote"]).status.success());
    let sources = json!([{"region": "lhr", "count": 1000, "writeCount": 1000}]);
    wait_for("the counts at the next primary", || {
        let home = home(&world);
        home["sources"] == sources && home["betterRegion"] == "lhr" && home["region"] == "iad"
    });
    std::fs::write(&clock, "+25h").unwrap();
    wait_for("the home to move", || home(&world)["region"] == "lhr");
}
