//! Moves of the role and of the votes cut no work short, and go only to nodes that can serve.
//! `jobs.py` is the program.

use std::net::TcpStream;
use std::path::PathBuf;

use super::*;
use crate::voters::members_on;
use litefs_base::timeouts::{HANDOFF_GRACE, RUNNING_REQUESTS};

const REGIONS: [&str; 3] = ["iad", "ord", "yyz"];
const MAX_COUNT: usize = 6;

/// The entries of `exec` after the migration.
#[derive(Clone, Copy)]
enum Programs {
    Server,
    ServerAndWorker,
    /// It runs on the primary only.
    ServerWithJobs,
}

struct Shop {
    cluster: Cluster,
    dir: PathBuf,
    ports: Vec<u16>,
    programs: Programs,
    keys: &'static str,
}

const USUAL: &str = "write-forwarding: sqlite\ndeploy: {check: /up}";

impl Shop {
    /// Starts nodes with the release `v1`. Node 0 is the primary, and at home.
    fn start(dir: &Path, count: usize, programs: Programs, keys: &'static str) -> Shop {
        std::fs::write(dir.join("jobs.py"), include_str!("jobs.py")).unwrap();
        let mut shop = Shop {
            cluster: Cluster { nodes: Vec::new() },
            dir: dir.to_owned(),
            ports: free_ports(3 * MAX_COUNT),
            programs,
            keys,
        };
        for no in 0..count {
            shop.add("v1");
            shop.until_healthy(no);
        }
        shop.cluster.wait_until_all_vote();
        assert_eq!(shop.post(0, ""), (200, "v1".into()));
        shop
    }

    fn add(&mut self, release: &str) {
        let no = self.cluster.nodes.len();
        let region = REGIONS[no % REGIONS.len()];
        let options = Options {
            lease_keys: format!(", ttl: 4s, layout: near, home: iad, region: {region}"),
            ..Options::default()
        };
        let node = Node::elector(&self.dir, no, &self.ports[..=no], options);
        self.cluster.nodes.push(node);
        self.spawn(no, release);
    }

    fn proxy(&self, no: usize) -> u16 {
        self.ports[MAX_COUNT + no]
    }

    fn spawn(&mut self, no: usize, release: &str) {
        let (proxy, web) = (self.proxy(no), self.ports[2 * MAX_COUNT + no]);
        let (node, top) = (&mut self.cluster.nodes[no], self.dir.display());
        let mount = node.dir.join("mnt");
        let entry = |step: &str, keys: &str| {
            let mount = mount.display();
            format!("{{cmd: python3 {top}/jobs.py {step} {web} {mount} {release} {top}{keys}}}")
        };
        let entries = match self.programs {
            Programs::Server => entry("serve", ""),
            Programs::ServerAndWorker => {
                entry("work", ", background: true, if-primary: true") + ", " + &entry("serve", "")
            }
            Programs::ServerWithJobs => entry("both", ", if-primary: true"),
        };
        node.options.keys = format!(
            "{}\nrelease: {release}\nexec: [{}, {entries}]\n\
             proxy: {{addr: '127.0.0.1:{proxy}', target: '127.0.0.1:{web}', db: app.db}}",
            self.keys,
            entry("migrate", ", migrate: true"),
        );
        node.spawn();
    }

    fn replace(&mut self, no: usize, release: &str) {
        self.cluster.nodes[no].stop();
        self.spawn(no, release);
    }

    fn health(&self, no: usize) -> Answer {
        wait_for("the proxy", || {
            TcpStream::connect(("127.0.0.1", self.proxy(no))).is_ok()
        });
        get(self.proxy(no), "/litefs/health", "")
    }

    fn until_healthy(&self, no: usize) {
        wait_for("health", || self.health(no).status == 200);
    }

    fn post(&self, no: usize, name: &str) -> (u16, String) {
        let answer = ask(self.proxy(no), "POST", &format!("/{name}"), "", "");
        (answer.status, answer.body)
    }

