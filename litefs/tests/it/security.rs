//! The secret of whole nodes, and the procedures of docs/operate/security.md.

use std::fs;
use std::io::{Write as _, read_to_string};
use std::net::TcpStream;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use crate::callers::SECRET;
use crate::harness::{Cluster, NOBODY, Node, Options, assert_same, wait_for};

fn litefs(dir: &Path, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_litefs"));
    command.args(line.split(' ')).current_dir(dir);
    command
}

/// A command that asks a node, run in the test's directory.
fn on(node: &Node, line: &str) -> Command {
    litefs(
        node.dir.parent().unwrap(),
        &format!("{line} -url http://127.0.0.1:{}", node.port),
    )
}

fn works(command: &mut Command) -> String {
    let done = command.output().unwrap();
    assert!(done.status.success(), "{done:?}");
    String::from_utf8(done.stdout).unwrap()
}

fn fails(command: &mut Command, code: i32, why: &str) {
    let done = command.output().unwrap();
    assert!(
        String::from_utf8_lossy(&done.stderr).contains(why),
        "{done:?}"
    );
    assert_eq!(done.status.code(), Some(code));
}

fn section(dir: &Path, more: &str) -> String {
    format!(
        "security: {{secret-file: {}/secret{more}}}\n",
        dir.display()
    )
}

fn with_secret(dir: &Path, more: &str) -> Options {
    works(&mut litefs(dir, "secret new secret"));
    Options {
        keys: section(dir, more),
        current_dir: Some(dir.to_owned()),
        ..Options::default()
    }
}

fn write(node: &Node) {
    let sql = "CREATE TABLE IF NOT EXISTS t(id INTEGER PRIMARY KEY, v); \
               INSERT INTO t(v) VALUES(randomblob(300000))";
    node.open("a.db").execute_batch(sql).unwrap();
}

fn replicates(primary: &Node, replica: &Node) {
    write(primary);
    assert_same(primary, replica, "a.db");
}

#[test]
fn one_machine_makes_its_secret_and_another_needs_a_copy() {
    let dir = litefs_testkit::fixture!();
    let file_of = |node: &Node| node.dir.join("litefs.secret");
    let mut primary = Node::primary(dir.path(), "");
    primary.stop();
    fs::remove_file(file_of(&primary)).unwrap();
    primary.launch();
    write(&primary);
    assert_eq!(file_of(&primary).metadata().unwrap().mode() & 0o777, 0o600);
    let mut stranger = TcpStream::connect(("127.0.0.1", primary.port)).unwrap();
    write!(stranger, "GET /export?name=a.db HTTP/1.0\r\n\r\n").unwrap();
    assert!(
        read_to_string(stranger)
            .unwrap()
            .starts_with("HTTP/1.0 401")
    );

    // For the configuration, 127.1 is another machine.
    let lease = format!(
        "{{type: static, candidate: no, advertise-url: 'http://127.1:{}'}}",
        primary.port
    );
    let options = Options {
        lease: Some(lease),
        ..Options::default()
    };
    let mut replica = Node::replica_of_port(dir.path(), "replica", primary.port, options);
    fs::remove_file(file_of(&replica)).unwrap();
    replica.spawn();
    assert!(!replica.wait_until_ready_or_ended());
    let step = format!("litefs secret new {}\n", file_of(&replica).display());
    assert!(replica.log().contains(&step), "{}", replica.log());
    assert!(!file_of(&replica).exists() && !replica.data().exists());
    fs::copy(file_of(&primary), file_of(&replica)).unwrap();
    replica.launch();
    replicates(&primary, &replica);
}

#[test]
fn a_node_that_cannot_store_its_secret_still_guards_its_port() {
    let dir = litefs_testkit::fixture!();
    let mut node = Node::primary(dir.path(), "");
    node.stop();
    // No file can be made beside a configuration that comes through a descriptor.
    let mut mount = litefs(dir.path(), "mount --config /proc/thread-self/fd/0");
    mount.stdin(fs::File::open(node.dir.join("litefs.yml")).unwrap());
    mount.stderr(fs::File::create(node.dir.join("log")).unwrap());
    node.child = Some(mount.env("NO_COLOR", "1").spawn().unwrap());
    node.wait_until_ready();
    assert!(node.log().contains("the secret lasts only until"));
    write(&node);
    works(&mut on(&node, "export -name a.db copy.db"));
    let mut stranger = Node::replica_of_port(dir.path(), "other", node.port, Options::default());
    stranger.spawn();
    wait_for("the refusal", || {
        stranger.log().contains("has another secret")
    });
    assert_eq!(stranger.pos("a.db"), None);
}

