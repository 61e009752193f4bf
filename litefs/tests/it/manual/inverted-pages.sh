# shellcheck shell=bash
# "After SQLite 3.55" in docs/operate/damaged-disks.md.
start_static 2 2
sql old.db "create table notes(text); insert into notes values('kept'), (zeroblob(9000))"
# A leaf of the table, and an overflow page.
printf '\xf2' | dd of=old.db bs=1 seek=4096 conv=notrunc
printf '\xff' | dd of=old.db bs=1 seek=8192 conv=notrunc
cp old.db litefs/app.db
eventually test -e litefs/app.db-pos
if sql litefs/app.db 'select * from notes'; then exit 1; fi
if litefs verify 2>said; then exit 1; fi
grep -q 'app.db has 2 page(s) that begin with a byte that SQLite never writes' said

block damaged-disks.md 'import mmap'
prints '^kept$' sql litefs/app.db 'select * from notes'
litefs verify
