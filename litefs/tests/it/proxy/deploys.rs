//! Deploys of good and bad releases. `release.py` says what the words of their names do.

mod orders;
mod starts;
mod undo;
mod writers;

use std::net::TcpStream;
use std::path::PathBuf;

use super::*;
use crate::refused_locks::require_tracing;

const USUAL: &str = "durability: gated\nwrite-forwarding: sqlite-preload";
const SERVED: &str = "durability: gated\nwrite-forwarding: sqlite";
const BYPASSED: &str = "durability: gated\nwrite-forwarding: sqlite-preload # without the library";
const LONELY: &str = "durability: gated # on the primary only";

struct Site {
    cluster: Cluster,
    dir: PathBuf,
    ports: Vec<u16>,
    keys: &'static str,
}

impl Site {
    /// Starts nodes with a first release, and writes one row. Node 0 is the primary.
    fn start(dir: &Path, count: usize, keys: &'static str, release: &str) -> Site {
        let site = Site::spawn_all(dir, count, keys, release);
        (0..count).for_each(|i| site.until_healthy(i));
        site.cluster.promote(0);
        assert_eq!(site.post(0), format!("{release} 1"));
        site
    }

    fn spawn_all(dir: &Path, count: usize, keys: &'static str, release: &str) -> Site {
        std::fs::write(dir.join("release.py"), include_str!("release.py")).unwrap();
        let ports = free_ports(9);
        let options = Options {
            lease_keys: ", ttl: 3s".into(),
            ..Options::default()
        };
        let nodes = (0..count).map(|i| Node::elector(dir, i, &ports[..count], options.clone()));
        let cluster = Cluster {
            nodes: nodes.collect(),
        };
        let mut site = Site {
            cluster,
            dir: dir.to_owned(),
            ports,
            keys,
        };
        (0..count).for_each(|i| site.spawn(i, release));
        site
    }

    /// The words after a `+` are settings, and no part of the release's id.
    fn spawn(&mut self, i: usize, release: &str) {
        let id = release.split('+').next().unwrap();
        let (node, top) = (&mut self.cluster.nodes[i], self.dir.display());
        let (proxy, web, mount) = (self.ports[3 + i], self.ports[6 + i], node.dir.join("mnt"));
        let is_lonely = self.keys.contains("# on the primary only");
        let python = match self.keys.contains("# without the library") {
            true => "env -u LD_PRELOAD python3",
            false => "python3",
        };
        let entry = |step| {
            format!(
                "cmd: {python} {top}/release.py {step} {web} {} {release} {top}, if-primary: {is_lonely}",
                mount.display()
            )
        };
        node.options.keys = format!(
            "{}\nrelease: {id}\ndeploy: {{check: /up}}\nfiles: {{paths: ['media/**']}}\n\
             exec: [{{{}, migrate: true}}, {{{}}}]\n\
             proxy: {{addr: '127.0.0.1:{proxy}', target: '127.0.0.1:{web}', db: app.db, local: ['/local/*', '/static/*']}}",
            self.keys,
            entry("migrate"),
            entry("serve"),
        );
        node.spawn();
    }

    fn replace(&mut self, i: usize, release: &str) {
        self.cluster.nodes[i].stop();
        self.spawn(i, release);
    }

    fn get(&self, i: usize, path: &str) -> Answer {
        wait_for("the proxy", || {
            TcpStream::connect(("127.0.0.1", self.ports[3 + i])).is_ok()
        });
        get(self.ports[3 + i], path, "")
    }

    fn post(&self, i: usize) -> String {
        ask(self.ports[3 + i], "POST", "/", "", "").body
    }

    fn until_healthy(&self, i: usize) {
        wait_for("health", || self.get(i, "/litefs/health").status == 200);
    }

