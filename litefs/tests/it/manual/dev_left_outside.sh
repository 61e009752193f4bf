# shellcheck shell=bash
# docs/operate/state.md: `outside` keeps a directory until it is moved.
mkdir -p project/attachments
cd project || exit
cat >app.py <<'PY'
import http.server, os, pathlib, sqlite3
class App(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200), self.end_headers()
    def do_POST(self):
        db = sqlite3.connect(os.environ["DATABASE_PATH"], isolation_level=None)
        db.executescript("pragma journal_mode = wal; create table if not exists t(x); insert into t values (1)")
        if self.path != "/": pathlib.Path("attachments" + self.path).write_text("x")
        self.do_GET()
http.server.HTTPServer(("127.0.0.1", int(os.environ["PORT"])), App).serve_forever()
PY
mkfifo ../keys
exec 3<>../keys
says() { eventually grep -E -- "$1" ../out; }
dev() {
  : >../out
  litefs dev --regions fra,ams,lhr -- python3 app.py <../keys > >(tee ../out) &
  started 0
  says '^Ready'
}
init() { litefs init --yes --command 'python3 app.py' "$@" 2>&1 | tr -s ' \n' ' '; }

# Only the killed node has reported the directory.
dev
curl -sf -X POST http://localhost:8080/cat.png
says '--files attachments'
echo k >&3
says '^Killed fra'
echo q >&3
ended 0
grep attachments/ .litefs/state.json

dev
curl -sf -X POST http://localhost:8080
echo q >&3
ended 0
says '^WARNING: .* write attachments/ outside'

prints 'write attachments/ outside' init
said=$(init --files attachments)
[[ $said != *'outside the mount, where'* ]]
