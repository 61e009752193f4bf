# shellcheck shell=bash
# Shared by the scripts beside this one, which follow the manual as a reader would (../manual.rs).
# Node 2 is the reader's machine: it has the default port, and its mount stands in for /litefs.
declare -A node_pid is_contained

# text PAGE WORDS: prints the code block of a page that contains WORDS, with this test's paths.
text() {
  awk -v words="$2" '
    /^ *```/ { if (inside && index(block, words)) { printf "%s", block; found = 1; exit }
               inside = !inside; block = ""; next }
    { block = block $0 "\n" }
    END { if (!found) { print FILENAME ": no block has: " words >"/dev/stderr"; exit 1 } }
  ' "$TOP"/docs/*/"$1" |
    sed -E "s#([^[:alnum:]/.])/(litefs|backup|etc|var)/#\1$PWD/\2/#g; s#s3://BUCKET#file://$PWD/bucket#"
}

# block PAGE WORDS [SED]: runs that code block, after SED has filled in its placeholders.
block() {
  local commands
  commands=$(text "$1" "$2" | sed "${3-}")
  eval "$commands"
}

url() { echo "http://127.0.0.1:2020$1"; }
sql() { sqlite3 -cmd '.timeout 30000' "$@"; }
# prints PATTERN COMMAND...: succeeds if the command does, and its output has the pattern.
prints() { local output; output=$("${@:2}") && grep -qE "$1" <<<"$output"; }
# The test's time limit ends this loop.
eventually() { until "$@"; do sleep 0.2; done; }

# finds IDS COMMAND...: succeeds if a `litefs doctor` has exactly these findings, in alphabetical order.
finds() {
  local report code=0
  report=$("${@:2}" --json) || code=$?
  [ "$(sed -n 's/^ *"id": "\(.*\)",$/\1/p' <<<"$report" | sort -u | xargs)" = "$1" ] && [ $code = $((${#1} > 0)) ]
}
# Prints the line of litefs.yml that accepts what the machine of the tests really has.
accept_this_machine() {
  local ids=()
  [[ $(stat -f -c %T .) != @(tmpfs|overlayfs) ]] || ids+=(volatile-data-dir no-passthrough)
  printf '6.9\n%s\n' "$(uname -r)" | sort -CV || ids+=(no-passthrough)
  (IFS=,; echo "doctor: {ignore: [${ids[*]}]}")
}

# start N LEASE: starts node N with these keys under `lease`.
start() {
  local mount=mnt$1
  [ "$1" != 2 ] || mount=litefs
  cat >"node$1.yml" <<YML
data: {dir: data$1}
fuse: {dir: $mount}
http: {addr: "127.0.0.1:2020$1"}
lease: {hostname: node$1, $2}
durability: async
YML
  launch "$1" "node$1.yml"
}
# launch N CONFIG
launch() {
  litefs mount -config "$2" &
  started "$1"
}
# launch_contained N CONFIG: litefs is process 1, as in a container. Its mount is below `root_of N`.
launch_contained() {
  unshare --pid --fork --mount-proc --kill-child litefs mount -config "$2" &
  started "$1"
  is_contained[$1]=1
}
# started N: makes the last background job node N.
started() { node_pid[$1]=$!; is_contained[$1]=; }
# daemon_of N: prints the process id of litefs.
daemon_of() {
  local pid=${node_pid[$1]}
  if [ "${is_contained[$1]-}" ]; then xargs <"/proc/$pid/task/$pid/children"; else echo "$pid"; fi
}
root_of() { echo "/proc/$(daemon_of "$1")/root"; }
# ended N: waits for node N, which must succeed.
ended() { wait "${node_pid[$1]}" && unset "node_pid[$1]"; }
kill_node() { kill -KILL "${node_pid[$1]}"; ended "$1" || unset "node_pid[$1]"; }
stop() { kill "$(daemon_of "$1")"; wait "${node_pid[$1]}"; unset "node_pid[$1]"; }
# A node that is killed with its guard leaves its mount point immutable, so stop them in order.
stop_all() { local n; set +x; for n in "${!node_pid[@]}"; do stop "$n" || true; done; }
trap stop_all EXIT

# start_static N PRIMARY: starts node N, and waits until it is ready.
start_static() {
  local candidate=false
  [ "$1" != "$2" ] || candidate=true
  start "$1" "type: static, candidate: $candidate, advertise-url: '$(url "$2")'"
  litefs run -url "$(url "$1")" -- true
}

all_vote() { [ "$(litefs cluster list | grep -cE '^node. +(primary|voter) ')" = 3 ]; }
is_primary() { prints "^node$1 +primary " litefs cluster list; }

# Starts three voters. Their lease is long, so that a busy machine causes no election.
start_cluster() {
  local n peers
  peers="['$(url 1)', '$(url 2)', '$(url 3)']"
  for n in 1 2 3; do
    start $n "type: raft, ttl: 3s, region: region$n, advertise-url: '$(url $n)', peers: $peers"
  done
  eventually all_vote
}
