# shellcheck shell=bash
# docs/start/deploy.md: uploads of a project reach every region, with the files that it had before.
mkdir -p project/uploads project/pictures
cd project || exit
echo old >uploads/old
cat >app.py <<'PY'
import http.server, os, pathlib
class App(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(200), self.end_headers(), self.wfile.write(pathlib.Path(self.path[1:]).read_bytes())
    def do_POST(self):
        pathlib.Path(self.path[1:]).write_text("new")
        self.do_GET()
http.server.ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), App).serve_forever()
PY
litefs init --yes --target systemd --database site.db --command 'python3 app.py' --port 8000 --files pictures --files uploads
litefs dev --runs-on all --regions fra,ams,lhr --dir ../cluster --files more --set 'proxy.local=["/uploads/*"]' >../out &
started 0
eventually grep '^Ready' ../out
for dir in uploads pictures more; do
  curl -sf -X POST "http://localhost:8082/$dir/cat"
  eventually grep new "../cluster/ams/$dir/cat"
done
prints old curl -sf http://localhost:8081/uploads/old
[ ! -L uploads ] && [ ! -e uploads/cat ]

# In production, an entry of exec makes the link.
mkdir ../media
echo mine >../media/dog
litefs link ../media "$PWD/../cluster/fra/more/media"
eventually grep mine ../cluster/lhr/more/media/dog
[ -L ../media ] && [ -f ../media.before-litefs/dog ]
stop 0