#[test]
fn programs_inherit_neither_the_secret_nor_the_credentials_of_the_backup() {
    let dir = litefs_testkit::fixture!();
    let names = [
        "LITEFS_SECRET",
        "LITEFS_BACKUP_AWS_SECRET_ACCESS_KEY",
        "AWS_SECRET_ACCESS_KEY",
    ];
    let env = names.map(|name| (name.to_owned(), SECRET.to_owned()));
    let options = Options {
        keys: "exec: sh -c 'env; echo listed; exec sleep 600'".into(),
        env: env.to_vec(),
        ..Options::default()
    };
    let node = Node::primary_with(dir.path(), options);
    wait_for("the program", || node.log().contains("\nlisted"));
    for listed in [
        node.log(),
        works(on(&node, "run").args(["--", "env"]).envs(env)),
    ] {
        let inherited = Vec::from_iter(listed.lines().filter(|line| line.contains(SECRET)));
        assert_eq!(inherited, [format!("AWS_SECRET_ACCESS_KEY={SECRET}")]);
    }
}

#[test]
fn the_secret_is_changed_while_a_replica_follows_and_borrows() {
    let dir = litefs_testkit::fixture!();
    let mut options = with_secret(dir.path(), "");
    let file = dir.path().join("secret");
    assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600);
    let old = fs::read_to_string(&file).unwrap();
    let new = works(&mut litefs(dir.path(), "secret new"));
    let primary = Node::primary_with(dir.path(), options.clone());
    options.keys += "write-forwarding: sqlite\n";
    let replica = Node::replica_with(dir.path(), "replica", &primary, options);
    let by_variable = Options {
        keys: "security: {secret-env: OURS}\nexec: sh -c 'echo inherited:$$OURS.; exec sleep 600'"
            .into(),
        env: vec![("OURS".into(), old.clone())],
        ..Options::default()
    };
    let left_out = Node::replica_with(dir.path(), "left-out", &primary, by_variable);
    wait_for("a program without the secret", || {
        left_out.log().contains("inherited:.")
    });
    replicates(&primary, &left_out);
    for (count, text) in (2..).zip([format!("{old}{new}"), format!("{new}{old}"), new.clone()]) {
        fs::write(&file, text).unwrap();
        for node in [&primary, &replica] {
            wait_for("a new certificate", || {
                node.log().matches("made a certificate").count() >= count
            });
        }
        replicates(&primary, &replica);
    }
    replicates(&replica, &primary);
    wait_for("the refusal", || {
        left_out.log().contains("has another secret")
    });
    assert_ne!(left_out.pos("a.db"), primary.pos("a.db"));
    let logs = primary.log() + &left_out.log();
    assert!(!logs.contains(old.trim()) && !logs.contains(new.trim()));
}

#[test]
#[ignore = "nightly"]
fn a_removed_node_gets_no_data_until_it_is_added_again() {
    let dir = litefs_testkit::fixture!();
    let mut options = with_secret(dir.path(), "");
    options.lease_keys = ", ttl: 3s".into();
    let cluster = Cluster::start(dir.path(), 3, &options);
    // The primary removes itself: it hands over, and asks its successor.
    let index = cluster.primary();
    let removed = &cluster.nodes[index];
    write(removed);
    cluster.wait_until_level("a.db");
    let said = works(&mut on(removed, &format!("cluster remove node{index}")));
    assert!(said.contains("it gets no more data"), "{said}");
    wait_for("the refusal", || {
        removed.log().contains("the node that asks was removed")
    });
    let primary = &cluster.nodes[cluster.primary()];
    write(primary);
    for other in cluster.others(index) {
        assert_same(primary, &cluster.nodes[other], "a.db");
    }
    assert_ne!(removed.pos("a.db"), primary.pos("a.db"));
    works(&mut on(
        primary,
        &format!("cluster add http://127.0.0.1:{}", removed.port),
    ));
    cluster.assert_same("a.db");
}

#[test]
fn commands_with_a_token_have_its_role_until_its_line_is_deleted() {
    let dir = litefs_testkit::fixture!();
    let dir = dir.path();
    let options = with_secret(dir, ", tokens-file: tokens");
    let reader = works(&mut litefs(dir, "token new backup read tokens"));
    let only_reader = fs::read_to_string(dir.join("tokens")).unwrap();
    let writer = works(&mut litefs(dir, "token new deploy write tokens"));
    fails(
        &mut litefs(dir, "token new deploy read tokens"),
        1,
        "it has a token named deploy",
    );
    fs::write(
        dir.join("ca.pem"),
        works(&mut litefs(dir, "secret authority secret")),
    )
    .unwrap();
    let primary = Node::primary_with(dir, options.clone());
    let replica = Node::replica_with(dir, "replica", &primary, options);
    replicates(&primary, &replica);
    let with = |token: &str, line: &str| {
        let mut command = on(&replica, line);
        command
            .env("LITEFS_TOKEN", token)
            .env("LITEFS_CA_FILE", "ca.pem");
        command
    };
    let import = "import -name b.db copy.db";
    works(&mut with(&reader, "export -name a.db copy.db"));
    fails(
        &mut with(&reader, import),
        1,
        "use a token with the role write",
    );
    fails(
        with(&writer, import).env_remove("LITEFS_CA_FILE"),
        1,
        "needs LITEFS_CA_FILE",
    );
    works(&mut with(&writer, import));
    assert_same(&primary, &replica, "b.db");
    fs::write(dir.join("tokens"), &only_reader).unwrap();
    wait_for("the file to be read", || {
        replica.log().contains("tokens changed")
    });
    fails(&mut with(&writer, import), 1, "the token is not in");
    assert!(replica.log().contains("token=\"deploy\""));
    assert!(!(replica.log() + &only_reader).contains(reader.trim()));
}

