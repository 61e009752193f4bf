# shellcheck shell=bash
# docs/develop/local-cluster.md: a program with fixed ports, of which one is that of a proxy.
mkdir shop
cd shop || exit
cat >app.py <<'PY'
import http.server, os, signal, socket, sqlite3, threading
sqlite3.connect(os.environ["DATABASE_PATH"]).executescript("insert into notes values (1)")
def server(port, kind):
    class App(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200 if self.path == "/" else 404), self.send_header("Content-Type", kind)
            self.end_headers(), self.wfile.write(kind.encode())
    return http.server.ThreadingHTTPServer(("127.0.0.1", port), App)
try:
    threading.Thread(target=server(8080, "text/plain").serve_forever, daemon=True).start()
except OSError:
    # Once, dev stands still until this node has ended.
    if os.path.exists(pid_file := os.environ["DEV_PID"]):
        os.kill(int(open(pid_file).read()), signal.SIGSTOP), os.remove(pid_file)
    raise
site = server(4321, "text/html")
socket.create_connection(("localhost", 4321)).close()
site.serve_forever()
PY
says() { eventually grep -E -- "$1" ../out; }
mkfifo ../keys
exec 3<>../keys

# The setup fails if it meets the data of an abandoned start.
DEV_PID=$(realpath ../pid) litefs dev --regions fra,ams --runs-on all --dir ../kept --setup 'sqlite3 {db} "create table notes(x)"' \
  -- python3 app.py <../keys > >(tee ../out) &
started 0
dev=$!
echo $dev >../pid
has_ended_node() { grep -q ") T " "/proc/$dev/stat" && grep -qs ") Z $dev " /proc/[0-9]*/stat; }
eventually has_ended_node
kill -CONT $dev
says '^Ready'
says '^The program serves port 4321, and also listens on 8080'
says 'two copies cannot listen on port 8080'
prints '^text/html$' curl -s http://localhost:8082/favicon.ico
echo q >&3
ended 0
says '^The program is untested: it has served no page'
