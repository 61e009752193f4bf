# shellcheck shell=bash
# Commands on the primary, jobs under the halt lock, and waiting for a position.
start_cluster
litefs promote --url "$(url 1)"

# The reader's own programs.
cat >manage.py <<'PY'
import sqlite3
for name in ("app", "my"):
    sqlite3.connect(f"litefs/{name}.db", timeout=30).executescript(
        "pragma journal_mode=wal; create table notes(text)")
PY
echo 'create table items(name);' >schema.sql
cat >job <<'SH'
#!/bin/sh
sqlite3 -cmd '.timeout 30000' litefs/my.db "insert into notes values('from a replica')"
SH
chmod +x job

block use-cases.md 'manage.py loaddata'
litefs wait -db shop.db -consistency strong -url "$(url 3)"
prints items sql mnt3/shop.db .tables

litefs handoff --to node1
block write-forwarding.md './job'
eventually prints 'from a replica' sql mnt1/my.db 'select * from notes'
block clients.md 'litefs wait'

# The feed of changes begins with "everything".
(timeout 3 litefs changes --db my.db --tables notes --json --url "$(url 2)" || true) | grep -q '"everything":true'