    fn touch(&self, name: &str) {
        std::fs::write(self.dir.join(name), "").unwrap();
    }

    fn until_file(&self, name: &str) {
        wait_for(name, || self.dir.join(name).exists());
    }

    fn begin_job(&self) {
        self.touch("job");
        self.until_file("job.begun");
    }

    /// Checks that a node keeps the role for longer than a limit which must not apply.
    fn keeps_role(&self, no: usize, limit: Duration) {
        let end = Instant::now() + limit + Duration::from_secs(2);
        wait_for("the limit to pass", || {
            assert!(self.cluster.nodes[no].is_primary(), "the role has moved");
            Instant::now() > end
        });
    }

    fn until_job_is_stored(&self, no: usize) {
        wait_for("the role", || self.cluster.nodes[no].is_primary());
        let db = self.cluster.nodes[no].open("app.db");
        let count = db.query_row("select count(*) from notes where body = 'job'", [], |row| {
            row.get(0)
        });
        assert_eq!(count, Ok(1));
    }
}

#[test]
fn a_write_that_begins_while_a_migration_waits_for_the_role_finishes_before_it() {
    let dir = litefs_testkit::fixture!();
    let mut shop = Shop::start(dir.path(), 2, Programs::ServerAndWorker, USUAL);
    shop.begin_job();
    shop.add("migrates");
    shop.until_file("term");
    std::thread::scope(|scope| {
        let write = scope.spawn(|| shop.post(1, "late"));
        shop.until_file("late.begun");
        shop.touch("job.go");
        shop.keeps_role(0, RUNNING_REQUESTS);
        shop.touch("late.go");
        assert_eq!(write.join().unwrap(), (200, "v1".into()));
    });
    shop.until_healthy(2);
    shop.until_job_is_stored(2);
}

#[test]
fn a_primary_without_write_forwarding_finishes_its_writes_before_it_stops() {
    let dir = litefs_testkit::fixture!();
    let keys = "write-forwarding: off\ndeploy: {check: /up}";
    let shop = Shop::start(dir.path(), 3, Programs::Server, keys);
    std::thread::scope(|scope| {
        let write = scope.spawn(|| shop.post(1, "slow"));
        shop.until_file("slow.begun");
        let pid = i32::try_from(shop.cluster.nodes[0].pid()).unwrap();
        // SAFETY: the process is ours, and not yet waited for.
        unsafe { libc::kill(pid, libc::SIGTERM) };
        shop.keeps_role(0, RUNNING_REQUESTS);
        shop.touch("slow.go");
        assert_eq!(write.join().unwrap(), (200, "v1".into()));
    });
}

#[test]
fn a_server_on_the_primary_only_gets_the_platforms_time_for_its_job() {
    let dir = litefs_testkit::fixture!();
    let mut shop = Shop::start(dir.path(), 2, Programs::ServerWithJobs, USUAL);
    shop.begin_job();
    shop.add("v2");
    shop.until_file("term");
    shop.keeps_role(0, HANDOFF_GRACE);
    shop.touch("job.go");
    shop.until_job_is_stored(2);
}

#[test]
fn the_role_goes_home_within_a_restart_and_kills_no_job_for_that() {
    let dir = litefs_testkit::fixture!();
    let keys = "write-forwarding: sqlite\ndeploy: {check: /up, stop-timeout: 10s}";
    let mut shop = Shop::start(dir.path(), 3, Programs::ServerAndWorker, keys);
    shop.replace(0, "v1");
    shop.until_healthy(0);
    wait_for("the role", || shop.cluster.nodes[0].is_primary());

    shop.cluster.nodes[0].stop();
    let away = shop.cluster.primary();
    std::fs::remove_file(dir.path().join("term")).unwrap();
    shop.begin_job();
    shop.spawn(0, "v1");
    shop.until_healthy(0);
    assert!(dir.path().join("term").exists(), "it was ready too early");
    shop.keeps_role(away, HANDOFF_GRACE);
    shop.touch("job.go");
    shop.until_job_is_stored(0);
}

