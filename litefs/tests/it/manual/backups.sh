# shellcheck shell=bash
# Both kinds of backup in docs/operate/backups.md, and the restore. A directory stands in for the bucket.
litestream_has() { # the backup can be restored, and contains this row
  rm -f probe.db*
  litestream restore -o probe.db "file://$PWD/bucket/app.db/node1" &&
    prints "$1" sql probe.db 'select * from notes'
}
start 2 "type: raft, ttl: 3s, advertise-url: '$(url 2)'"
eventually is_primary 2
litefs run -promote -- sqlite3 litefs/app.db \
  "pragma journal_mode=wal; create table notes(text); insert into notes values('saved')"
mkdir backup etc

block backups.md 'litefs export'
prints saved sql backup/app-*.db 'select * from notes'

text backups.md 'meta-path' >etc/litestream.yml
text backups.md 'backup.sh' >backup.sh
HOSTNAME=node1 sh backup.sh &
backup=$!
eventually litestream_has saved
kill $backup
wait $backup || [ $? = 143 ]

sql litefs/app.db 'delete from notes'
block backups.md 'litestream restore'
prints saved sql litefs/app.db 'select * from notes'
