# shellcheck shell=bash
# docs/develop/local-cluster.md: a project with a fixed port and a fixed path, and its traps.
mkdir project
cd project || exit
cat >app.py <<'PY'
import http.server, os, pathlib, sqlite3, sys, time
HERE = pathlib.Path(__file__).resolve().parent
def run(sql):
    db = sqlite3.connect(HERE / "site.db", timeout=10, isolation_level=None)
    rows = db.execute(sql).fetchall()
    time.sleep(0.02)
    db.close()
    return rows
if sys.argv[1:] == ["migrate"]:
    run("pragma journal_mode = wal"), run("create table if not exists settings(name)")
    sys.exit()
if sys.argv[1:] == ["writes"]:
    sqlite3.connect(HERE / "site.db", timeout=0).executescript("create table if not exists starts(x); insert into starts values (1)")
class App(http.server.BaseHTTPRequestHandler):
    is_private = False
    def do_GET(self):
        self.respond(403 if App.is_private else 200, run("select count(*) from settings"))
    def do_POST(self):
        App.is_private = True
        run("insert into settings values ('private')")
        (HERE / "media").mkdir(exist_ok=True)
        (HERE / "media/cat.png").write_text("picture")
        self.respond(200, "")
    def respond(self, status, text):
        self.send_response(status), self.end_headers(), self.wfile.write(str(text).encode())
    def log_message(self, *_): pass
http.server.ThreadingHTTPServer(("127.0.0.1", int(os.environ.get("OWN_PORT", 8000))), App).serve_forever()
PY
says() { eventually grep -E "$1" ../out; }
mkfifo ../keys
exec 3<>../keys

# Without a link, the database is named, although it is open only during a request.
mkdir ../elsewhere
cp app.py ../elsewhere
python3 ../elsewhere/app.py migrate
litefs dev --regions fra -- env 'OWN_PORT={port}' python3 ../elsewhere/app.py >../out &
started 0
says '^Ready'
is_named() { curl -sf http://localhost:8080 && grep 'uses the database /.*/elsewhere/site.db' ../out; }
eventually is_named
stop 0

litefs dev --regions fra,ams,lhr --runs-on all --link site.db --write-forwarding off -- \
  env 'OWN_PORT={port}' python3 app.py writes >../out 2>&1 &
started 0
says 'program-fails-on-replicas'
says 'write-forwarding sqlite'
stop 0 || true

printf 'FROM python\nWORKDIR /app\nCOPY . .\nEXPOSE 8000\nCMD ["python3", "/app/app.py"]\n' >Dockerfile
litefs init --yes --target compose --image litefs --runs-on all --migrate 'python3 app.py migrate'
untouched() { find . -type f ! -name state.json -printf '%p %s %T@\n'; }
before=$(untouched)
litefs dev --regions fra,ams,lhr <../keys >../out &
started 0
says '^Ready'
says 'links +site.db to site.db in the mount'
eventually prints 'Litefs-Region: lhr|litefs-region: lhr' curl -sfi http://localhost:8082
curl -sf -X POST http://localhost:8082
says 'files in media/, such as media/cat.png'
says 'litefs dev with .--files media.'
differs() { curl -s http://localhost:808{0,2} && grep 'a GET of / got 403 on fra and 200 on lhr' ../out; }
eventually differs

echo c r >&3
says '^Cut fra off\..* Reads fail in fra'
says '^Repaired'
echo 1 k >&3
says '^Killed fra'
prints '^verdict' litefs status --wide
{ litefs doctor || true; } | grep 'the running cluster'
prints 'lhr' litefs cost
if { litefs status && litefs incidents --json; } | grep litefs-dev.db; then exit 1; fi
echo q >&3
ended 0
[ "$(grep -c '^DANGER *regions-differ' ../out)" = 1 ]
[ "$before" = "$(untouched)" ]
[ ! -e media ]
grep media/ .litefs/state.json
