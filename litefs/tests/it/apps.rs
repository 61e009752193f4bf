//! The programs of examples/apps, as they are, each on three nodes that elect their primary. Clients (apps/*.py) come to all of
//! them in turn while the primary's daemon is killed.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};

use crate::harness::{Cluster, Node, Options, PATIENCE, free_ports, wait_for};
use crate::regions::{self, Regions};

/// A program, and what is said about it elsewhere.
struct App {
    /// Its folder in examples/apps.
    folder: &'static str,
    /// Its clients, in apps/.
    clients: &'static str,
    database: &'static str,
    /// Where its litefs.yml has it listen.
    port: &'static str,
    /// Makes its tables; docs/develop/use-cases.md has it after `litefs run -promote --`.
    create: &'static str,
}

#[test]
fn a_chat_over_websockets_survives_its_primary() {
    survives(&App {
        folder: "chat",
        clients: "chat.py",
        database: "chat.db",
        port: "3000",
        create: "sqlite3 /litefs/chat.db '.read schema.sql'",
    });
}

#[test]
#[ignore = "nightly"]
fn a_chat_in_six_regions_loses_nothing_and_shows_no_error_when_its_primary_is_killed() {
    let dir = regions::fixture!();
    let python = Path::new(env!("CARGO_TARGET_TMPDIR")).join("../tools/apps/python/bin/python");
    if !python.exists() {
        litefs_testkit::skip!("no target/tools/apps/python: see what `make tools` says");
    }
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let chat = root.join("examples/apps/chat");
    // The example's own proxy and program, after the README's settings.
    let example = fs::read_to_string(chat.join("litefs.yml")).unwrap();
    let keys = example[example.find("proxy:").unwrap()..].replace("/litefs/", "{mount}/");
    let options = Options {
        keys: keys.replace("python3", python.to_str().unwrap()),
        current_dir: Some(chat.clone()),
        ..Options::default()
    };
    let names = ["iad", "lhr", "sin", "syd", "gru", "nrt"];
    let mut world = Regions::start(dir.path(), &names, &options);
    // Neither user is on the node that will be killed.
    world.move_role_to("iad");
    let schema = fs::read_to_string(chat.join("schema.sql")).unwrap();
    world
        .node("iad")
        .open("chat.db")
        .execute_batch(&schema)
        .unwrap();
    world.wait_until_caught_up("chat.db");
    for name in names {
        let listens = |_: &Node| std::net::TcpStream::connect("localhost:3000").is_ok();
        wait_for("the chat to listen", || world.inside(name, listens));
    }

    let mut command = Command::new(python);
    command.arg(root.join("benches/chat_users.py"));
    command.args(["sin", "lhr"].map(|name| world.network.host(world.index(name)).path()));
    let mut users = Clients::spawn(command);
    users.wait_for("going");
    assert_eq!(world.primary(), "iad");
    world.node("iad").kill();
    users.tell("killed");
    users.wait_for("{");
    assert!(users.process.wait().unwrap().success());
}

#[test]
#[ignore = "nightly"]
fn a_django_site_with_sessions_survives_its_primary() {
    survives(&App {
        folder: "django",
        clients: "guestbook.py",
        database: "guestbook.db",
        port: "8000",
        create: "python3 manage.py migrate",
    });
}

#[test]
#[ignore = "nightly"]
fn a_json_api_in_node_survives_its_primary() {
    survives(&App {
        folder: "node",
        clients: "shop.py",
        database: "shop.db",
        port: "3000",
        create: "sqlite3 /litefs/shop.db '.read schema.sql'",
    });
}

fn survives(app: &App) {
    litefs_testkit::require_mount!();
    let tools = Path::new(env!("CARGO_TARGET_TMPDIR")).join("../tools/apps");
    let of_npm = (app.folder == "node").then_some("node");
    for needed in ["python"].into_iter().chain(of_npm) {
        if !tools.join(needed).exists() {
            litefs_testkit::skip!("no target/tools/apps/{needed}: see what `make tools` says");
        }
    }
    let dir = tempfile::tempdir().unwrap();
    let (ports, proxies, programs) = (free_ports(3), free_ports(3), free_ports(3));
    let mut nodes: Vec<Node> = (0..3)
        .map(|i| {
            let here = dir.path().join(format!("node{i}"));
            let options = app.options(&here, &tools, &ports, i, (proxies[i], programs[i]));
            Node::elector(dir.path(), i, &ports, options)
        })
        .collect();
    for node in &mut nodes {
        node.spawn();
    }
    for node in &mut nodes {
        node.wait_until_ready();
    }
    let mut cluster = Cluster { nodes };
    cluster.wait_until_all_vote();
    app.create_tables(&cluster.nodes[2]);
    cluster.wait_until_level(app.database);

    let mut clients = Clients::start(&tools, app.clients, &proxies);
    clients.wait_for("going");
    let primary = cluster.primary();
    cluster.nodes[primary].kill();
    clients.tell("killed");
    clients.wait_for("went on");
    cluster.nodes[primary].launch();
    cluster.assert_same(app.database);
    clients.tell("back");
    clients.wait_for("checked");
}

