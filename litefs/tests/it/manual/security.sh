# shellcheck shell=bash
# The secret, the Unix socket and a token of docs/operate/security.md. One machine plays all parts.
mkdir etc
cat >etc/litefs.yml <<'YML'
data: {dir: data}
fuse: {dir: litefs}
lease: {type: static}
YML
block security.md 'litefs secret new' '/scp /d'
block security.md 'litefs token new' >token
echo 'security: {tokens-file: etc/litefs.tokens}' >>etc/litefs.yml
launch 2 etc/litefs.yml
litefs run -- sqlite3 litefs/app.db 'create table notes(text)'

block security.md 'abstract-unix-socket'
prints notes sql app.db .tables

token=$(grep -oE 'litefs_[^ ]+' token)
block security.md 'LITEFS_CA_FILE=' "s/litefs_[.][.][.]/$token/; s/node1/localhost/" >answers
grep 'litefs_is_primary 1' answers

# docs/operate/dashboard.md
litefs dashboard --port 20280 >address &
relay=$!
eventually grep -E '^http://127.0.0.1:20280/[0-9a-f]{32}/$' address
prints '"role":"read"' curl -sf "$(<address)v1/role"
kill $relay