    fn until_stage(&self, i: usize, stage: &str) {
        let report = || {
            self.cluster.nodes[i]
                .ask("GET", "/v1/releases")
                .unwrap_or_default()
        };
        wait_for(stage, || {
            report().contains(&format!(r#""stage":"{stage}""#))
        });
    }

    fn until_at(&self, word: &str) {
        wait_for(word, || self.dir.join(word).exists());
    }

    fn go(&self) {
        std::fs::write(self.dir.join("go"), "").unwrap();
    }

    fn migrations(&self) -> String {
        std::fs::read_to_string(self.dir.join("migrations")).unwrap()
    }

    /// Checks the upload, and the databases that the migration makes and removes.
    fn until_files(&self, i: usize, is_migrated: bool) {
        let node = &self.cluster.nodes[i];
        let photo = if is_migrated {
            "converted photo"
        } else {
            "photo"
        };
        wait_for(photo, || {
            std::fs::read_to_string(node.path("media/photo")).is_ok_and(|it| it == photo)
        });
        wait_for("the databases", || {
            node.pos("new.db").is_some() == is_migrated
                && node.pos("old.db").is_none() == is_migrated
        });
    }
}

#[test]
fn a_migration_runs_once_while_reads_go_on_and_writes_wait() {
    let dir = litefs_testkit::fixture!();
    let mut site = Site::start(dir.path(), 3, USUAL, "v1");
    site.replace(2, "renames-stalls");
    site.until_at("stalls");
    let loan = site.cluster.nodes[2]
        .ask_as_node("POST", "/halt?name=app.db&id=1", None)
        .unwrap();
    assert!(loan.contains("a deploy is under way"), "{loan}");
    std::thread::scope(|scope| {
        let write = scope.spawn(|| site.post(1));
        assert_eq!(site.get(0, "/").body, "v1 1");
        assert_eq!(
            [0, 1, 2].map(|i| site.get(i, "/up").status),
            [200, 200, 503]
        );
        site.until_files(0, false);
        site.go();
        assert_eq!(write.join().unwrap(), "renames-stalls 2");
    });
    site.until_files(0, true);
    assert_eq!(site.get(0, "/").body, "renames-stalls 2");
    let old = site.cluster.nodes[0].open("app.db");
    old.busy_timeout(Duration::ZERO).unwrap();
    assert!(old.execute("delete from notes", []).is_err());
    drop(old);

    // An old machine restarts, and then is the last one that is left.
    site.replace(0, "v1");
    site.until_stage(0, "forwarding");
    site.replace(1, "renames-stalls");
    site.until_healthy(1);
    site.cluster.nodes[2].stop();
    assert_eq!(site.post(0), "renames-stalls 3");
    assert_eq!(site.migrations(), "v1 renames-stalls ");
}

#[test]
fn a_running_read_ends_before_the_migration_reaches_its_node() {
    let dir = litefs_testkit::fixture!();
    let mut site = Site::start(dir.path(), 3, USUAL, "dawdles");
    site.replace(2, "renames-boots");
    site.until_at("boots");
    std::thread::scope(|scope| {
        let read = scope.spawn(|| site.get(1, "/slow").body);
        site.until_at("dawdles");
        site.go();
        assert_eq!(read.join().unwrap(), "dawdles 1");
    });
    assert_eq!(site.post(1), "renames-boots 2");
}

#[test]
fn calls_that_hold_a_directory_on_old_nodes_do_not_stall_a_deploy() {
    let dir = litefs_testkit::fixture!();
    let mut site = Site::start(dir.path(), 3, USUAL, "v1");
    (0..2).for_each(|i| site.until_files(i, false));
    site.replace(2, "renames-stalls");
    site.until_at("stalls");
    assert_eq!(site.get(0, "/").body, "v1 1");
    std::thread::scope(|scope| {
        let calls = [0, 1].map(|i| {
            let path = site.cluster.nodes[i].path("media/album");
            scope.spawn(|| std::fs::create_dir(path))
        });
        site.go();
        assert_eq!(site.post(1), "renames-stalls 2");
        // A call that has stalled the deploy ends with EIO.
        for call in calls {
            assert_eq!(
                call.join().unwrap().unwrap_err().raw_os_error(),
                Some(libc::EROFS)
            );
        }
    });
    site.until_files(0, true);
}

#[test]
fn a_read_through_an_old_node_runs_once_although_the_role_moves() {
    let dir = litefs_testkit::fixture!();
    let mut site = Site::start(dir.path(), 3, USUAL, "v1");
    for i in [2, 1] {
        site.replace(i, "dawdles");
        site.until_healthy(i);
    }
    std::thread::scope(|scope| {
        let read = scope.spawn(|| site.get(0, "/slow?code=1").body);
        site.until_at("dawdles");
        site.go();
        site.cluster.promote(1);
        assert_eq!(read.join().unwrap(), "dawdles 1");
    });
    assert_eq!(std::fs::read(dir.path().join("runs")).unwrap(), b"x");
}

#[test]
fn a_failed_read_that_asked_to_write_is_not_repeated_whether_it_committed_or_not() {
    let dir = litefs_testkit::fixture!();
    let site = Site::start(dir.path(), 2, USUAL, "holds");
    site.until_files(1, false);
    std::thread::scope(|scope| {
        let first = scope.spawn(|| site.get(1, "/local/commit").status);
        site.until_at("holds");
        let second = scope.spawn(|| site.get(1, "/local/rollback").status);
        site.until_at("rollback");
        site.go();
        assert_eq!(first.join().unwrap(), 500);
        assert_eq!(second.join().unwrap(), 500);
    });
    assert_eq!(site.get(0, "/").body, "holds 2");
}

#[test]
fn a_failed_read_is_not_repeated_behind_a_transaction_that_had_to_begin_again() {
    let dir = litefs_testkit::fixture!();
    let site = Site::start(dir.path(), 2, USUAL, "v1");
    site.until_files(1, false);
    let other = site.cluster.nodes[0].open("app.db");
    other
        .execute_batch("begin; insert into notes values('x')")
        .unwrap();
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    std::thread::scope(|scope| {
        let first = scope.spawn(|| site.get(1, "/local/commit").status);
        // The locks before the write lock do not wait.
        let mut count = 0;
        wait_for("the write lock", || {
            let call = read(format!("/proc/{}/syscall", read(dir.path().join("thread"))).into());
            count += u32::from(call.starts_with(&format!("{} ", libc::SYS_ioctl)));
            count > 10
        });
        let second = scope.spawn(|| site.get(1, "/local/rollback").status);
        site.until_at("rollback");
        other.execute_batch("commit").unwrap();
        assert_eq!(first.join().unwrap(), 500);
        assert_eq!(second.join().unwrap(), 500);
    });
    assert_eq!(site.get(0, "/").body, "v1 3");
}

#[test]
fn a_handoff_fails_no_local_page_that_writes() {
    let dir = litefs_testkit::fixture!();
    let site = Site::start(dir.path(), 2, USUAL, "v1");
    for from in [0, 1].repeat(6) {
        let (node, port) = (&site.cluster.nodes[from], site.ports[3 + from]);
        std::thread::scope(|scope| {
            for (method, path) in [("GET", "/local/visit"), ("POST", "/visit")] {
                scope.spawn(move || {
                    while !node.path(".primary").exists() {
                        let answer = ask(port, method, path, "", "");
                        assert_eq!(answer.status, 204, "{method}: {}", answer.body);
                    }
                });
            }
            assert_eq!(ask(port, "POST", "/visit", "", "").status, 204);
            site.cluster.promote(1 - from);
        });
    }
}

#[test]
fn a_release_without_a_migration_boots_beside_the_old_one_and_rolls_back() {
    let dir = litefs_testkit::fixture!();
    let mut site = Site::start(dir.path(), 3, USUAL, "v1");
    site.replace(2, "boots");
    site.until_at("boots");
    assert_eq!(site.post(2), "v1 2");
    site.go();
    site.until_healthy(2);
    site.until_stage(0, "forwarding");
    assert_eq!(site.get(0, "/static/boots").body, "boots 2");
    assert_eq!(site.get(0, "/static/v1").body, "v1 2");
    site.cluster.nodes[2].stop();
    assert_eq!(site.post(0), "v1 3");
    site.spawn(2, "v1");
    site.until_stage(0, "current");
    assert_eq!(site.migrations(), "v1 boots ");
}

/// Deploys each release on the last node, and a good one after them.
fn are_undone(mut site: Site, first: &str, releases: &[&str]) {
    let last = site.cluster.nodes.len() - 1;
    for (count, release) in (2..).zip(releases) {
        site.replace(last, release);
        site.until_stage(last, "failed");
        assert_eq!(site.get(last, "/up").status, 503);
        let lost = site.cluster.nodes[last].meta("app.db").join("lost");
        let has_migration = |entry: &std::fs::DirEntry| {
            let kept = rusqlite::Connection::open(entry.path().join("database.db")).unwrap();
            kept.prepare("select text from notes").is_ok()
        };
        let entries = std::fs::read_dir(lost).unwrap().flatten();
        assert!(entries.filter(has_migration).count() >= count - 1);
        if last == 0 {
            site.replace(0, first);
            site.until_healthy(0);
        }
        assert_eq!(site.post(0), format!("{first} {count}"), "{release}");
        (0..=last).for_each(|i| site.until_files(i, false));
    }
    site.replace(last, "renames");
    site.until_healthy(last);
    site.until_files(0, true);
}

#[test]
fn releases_that_fail_are_undone_with_their_files() {
    let dir = litefs_testkit::fixture!();
    let site = Site::start(dir.path(), 3, USUAL, "v1");
    are_undone(
        site,
        "v1",
        &["renames-fails", "renames-crashes", "renames-500"],
    );
}

#[test]
fn a_release_is_undone_with_quorum_and_a_rollback_journal() {
    let dir = litefs_testkit::fixture!();
    let site = Site::start(
        dir.path(),
        3,
        "durability: quorum\nwrite-forwarding: sqlite",
        "journal",
    );
    are_undone(site, "journal", &["renames-fails"]);
}

#[test]
fn a_release_on_the_primary_only_is_undone() {
    let dir = litefs_testkit::fixture!();
    let site = Site::start(dir.path(), 3, LONELY, "v1");
    are_undone(site, "v1", &["renames-crashes"]);
}

#[test]
fn one_machine_undoes_a_migration_that_a_kill_has_interrupted() {
    let dir = litefs_testkit::fixture!();
    let mut site = Site::start(dir.path(), 1, USUAL, "v1");
    site.replace(0, "renames-stalls");
    site.until_at("stalls");
    site.cluster.nodes[0].kill();
    site.spawn(0, "v1");
    site.until_healthy(0);
    are_undone(site, "v1", &["renames-fails"]);
}

#[test]
fn a_migration_is_undone_although_a_power_cut_has_cost_the_tables_of_epochs() {
    let dir = litefs_testkit::fixture!();
    let mut site = Site::start(dir.path(), 3, USUAL, "v1");
    site.replace(2, "renames-stalls");
    site.until_at("stalls");
    // The next majority then includes the node that has the migration's commits.
    (1..3).for_each(|i| site.cluster.nodes[i].kill());
    let mut find = std::process::Command::new("find");
    find.arg(site.cluster.nodes[2].dir.join("data"));
    find.args(["-name", "epochs", "-print", "-delete"]);
    assert!(!find.output().unwrap().stdout.is_empty());
    site.spawn(2, "v1");
    site.until_healthy(2);
    assert_eq!(site.post(2), "v1 2");
    site.until_files(0, false);
}

#[test]
fn a_close_on_an_outdated_node_does_not_wait_for_a_loan() {
    let dir = litefs_testkit::fixture!();
    let mut site = Site::start(dir.path(), 3, USUAL, "v1");
    site.until_files(1, false);
    let mut file = std::fs::File::create(site.cluster.nodes[1].path("media/report")).unwrap();
    site.replace(2, "renames");
    site.until_healthy(2);
    site.until_files(1, true);
    let stored = std::io::Write::write_all(&mut file, b"text").and_then(|()| file.sync_all());
    // A call that has waited in vain ends with EIO.
    assert_eq!(stored.unwrap_err().raw_os_error(), Some(libc::EROFS));
}

#[test]
fn the_old_release_goes_on_when_the_migrating_node_dies() {
    let dir = litefs_testkit::fixture!();
    let mut site = Site::start(dir.path(), 3, USUAL, "v1");
    site.replace(2, "renames-stalls");
    site.until_at("stalls");
    assert_eq!(site.get(0, "/").body, "v1 1");
    site.cluster.nodes[2].kill();
    assert_eq!(site.post(0), "v1 2");
    site.until_files(0, false);
    site.go();
    site.spawn(2, "renames-stalls");
    site.until_healthy(2);
    assert_eq!(site.post(1), "renames-stalls 3");
    site.until_files(1, true);
}

#[test]
fn a_file_that_a_migration_closes_after_the_loss_of_its_role_is_taken_back() {
    let dir = litefs_testkit::fixture!();
    let mut site = Site::start(dir.path(), 3, USUAL, "v1");
    site.replace(2, "renames-converts");
    site.until_at("converts");
    assert_eq!(site.get(0, "/").body, "v1 1");
    crate::election::pause(&site.cluster.nodes[2]);
    assert_eq!(site.post(0), "v1 2");
    std::fs::remove_file(dir.path().join("converts")).unwrap();
    crate::election::signal(&site.cluster.nodes[2], libc::SIGCONT);
    site.until_at("converts");
    site.until_files(0, false);
    site.go();
    site.until_healthy(2);
    (0..3).for_each(|i| site.until_files(i, true));
}

#[test]
fn an_undo_ends_with_the_role() {
    let dir = litefs_testkit::fixture!();
    // The mount refuses a shell's write lock if it serves the locks.
    let mut site = Site::start(dir.path(), 3, USUAL, "v1");
    site.replace(2, "renames-stalls-fails");
    site.until_at("stalls");
    let node = &site.cluster.nodes[2];
    let shell = node.open("app.db");
    shell.execute_batch("begin immediate").unwrap();
    assert_eq!(site.get(0, "/").body, "v1 1");
    site.go();
    wait_for("the undo of the files", || {
        std::fs::read_to_string(node.path("media/photo")).is_ok_and(|it| it == "photo")
    });
    crate::election::pause(node);
    assert_eq!(site.post(0), "v1 2");
    crate::election::signal(node, libc::SIGCONT);
    wait_for("the end of the role", || !node.is_primary());
    drop(shell);
    site.until_stage(2, "failed");
    site.until_files(2, false);
}

#[test]
fn a_replica_that_stops_waits_for_a_slow_page_that_may_write() {
    let dir = litefs_testkit::fixture!();
    let mut site = Site::start(dir.path(), 3, USUAL, "v1");
    let port = site.ports[4];
    let page = std::thread::spawn(move || get(port, "/slow?pay=1", "").body);
    site.until_at("runs");
    site.cluster.nodes[1].stop();
    assert_eq!(page.join().unwrap(), "v1 1");
}

#[test]
fn a_replica_that_stops_waits_for_the_slow_write_that_it_has_forwarded() {
    let dir = litefs_testkit::fixture!();
    let mut site = Site::start(dir.path(), 3, USUAL, "v1");
    let port = site.ports[4];
    let write = std::thread::spawn(move || ask(port, "POST", "/slow", "", "").body);
    site.until_at("runs");
    site.cluster.nodes[1].stop();
    assert_eq!(write.join().unwrap(), "v1 2");
}