impl App {
    /// A node whose litefs.yml is the one in the folder, but for what two nodes on one machine cannot share.
    fn options(
        &self,
        node: &Path,
        tools: &Path,
        peers: &[u16],
        index: usize,
        (proxy, program): (u16, u16),
    ) -> Options {
        let home = node.join("app");
        copy(
            &Path::new(env!("CARGO_MANIFEST_DIR"))
                .join("../examples/apps")
                .join(self.folder),
            &home,
        );
        let modules = tools.join("node/node_modules");
        std::os::unix::fs::symlink(modules, home.join("node_modules")).unwrap();
        let mut config = fs::read_to_string(home.join("litefs.yml")).unwrap();
        let secret = node.join("secret");
        fs::write(&secret, "the-same-secret-on-every-node-of-this-test").unwrap();
        let url = |port: u16| format!("http://127.0.0.1:{port}");
        let mount = node.join("mnt").display().to_string();
        for (theirs, ours) in [
            // Where many tests run at once, a shorter one is lost now and then.
            ("type: raft", "type: raft\n  ttl: 2s".to_owned()),
            ("/etc/litefs.secret", secret.display().to_string()),
            ("/var/lib/litefs", node.join("data").display().to_string()),
            ("http://${HOSTNAME}:20202", url(peers[index])),
            ("http://node1:20202", url(peers[0])),
            ("http://node2:20202", url(peers[1])),
            ("http://node3:20202", url(peers[2])),
            ("\"/litefs\"", format!("\"{mount}\"")),
            (":8080", format!("127.0.0.1:{proxy}")),
            (self.port, program.to_string()),
        ] {
            assert!(config.contains(theirs), "no {theirs} in {config}");
            config = config.replace(theirs, &ours);
        }
        config = config.replace(" /litefs/", &format!(" {mount}/"));
        config.push_str(&format!("http: {{addr: '127.0.0.1:{}'}}\n", peers[index]));
        let path = std::env::var("PATH").unwrap();
        let env = [
            ("PATH", format!("{}/python/bin:{path}", tools.display())),
            ("HOSTNAME", format!("node{}", index + 1)),
            ("SECRET_KEY", "the same on every node".to_owned()),
            ("DATABASE", format!("{mount}/{}", self.database)),
        ];
        Options {
            config: Some(config),
            current_dir: Some(home),
            env: env.map(|(name, value)| (name.to_owned(), value)).into(),
            ..Options::default()
        }
    }

    /// Makes the tables: again, if a busy machine took the role from the node before the program wrote.
    fn create_tables(&self, node: &Node) {
        let url = format!("http://127.0.0.1:{}", node.port);
        let mount = node.dir.join("mnt").display().to_string();
        wait_for("the tables to be made", || {
            let run = Command::new(env!("CARGO_BIN_EXE_litefs"))
                .args(["run", "-promote", "-url", &url, "--", "sh", "-c"])
                .arg(self.create.replace("/litefs", &mount))
                .current_dir(node.options.current_dir.as_ref().unwrap())
                .envs(node.options.env.iter().map(|(name, value)| (name, value)))
                .output()
                .unwrap();
            if !run.status.success() {
                eprintln!("{}", String::from_utf8_lossy(&run.stderr));
            }
            run.status.success()
        });
    }
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let to = to.join(entry.file_name());
        match entry.path().is_dir() {
            true => copy(&entry.path(), &to),
            false => drop(fs::copy(entry.path(), to).unwrap()),
        }
    }
}

/// The clients, and what they say.
struct Clients {
    process: Child,
    stdin: ChildStdin,
    lines: Receiver<String>,
}

impl Clients {
    fn start(tools: &Path, script: &str, proxies: &[u16]) -> Clients {
        let mut command = Command::new(tools.join("python/bin/python"));
        command
            .arg(
                Path::new(env!("CARGO_MANIFEST_DIR"))
                    .join("tests/it/apps")
                    .join(script),
            )
            .args(proxies.iter().map(u16::to_string));
        Clients::spawn(command)
    }

    fn spawn(mut command: Command) -> Clients {
        let mut process = command
            .env("PYTHONDONTWRITEBYTECODE", "1")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let stdout = BufReader::new(process.stdout.take().unwrap());
        let (tell, lines) = channel();
        std::thread::spawn(move || {
            for line in stdout.lines().map_while(Result::ok) {
                eprintln!("clients: {line}");
                let _ = tell.send(line);
            }
        });
        Clients {
            stdin: process.stdin.take().unwrap(),
            process,
            lines,
        }
    }

    fn tell(&mut self, what: &str) {
        writeln!(self.stdin, "{what}").unwrap();
    }

    /// Waits for a line that begins so.
    fn wait_for(&self, what: &str) {
        let line = self.lines.recv_timeout(2 * PATIENCE);
        assert!(
            line.as_ref().is_ok_and(|line| line.starts_with(what)),
            "{line:?} instead of {what:?}"
        );
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        // They may have ended.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
