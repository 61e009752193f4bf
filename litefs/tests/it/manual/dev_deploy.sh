# shellcheck shell=bash
# docs/develop/local-cluster.md: the key d, and when a migration runs.
mkdir project
cd project || exit
cat >app.py <<'PY'
import http.server, os
STATUS, NAME = open("release").read().split()
class App(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(int(STATUS)), self.end_headers(), self.wfile.write(NAME.encode())
    def log_message(self, *_): pass
http.server.ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), App).serve_forever()
PY
cat >migrate.sh <<'SH'
read -r _ name <release
sqlite3 -cmd '.timeout 10000' "$DATABASE_PATH" 'pragma journal_mode = wal' \
  "create table if not exists runs(name); insert into runs values ('$name')"
SH
says() { eventually grep -E "$1" ../out; }
has() {
  eventually prints "^$1\$" curl -sf http://localhost:8082
  eventually prints "^$2\$" sql ../kept/lhr/app.db 'select group_concat(name) from runs'
}
dev() {
  rm -f ../out
  litefs dev --dir ../kept --regions fra,ams,lhr "$@" <../keys >../out &
  started 0
  says '^Ready'
}
mkfifo ../keys
exec 3<>../keys

echo 200 a >release
dev --runs-on all --setup 'sh migrate.sh' -- python3 app.py
has a a
litefs health --wait 30s
litefs health
# The status prints the addresses of the relays.
litefs lost list --url http://127.0.0.1:20303
prints '^v7$' env LITEFS_RELEASE=v7 unshare -rm sh -c 'mount -t tmpfs none /etc; litefs stamp >&2; cat /etc/litefs-release'

echo 500 b >release
echo d >&3
says '^The deploy stopped at fra: .*500\. Its changes are undone.* 0 of [0-9]+ reads'
has a a
echo r >&3
says '^Repaired the cluster, but the code in fra may not be the deployed one'

echo 200 c >release
echo d >&3
says '^Deployed dev-.* Writes waited .* 0 of [0-9]+ reads'
has c a,c

# A region that restarts gets the edit, and does not migrate.
echo 200 d >release
echo 3 k r >&3
says '^Repaired everything'
has d a,c
stop 0

# Each start migrates once, also with the files of init.
litefs init --yes --command 'python3 app.py' --port 8000 --database-env DATABASE_PATH \
  --database app.db --files media --runs-on all --migrate 'sh migrate.sh'
dev
has d a,c,d
echo 200 e >release
echo d >&3
says '^Deployed'
has e a,c,d,e
stop 0
litefs init --remove --yes
[ ! -e litefs.yml ] && [ -e litefs.secret ]
