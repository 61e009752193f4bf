# shellcheck shell=bash
# docs/operate/cost.md. All nodes are on loopback, so their traffic stays within a region.
field() { python3 -c "import json, sys; report = json.load(sys.stdin); print($1)"; }
refused() { local code=0; "${@:2}" 2>error || code=$?; [ $code = 2 ] && grep -F -- "$1" error; }

block cost.md '--followers iad,sin' >report
diff report <(text cost.md 'for 30 days')
block cost.md --print-prices >report.json
[ "$(field 'report["month"]["bytesBetweenRegions"], round(report["total"], 2)' <report.json)" = '0.0 6.51' ]

# Notepad saves UTF-16 with CRLF.
sed 's/^date: .*/date: 2027-03-01/; s/month: 2.02/month: 5/; s/$/\r/' prices.yml | iconv -t UTF-16 >own.yml
prints '^month +5.15 USD' litefs cost --regions FRA --prices own.yml
prints 'as of 2027-03-01' litefs cost --regions fra --prices own.yml
prints '^month +0.90 USD' litefs cost --regions iad,fra,sin --machine shared-1x-256mb --awake-hours 0
truncate -s 1M large.yml
refused 'over 64 KiB' litefs cost --regions fra --prices large.yml
refused 'names with commas' litefs cost --regions ,
refused 'missing.yml' litefs cost --prices missing.yml
refused 'choose from shared-1x-256mb' litefs cost --machine huge --window 1h
refused '--regions' litefs cost --commits 5
refused 'cannot be used with' litefs cost --regions fra --window 1h
refused 'from 0 to a million' litefs cost --regions fra --commits NaN

start_cluster
start 4 "type: raft, candidate: false, advertise-url: '$(url 4)', peers: ['$(url 1)', '$(url 2)', '$(url 3)']"
litefs run -url "$(url 4)" -- true
litefs run --promote -- sqlite3 litefs/app.db 'create table t(v); insert into t values(randomblob(1000000))'
for mount in mnt1 mnt3 mnt4; do eventually prints 1000000 sql $mount/app.db 'select length(v) from t'; done
block cost.md '--window 10m' 's/10m/1s/' >reports
[ "$(grep -c 'too short a sample' reports)" = 2 ]
# The follower is in no list of peers, and tells its machine all the same.
is_asked() { ! litefs cost | grep 'were not asked'; }
eventually is_asked
# The row went to three replicas before the window, and not during it.
counted='report["month"]["bytesWithinRegions"] / 2592000 * report["measuredSeconds"]'
[ "$(litefs cost --json | field "len(report['nodes']), $counted > 1.5e6")" = '4 True' ]
[ "$(litefs cost --json --window 1s | field "0 < $counted < 5e5")" = True ]
kill_node 3
prints 'The traffic is too low' litefs cost
