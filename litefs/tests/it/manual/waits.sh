# shellcheck shell=bash
# `litefs doctor` names a program that loses much time to the waits for its commits, and their place.
litefs dev --dir cluster --durability gated >out &
started 0
eventually grep '^Ready' out
db=cluster/fra/jobs.db
eventually sql "$db" 'PRAGMA journal_mode=wal; CREATE TABLE IF NOT EXISTS jobs(v)'
names() { { litefs doctor || true; } | tr -s '\n ' ' ' | grep -E "sqlite3 has spent .* waiting for a majority $1"; }
jobs() { for _ in {1..30}; do printf 'INSERT INTO jobs VALUES(1);\n%s\n' "$1"; done; }

until names 'before its calls'; do jobs '.system true' | litefs run -- sqlite3 -cmd '.timeout 30000' "$db"; done
until names 'in COMMIT'; do jobs '' | sql "$db"; done
