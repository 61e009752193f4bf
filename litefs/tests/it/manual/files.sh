# shellcheck shell=bash
# Follows docs/develop/files.md.
mkdir backup
cat >node2.yml <<YML
data: {dir: data}
fuse: {dir: litefs}
http: {addr: "127.0.0.1:20202"}
lease: {type: raft, ttl: 3s, hostname: node2, advertise-url: "$(url 2)"}
backup: {url: "file://$PWD/backup"}
$(text files.md 'paths:')
YML
launch 2 node2.yml
eventually prints '^files: ' litefs status
mkdir litefs/uploads
echo picture >litefs/uploads/a.png
litefs backup now
sleep 0.2
in_the_past="s/5 minutes ago/$(date -u +%FT%T.%3NZ)/"
sleep 0.2
echo damaged >litefs/uploads/a.png
litefs backup now

block files.md 'restore --file' "$in_the_past"
for dir in litefs past one; do
  prints picture cat "$dir/uploads/a.png"
done
