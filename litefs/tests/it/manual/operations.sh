# shellcheck shell=bash
# The tasks of docs/operate/operations.md.
prints '^litefs ' litefs version
prints 'Usage' litefs --help
start_cluster
prints '"nodes"' litefs status --json
{ litefs status --watch || true; } | prints '^verdict ' head -n 1

sql old.db "create table notes(text); insert into notes values('imported')"
litefs import --name app.db old.db
litefs wait -db app.db -consistency strong
prints imported sql litefs/app.db 'select * from notes'
prints '[0-9]' cat litefs/.lag
prints '^app.db +2 +0 +0' litefs verify
prints healedCount litefs verify --db app.db --json

litefs promote
eventually is_primary 2
litefs handoff --to node1
eventually is_primary 1

prints 'safe to stop' litefs drain --idle 1s --timeout 1m
prints 'nodes drain.*node2' litefs status
prints '"isDraining": false' litefs drain --undo --json

litefs cluster durability gated
block gated.md 'litefs wait'
if litefs wait --confirmed --history 0; then exit 1; fi
litefs cluster durability quorum
eventually prints '^durability +quorum' litefs status
prints async litefs cluster durability async --db app.db

litefs cluster remove node3
eventually prints '^node3 +follower ' litefs cluster list
litefs cluster add "$(url 3)"
eventually all_vote

litefs cluster prefer region3
eventually is_primary 3
litefs cluster prefer --none

if litefs cluster recover --yes; then exit 1; fi # this cluster has its majority
