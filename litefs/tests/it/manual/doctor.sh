# shellcheck shell=bash
# A healthy cluster has no finding. Then the traps of docs/operate/doctor.md are staged in it.
litefs secret new secret
cat >app.py <<'PY'
import http.server, sys
class App(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Length", "0")
        self.send_header("Connection", "close")
        self.end_headers()
        self.close_connection = True
http.server.ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), App).serve_forever()
PY
# node N [TARGET]: starts a node with a proxy and the program.
node() {
  cat >"node$1.yml" <<YML
data: {dir: data$1}
fuse: {dir: mnt$1}
http: {addr: "127.0.0.1:2020$1"}
security: {secret-file: secret}
lease: {type: raft, ttl: 4s, hostname: node$1, advertise-url: "$(url "$1")", peers: ["$(url 1)", "$(url 2)", "$(url 3)"]}
durability: quorum
proxy: {addr: "127.0.0.1:808$1", target: "127.0.0.1:${2-300$1}"}
exec: python3 app.py 300$1
$(accept_this_machine)
YML
  launch "$1" "node$1.yml"
}
has() { eventually finds "$1" litefs doctor --url "$(url 2)"; }

for n in 1 2 3; do node $n; done
eventually all_vote
litefs run --promote -- sqlite3 mnt2/app.db 'create table notes(text)'
has 'no-backup rollback-journal'
litefs export --name app.db --json backup.db | grep '"bytes": 8192'
has rollback-journal
# The fix works as it is printed.
fix=$(litefs doctor | grep -o 'litefs run[^`]*' || true)
eval "$fix"
has ''
prints '^doctor +no findings' litefs status
prints 'node1.*: no findings' litefs doctor
python3 -c '
import sqlite3, time
db = sqlite3.connect("mnt2/app.db", timeout=30, isolation_level=None)
db.executescript("pragma wal_autocheckpoint=0; pragma synchronous=off; insert into notes values (0)")
for no in range(80): db.execute("update notes set text = ?", [bytes([no]) * 1000000])
time.sleep(999)' &
has long-wal
kill $!
sql mnt2/app.db 'delete from notes; pragma wal_checkpoint(truncate)'
has ''

eventually curl -sf http://127.0.0.1:8081/litefs/health
stop 1 || true
node 1 9
has program-not-listening
prints '^doctor +1 finding' litefs status
stop 1 || true
node 1
has ''

mkdir mnt2/uploads
touch mnt2/uploads/{1..20}.jpg
has not-replicated
rm -r mnt2/uploads
finds network-data-dir litefs doctor --config <(sed 's,dir: data2,dir: mnt1/data,; s/ignore: \[/&no-passthrough, slow-syncs, /' node2.yml)

eventually all_vote
kill_node 1
has silent-node
kill_node 3
has 'no-primary silent-node'
node 1
node 3
has ''
