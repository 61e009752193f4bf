# shellcheck shell=bash
# Follows docs/operate/backups.md and its details. A directory stands in for the bucket.

# node N DATA WORDS: starts a cluster of one node, with the page's section `backup` that has WORDS.
node() {
  local mount=mnt$1
  [ "$1" != 2 ] || mount=litefs
  cat >"node$1.yml" <<YML
data: {$2}
fuse: {dir: $mount}
http: {addr: "127.0.0.1:2020$1"}
lease: {type: raft, ttl: 3s, hostname: node$1, advertise-url: "$(url "$1")"}
$(text backups.md "$3" | sed "${4-}")
YML
  launch "$1" "node$1.yml"
  litefs run -url "$(url "$1")" -promote -- true
}
has() { [ "$(sql "$1" 'select group_concat(text) from notes')" = "$2" ]; }
mkdir backup etc

node 2 'dir: data2' '/app"}'
sql litefs/app.db "pragma journal_mode=wal; create table notes(text); insert into notes values('saved')"
saved=$(litefs backup now | grep -oE '[0-9a-f]{16}/' | tr -d /)
in_the_past="s/5 minutes ago/$(date -u +%FT%T.%3NZ)/"
sleep 0.1
block backup-details.md 'litefs export'
has backup/app-*.db saved
block backup-details.md 'litestream restore'
has restored.db saved

# Find the moment before a mistake, restore it, and undo that.
sql litefs/app.db "delete from notes; insert into notes(rowid, text) values(0, 'later')"
block backups.md --until "$in_the_past" >list.txt
tail -1 list.txt | grep "^$saved "
block backups.md --dry-run "$in_the_past; s/--txid 0000000000000019/--txid $saved/"
has past.db saved
has newest.db later
block backups.md 'ago" --into-cluster' "$in_the_past" >restore.txt
has litefs/app.db saved
eval "$(sed -n 's/^to undo this: //p' restore.txt)"
has litefs/app.db later

block backups.md --all "$in_the_past" >restore.txt
has litefs/app.db saved
eval "$(sed -n 's/^to undo this: //p' restore.txt)"

block backup-details.md 'litefs branch' "$in_the_past"
has litefs/app.db later,saved
block backups.md 'exit code 1'

# The node starts on an old copy of its volume.
stop 2
cp -a data2 data2-old
node 2 'dir: data2' '/app"}'
sql litefs/app.db "update notes set text = 'paid' where text = 'later'"
stop 2
node 2 'dir: data2-old' '/app"}'
litefs backup now
prints 'behind its backup' eval "litefs backup status || true"
history=$(litefs backup list | awk '$1 == "app.db" && $NF != "current" {print $NF}')
block backup-details.md --history "s/--history 1/--history $history/"
has litefs/app.db paid,saved
litefs backup status
sql litefs/app.db "update notes set text = 'later' where text = 'paid'"

# All disks are lost.
stop 2
node 2 'dir: data2-new' if-empty
has litefs/app.db later,saved
litefs backup now

# A second cluster is refused until it takes the backup over. It encrypts its uploads.
litefs secret new etc/litefs.key
node 3 'dir: data3, encryption-key-file: etc/litefs.key' '/app"}' 's/}$/, restore: never}/'
on_node3="s#\$# --url $(url 3)#"
block backups.md 'app --into-cluster' "$on_node3"
has mnt3/app.db later,saved
eventually prints backup-fails eval "litefs doctor --url $(url 3) || true"
stop 2
block backup-details.md --take-over "$on_node3"
block backup-details.md --key-file
prints 'is encrypted' eval "litefs backup verify --from file://$PWD/bucket/app 2>&1 || true"
