# shellcheck shell=bash
# docs/develop/local-cluster.md, as a user who is not root and may use FUSE.
mkdir device home
mount -t tmpfs -o dev tmpfs device
mknod -m 666 device/fuse c 10 229
mount --bind device/fuse /dev/fuse
cp "$(command -v litefs)" "$TOP"/examples/apps/notes/notes.* home
chmod 755 .
chown -R 65534 home
cd home || exit
as_user=(setpriv --reuid=65534 --regid=65534 --clear-groups env PATH="$PWD:/usr/bin:/bin" TMPDIR="$PWD")
user() { "${as_user[@]}" "$@"; }
says() { eventually grep -E "$1" out; }
mkfifo keys
exec 3<>keys

sql old.db "create table notes(id integer primary key, text, region); insert into notes values(1, 'imported', '')"
"${as_user[@]}" litefs dev --dir kept --regions fra,ams,syd --runs-on all --durability async --import old.db \
  --setup 'sqlite3 {db} "create table migrated(x)"' -- python3 notes.py <keys >out &
started 0
says '^Ready'
says '^3 syd +replica, 266 ms away +http://localhost:8082 '
if curl -s http://127.0.0.2:8081; then exit 1; fi
prints '"role":"admin"' curl -sf "$(sed -n 's/^The dashboard is at //p' out)v1/role"
eventually prints 'read in syd' curl -sf http://localhost:8082
# The write and the redirected read go to the far side of the world, and the client sees its note.
page=$(curl -sfL -b '' -d 'text=<hello>' -w '%{time_total}' http://localhost:8082)
grep -F '&lt;hello&gt; <small>written in fra' <<<"$page"
grep imported <<<"$page"
awk 'END { exit !($1 >= 0.266) }' <<<"$page"
# A browser may still have the position of an earlier cluster, in an epoch that this one never had.
for port in 8080 8082; do
  prints hello curl -sf -b '__txid=app.db:0000000000000099/8000000000000001@77' http://localhost:$port
done
eventually prints '^migrated$' user sqlite3 kept/syd/app.db "select name from sqlite_master"
prints 'another .litefs dev. runs there' user sh -c 'litefs dev --dir kept 2>&1 || true'

echo 3 s r 1 c >&3
says '^Slowed syd by 300 ms\. Writes went on in .*, and 0 of [0-9]+ were lost\.'
says '^Cut fra off\. Writes .* in (ams|syd);.* Reads show old data in fra'
echo q >&3
ended 0
says 'The data stays in'

# The next run has the data. Without a flag, a program is gated.
rm out
"${as_user[@]}" litefs dev --dir kept --regions fra,ams,syd --runs-on all --public -- python3 notes.py <keys >out &
started 0
says '^Ready'
eventually prints 'hello' curl -sf http://localhost:8081
# Only a proxy that listens on all addresses has this one. The script has a network of its own.
prints 'hello' curl -sf http://127.0.0.2:8081
prints '^durability +gated' user litefs status
# The role may be moving, and a cluster without a primary gives another reason.
for command in status now list; do
  eventually prints 'start it with .--set backup' user sh -c "litefs backup $command 2>&1 || true"
done
stop 0

# A backup to try, and a restore from it.
rm out
"${as_user[@]}" litefs dev --dir kept --regions fra,ams,syd --set backup.url="file://$PWD/backup" -- python3 notes.py <keys >out &
started 0
says '^Ready'
eventually user litefs backup now
user litefs restore --db app.db -o restored.db
prints 'hello' sqlite3 restored.db "select text from notes"
stop 0

# A program that ends, or a setup that fails, ends the command with the cause.
if user litefs dev -- sh -c 'echo no such table; exit 3' >out 2>&1; then exit 1; fi
says '^fra \| no such table'
says 'the node in fra has ended \(exit status: 3\)'
if user litefs dev --dir kept --regions fra,ams,syd -- pyton3 notes.py >out 2>&1; then exit 1; fi
says '^litefs: .*pyton3.*No such file'
if user litefs dev --setup 'exit 4' -- true >out 2>&1; then exit 1; fi
says 'exit code 4'
if user litefs dev python3 notes.py >out 2>&1; then exit 1; fi
says 'a program goes behind'
[ ! -e litefs-dev ]