#[test]
fn other_users_of_the_machine_see_the_status_and_no_database() {
    let dir = litefs_testkit::fixture!();
    let node = Node::primary_with(dir.path(), with_secret(dir.path(), ""));
    write(&node);
    works(&mut on(&node, "export -name a.db copy.db"));
    // By its descriptor: other users may have no way to the build directory.
    let as_nobody = |line: &str| {
        let mut command = Command::new("/proc/thread-self/fd/0");
        command.stdin(fs::File::open(env!("CARGO_BIN_EXE_litefs")).unwrap());
        command
            .args(on(&node, line).get_args())
            .uid(NOBODY)
            .gid(NOBODY);
        command
    };
    assert!(works(&mut as_nobody("status")).contains("primary"));
    fails(
        &mut as_nobody("lost list"),
        1,
        "as the user of `litefs mount`",
    );
    // A user who has the secret may ask any node. For a command, 127.1 is another machine.
    let machine = tempfile::tempdir().unwrap();
    fs::set_permissions(&machine, fs::Permissions::from_mode(0o755)).unwrap();
    let config = "security: {secret-env: OURS}\nlease: {type: static, candidate: true}\n";
    fs::write(machine.path().join("litefs.yml"), config).unwrap();
    let secret = fs::read_to_string(node.dir.parent().unwrap().join("secret")).unwrap();
    let mut member = Command::new("/proc/thread-self/fd/0");
    member.stdin(fs::File::open(env!("CARGO_BIN_EXE_litefs")).unwrap());
    member.args([
        "lost",
        "list",
        "--url",
        &format!("http://127.1:{}", node.port),
    ]);
    works(member.uid(NOBODY).current_dir(&machine).env("OURS", secret));
}

#[test]
fn a_node_whose_secret_is_missing_or_weak_does_not_start() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    works(&mut litefs(dir, "secret new secret"));
    fails(&mut litefs(dir, "secret new secret"), 1, "it exists");
    fs::write(dir.join("short"), "password\n").unwrap();
    fs::write(dir.join("utf16"), b"\xff\xfea\0").unwrap();
    for (keys, why) in [
        ("secret-file: missing", "missing: No such file"),
        ("secret-file: short", "line 1: a secret has at least 32"),
        ("secret-file: utf16", "not text in UTF-8"),
        ("secret-file: .", "not a regular file"),
        ("secret-file: ${NOT_SET}", "needs the variable NOT_SET"),
        ("allow-plaintext: true", "remove the key once"),
        ("secret-env: NOT_SET", "there is no secret in it"),
        ("secret-file: secret, secret-env: A", "is set too"),
        ("secret-file: secret, tokens-file: short", "three words"),
    ] {
        let config = format!(
            "data: {{dir: data}}\nfuse: {{dir: mnt}}\nhttp: {{addr: '127.0.0.1:0'}}\n\
             lease: {{type: static}}\nsecurity: {{{keys}}}"
        );
        fs::write(dir.join("litefs.yml"), config).unwrap();
        fails(&mut litefs(dir, "mount -- true"), 2, why);
    }
}

#[test]
fn a_node_with_a_new_secret_names_the_cause_and_does_not_recover_beside_its_peers() {
    let dir = litefs_testkit::fixture!();
    let mut cluster = Cluster::start(dir.path(), 3, &with_secret(dir.path(), ""));
    works(&mut litefs(dir.path(), "secret new secret2"));
    let no = (cluster.primary() + 1) % 3;
    let node = &mut cluster.nodes[no];
    node.stop();
    node.options.keys = section(dir.path(), "2");
    node.spawn();
    wait_for("the cause in the status", || {
        let status = on(node, "status").output().unwrap();
        String::from_utf8_lossy(&status.stdout).contains("refuse this node")
    });
    wait_for("the cause in the log", || {
        node.log().contains("refuse this node")
    });
    assert!(!node.log().contains("cluster recover"), "{}", node.log());
    fails(&mut on(node, "cluster recover --yes"), 1, "second primary");
}