#[test]
fn the_return_of_a_failed_machine_ends_no_worker() {
    let dir = litefs_testkit::fixture!();
    let mut shop = Shop::start(dir.path(), 3, Programs::ServerAndWorker, USUAL);
    shop.cluster.nodes[0].kill();
    let away = shop.cluster.primary();
    shop.begin_job();
    std::fs::remove_file(dir.path().join("term")).ok();
    shop.spawn(0, "v1");
    shop.until_healthy(0);
    assert_eq!(shop.cluster.primary(), away);
    assert!(!dir.path().join("term").exists());
    shop.touch("job.go");
}

fn outlives_failed_machines(dir: &Path, count: usize) {
    let mut shop = Shop::start(dir, count, Programs::Server, USUAL);
    let [blue, green] = [0..count, count..count + 3].map(Vec::from_iter);
    for _ in &green {
        shop.add("migrates-crashes");
    }
    wait_for("a failed trial, and the votes to return", || {
        let has_failed = |node: &Node| node.log().contains("release has failed");
        let seats = [blue.clone(), green.clone()];
        let are_back = |node: &Node| members_on(node).is_some_and(|now| now == seats);
        let nodes = &shop.cluster.nodes;
        nodes.iter().any(has_failed) && nodes[..count].iter().all(are_back)
    });
    for no in green {
        shop.cluster.nodes[no].kill();
    }
    wait_for("a write", || shop.post(0, "") == (200, "v1".into()));
}

#[test]
fn machines_whose_release_has_failed_hold_no_vote_beside_three_that_serve() {
    let dir = litefs_testkit::fixture!();
    outlives_failed_machines(dir.path(), 3);
}

#[test]
fn machines_whose_release_has_failed_hold_no_vote_beside_one_that_serves() {
    let dir = litefs_testkit::fixture!();
    outlives_failed_machines(dir.path(), 1);
}

#[test]
fn the_old_machines_may_be_killed_as_soon_as_the_new_ones_are_ready() {
    let dir = litefs_testkit::fixture!();
    let mut shop = Shop::start(dir.path(), 3, Programs::Server, USUAL);
    (3..6).for_each(|_| shop.add("migrates"));
    (3..6).for_each(|no| shop.until_healthy(no));
    shop.cluster.nodes[..3].iter().for_each(Node::suspend);
    shop.cluster.nodes[..3].iter_mut().for_each(Node::kill);
    wait_for("a write", || shop.post(4, "") == (200, "migrates".into()));
}

#[test]
fn a_node_that_nobody_reaches_is_not_ready_and_gets_no_role() {
    let dir = litefs_testkit::fixture!();
    let mut shop = Shop::start(dir.path(), 3, Programs::Server, USUAL);
    // It listens at another port than it advertises.
    let advertised = std::mem::replace(&mut shop.cluster.nodes[2].port, free_ports(1)[0]);
    shop.replace(2, "v1");
    wait_for("the reason", || {
        let health = shop.health(2);
        assert_eq!(health.status, 503);
        health.body.contains("has reached this node")
    });
    let refusal = shop.cluster.nodes[2].ask("POST", "/promote").unwrap();
    assert!(refusal.contains("node2 cannot be reached"), "{refusal}");

    shop.replace(2, "v2");
    wait_for("the deploy to wait", || {
        shop.cluster.nodes[2]
            .log()
            .contains("has reached this node")
    });
    assert_eq!(shop.post(1, ""), (200, "v1".into()));
    shop.cluster.nodes[2].port = advertised;
    shop.replace(2, "v2");
    shop.until_healthy(2);
    assert_eq!(shop.post(1, ""), (200, "v2".into()));
}
