# shellcheck shell=bash
# docs/operate/state.md: the next run finishes a move that Ctrl-C has interrupted.
export PID_FILE=$PWD/pid
mkdir project
cd project || exit
cat >app.py <<'PY'
import http.server, os, signal, sqlite3
# The regions stop for the move, and the user loses patience.
def interrupt(*_):
    os.kill(int(open(os.environ["PID_FILE"]).read()), signal.SIGTERM), os._exit(0)
signal.signal(signal.SIGTERM, interrupt)
name = "notes"
db = sqlite3.connect(name, isolation_level=None)
db.execute("create table if not exists t(x)")
class App(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        no = db.execute("insert into t values (1)").lastrowid
        self.send_response(200), self.end_headers(), self.wfile.write(b"%d" % no)
http.server.HTTPServer(("127.0.0.1", int(os.environ["PORT"])), App).serve_forever()
PY
mkfifo ../keys
exec 3<>../keys
# dev OUTPUT
dev() {
  litefs dev --dir ../cluster --regions fra -- python3 app.py <../keys > >(tee "$1") &
  echo $! >"$PID_FILE"
  started 0
  eventually grep '^Ready' "$1"
}

dev ../first
prints '^1$' curl -sf -X POST http://localhost:8080
eventually grep -e '--link notes' ../first
echo m >&3
ended 0
grep notes .litefs/state.json
grep notes ../cluster/.nodes/unfinished-moves.json

dev ../second
prints '^2$' curl -sf -X POST http://localhost:8080
echo q >&3
ended 0
