//! Several entries of `exec` behind the proxy, and programs that crash.

use super::*;

/// Serves the name of its node. It first fails for as long as its node has a file `.crash`,
/// and does so after it has begun to listen.
const WEB: &str = "
import http.server, os, sys, time
class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200); self.send_header('Content-Length', '5'); self.end_headers()
        self.wfile.write(sys.argv[2][-5:].encode())
server = http.server.ThreadingHTTPServer(('127.0.0.1', int(sys.argv[1])), Page)
if os.path.exists(sys.argv[2] + '.crash'):
    print('loading', flush=True)
    while open(sys.argv[2] + '.crash').read() != 'now': time.sleep(0.02)
    open(sys.argv[2] + '.crash', 'w').close()
    sys.exit(3)
server.serve_forever()
";

/// Starts three nodes with these entries before the web server. Returns the proxies' ports too.
fn start(dir: &Path, before: &str) -> (Cluster, Vec<u16>) {
    std::fs::write(dir.join("web.py"), WEB).unwrap();
    let all = free_ports(9);
    let node = |i: usize| {
        let (proxy, web, at) = (all[3 + i], all[6 + i], dir.display());
        let options = Options {
            keys: format!(
                "exec: [{before}{{cmd: python3 {at}/web.py {web} {at}/node{i}}}]\n\
                 proxy: {{addr: '127.0.0.1:{proxy}', target: '127.0.0.1:{web}', \
                 passthrough: ['/static/*']}}"
            ),
            lease_keys: ", ttl: 2s".into(),
            ..Options::default()
        };
        Node::elector(dir, i, &all[..3], options)
    };
    let mut nodes: Vec<Node> = (0..3).map(node).collect();
    nodes.iter_mut().for_each(Node::spawn);
    nodes.iter_mut().for_each(Node::wait_until_ready);
    all[3..6].iter().copied().for_each(wait_for_proxy);
    let cluster = Cluster { nodes };
    cluster.wait_until_all_vote();
    (cluster, all[3..6].to_vec())
}

fn runs_worker(node: &Node) -> bool {
    let status = node.ask("GET", "/v1/status?only=node").unwrap();
    status.contains(r#""name":"jobs","isBackground":true,"ifPrimary":true,"phase":"running""#)
}

#[test]
#[ignore = "nightly"]
fn a_worker_runs_only_with_the_lease_and_every_node_serves_its_own_pages() {
    let dir = litefs_testkit::fixture!();
    let worker = "{cmd: \"sh -c 'echo up; exec sleep 600'\", name: jobs, background: true, if-primary: true}, ";
    let (mut cluster, proxies) = start(dir.path(), worker);
    let first = cluster.primary();
    let next = cluster.others(first)[0];
    for primary in [first, next] {
        cluster.promote(primary);
        wait_for("the worker's output", || {
            cluster.nodes[primary].log().contains("jobs | up")
        });
        for (i, node) in cluster.nodes.iter().enumerate() {
            assert_eq!(runs_worker(node), i == primary);
            assert_eq!(node.path(".primary").exists(), i != primary);
            wait_for("a local page", || {
                get(proxies[i], "/", "").body == format!("node{i}")
            });
        }
    }
    for other in cluster.others(next) {
        cluster.nodes[other].kill();
    }
    let lonely = &cluster.nodes[next];
    wait_for("the worker to end", || !runs_worker(lonely));
    let named = std::fs::read_to_string(lonely.path(".primary"));
    assert_eq!(named.unwrap(), "unknown.invalid\n");
}

#[test]
#[ignore = "nightly"]
fn a_replica_whose_program_has_crashed_leaves_its_reads_to_the_primary() {
    let dir = litefs_testkit::fixture!();
    let (mut cluster, proxies) = start(dir.path(), "");
    let primary = cluster.primary();
    let replica = cluster.others(primary)[0];
    let of_primary = format!("node{primary}");
    wait_for("a page", || {
        get(proxies[primary], "/", "").body == of_primary
    });
    std::fs::write(dir.path().join(format!("node{replica}.crash")), "now").unwrap();
    let node = &mut cluster.nodes[replica];
    node.stop();
    node.launch();
    wait_for("a start after a crash", || {
        node.log().matches("loading").count() >= 2
    });
    for path in ["/", "/static/a.css"] {
        assert_eq!(get(proxies[replica], path, "").body, of_primary);
    }
}
