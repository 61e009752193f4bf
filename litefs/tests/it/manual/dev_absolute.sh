# shellcheck shell=bash
# docs/operate/state.md: a directory outside the project has a database and an upload already.
mkdir project store
mkdir -m 700 project/spool
store=$PWD/store
sqlite3 store/shop 'pragma journal_mode = wal; create table notes(text)'
echo cover >store/cover.jpg
cd project || exit
printf 'web: python3 app.py %s\ndigest: python3 digest.py\n' "$store" >Procfile
echo 'import time; print("digest runs"); time.sleep(600)' >digest.py
cat >app.py <<'PY'
import http.server, os, sqlite3, sys
class App(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200), self.end_headers(), self.wfile.write(b"%o" % os.stat("spool").st_mode)
    def do_POST(self):
        sqlite3.connect(sys.argv[1] + "/shop", timeout=30, isolation_level=None).execute("insert into notes values (1)")
        self.do_GET()
http.server.ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), App).serve_forever()
PY
litefs dev --regions fra,ams,lhr --dir ../cluster --files "$store" -- python3 app.py "$store" >../out &
started 0
eventually grep '^Ready' ../out
prints '700$' curl -sf http://localhost:8080/
curl -sf -X POST http://localhost:8080/
eventually prints '^1$' sql "../cluster/ams$store/shop" 'select count(*) from notes'
prints '^0$' sql "$store/shop" 'select count(*) from notes'
stop 0
grep 'is ready to deploy' ../out
[ "$(grep 'digest runs' ../out)" = 'fra | digest | digest runs' ]
prints "database +/litefs$store/" litefs init --dry-run --target systemd
