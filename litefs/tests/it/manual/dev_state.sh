# shellcheck shell=bash
# docs/operate/state.md: the key m, as a user who is not root.
mkdir -p device own/{project,home,data,bin}
mount -t tmpfs -o dev tmpfs device
mknod -m 666 device/fuse c 10 229
mount --bind device/fuse /dev/fuse
cp "$(command -v litefs)" own/bin
cat >own/project/app.py <<'PY'
import http.server, os, pathlib, sqlite3
home, data = pathlib.Path.home() / ".local/share/shop", pathlib.Path(os.environ["DATA"])
home.mkdir(parents=True, exist_ok=True)
(home / "server.pid").write_text("1")
all = [sqlite3.connect(it, isolation_level=None) for it in (home / "main", open("settings").read(), os.environ["DATABASE_PATH"])]
if not os.path.exists(os.environ["VERSION"]):
    for db in all: db.executescript("pragma journal_mode = wal; create table t(x)")
    pathlib.Path(os.environ["VERSION"]).write_text("1")
class App(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        counts = [len(db.execute("select * from t").fetchall()) for db in all]
        self.send_response(200), self.end_headers(), self.wfile.write(f"{counts} {sorted(os.listdir(data))}".encode())
    def do_POST(self):
        for db in all: db.execute("insert into t values (1)")
        os.system(f"echo x >$TMPDIR/part; mv $TMPDIR/part {data}{self.path}")
        self.do_GET()
http.server.HTTPServer(("127.0.0.1", 7000), App).serve_forever()
PY
printf %s "$PWD/own/project/jobs" >own/project/settings
chmod 755 .
chown -R 65534 own
own=$PWD/own
as_user=(setpriv --reuid=65534 --regid=65534 --clear-groups env PATH="$own/bin:/usr/bin:/bin" HOME="$own/home" DATA="$own/data" VERSION="$own/project/.version")
cd own/project || exit
says() { eventually grep -E -- "$1" ../out; }
mkfifo ../keys
exec 3<>../keys

"${as_user[@]}" litefs dev --dir ../cluster --regions fra,ams,lhr --if-primary --program-port 7000 -- python3 app.py <../keys > >(tee ../out) &
started 0
says '^Ready'
says '^Files such as settings name this directory'
curl -sf -X POST http://localhost:8082/a
for flag in '--file .version' '--link jobs' "--files '~/.local/share/shop'" "--files $own/data"; do says "$flag"; done
echo m >&3
says '^No longer found: .*\.version'
curl -sf -X POST http://localhost:8082/b
echo k >&3
says '^Killed fra'
eventually prints "^.2, 2, 2. .'a', 'b'.$" curl -sf http://localhost:8082
echo q >&3
ended 0
says '^The program is ready to deploy'
[ "$(ls -A ../home)$(ls ../data)" = a ]
[ ! -e jobs ]
[ ! -e .version ]

litefs init --yes --command 'python3 app.py'
for part in 'link --file .version' "link '~/.local/share/shop'" "link $own/data" localhost:7000 '"app.db", "jobs", "home/.local/share/shop/**"'; do
  grep -F "$part" litefs.yml
done
[ "$(grep -c except litefs.yml)" = 0 ]
