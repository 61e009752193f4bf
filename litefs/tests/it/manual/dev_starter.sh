# shellcheck shell=bash
# docs/develop/local-cluster.md: a project as a generator leaves it, with no flag about it.
mkdir -p shop/{data,tests}
cd shop || exit
cat >app.py <<'PY'
import http.server, os, sqlite3
url = os.environ.get("STORE_URL") or open(".env").readline().strip().split("=")[1]
key = open("cookie_secret").read().strip()
class App(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        with sqlite3.connect(url, uri=True, timeout=10) as db:
            if self.command == "POST": db.execute("insert into notes values ('more')")
            text = f"{key} {db.execute('select count(*) from notes').fetchone()[0]}"
        self.send_response(200), self.send_header("Content-Type", "text/html"), self.end_headers()
        self.wfile.write(text.encode())
    do_POST = do_GET
http.server.ThreadingHTTPServer(("127.0.0.1", 5173), App).serve_forever()
PY
printf 'STORE_URL=file:data/store\r\nCOPY_URL=s3://id:sesame@bucket/store\r\n' >.env
echo sesame >cookie_secret
echo unread >deploy_key
python3 -c 'import sqlite3
for path in "data/store", "data/old.db":
    sqlite3.connect(path).executescript("create table notes(x); insert into notes values (1)")'
head -c 4096 data/old.db >tests/truncated.db
before=$(cksum data/*)
says() { eventually grep -E -- "$1" ../out; }
mkfifo ../keys
exec 3<>../keys
dev() {
  : >../out
  litefs dev --regions fra,ams -- python3 app.py <../keys > >(tee ../out) &
  started 0
  says '^Ready'
}

dev
says '^The program serves port 5173'
says '^The regions begin with a copy of data/store'
prints '^sesame 1$' curl -sf http://localhost:8081
echo q >&3
ended 0
says '^The program is untested: it has committed nothing'

dev
prints '^sesame 2$' curl -sf -X POST http://localhost:8081
# A command reaches the cluster's database. The original is compared below.
litefs run --promote -- python3 -c 'import os, sqlite3
with sqlite3.connect(os.environ["PWD"] + "/data/store") as db: db.execute("insert into notes values (3)")'
prints '^sesame 3$' curl -sf http://localhost:8080
echo q >&3
ended 0
says '^The program is ready to deploy'
for difference in '^  one copy' 'no migration is known' COPY_URL; do says "$difference"; done
[ "$(grep -c 'start again' ../out)" = 0 ]
[ "$(cksum data/*)" = "$before" ]

litefs init --yes --regions a,b,c --backup s3://bucket/shop >../out
[ "$(grep -c guess ../out)" = 0 ]
for part in 'python3 app.py' s3://bucket/shop localhost:5173 'link data /litefs/data' 'link --file cookie_secret'; do grep -F "$part" litefs.yml; done
[ "$(cat litefs.yml .litefs/state.json | grep -cE 'deploy_key|sesame')" = 0 ]
grep -F 'STORE_URL=file:data/store' .litefs/litefs.conf
