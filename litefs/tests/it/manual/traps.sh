# shellcheck shell=bash
# Stages the traps of docs/operate/doctor.md that need no node, one at a time.
litefs secret new secret
lease="type: raft, hostname: a, peers: ['http://a:20202', 'http://b:20202', 'http://c:20202']"
proxy="proxy: {addr: ':8080', target: 'localhost:3000', db: app.db}"

# configure LINES: writes a sound litefs.yml, in which LINES replace the keys that they name.
configure() {
  printf '%s\n' "$1" "data: {dir: data}" "fuse: {dir: /litefs}" "security: {secret-file: secret}" \
    "lease: {$lease}" "$proxy" "durability: gated" "exec: app /litefs/app.db" "$(accept_this_machine)" |
    awk -F: 'NF && !seen[$1]++' >litefs.yml
}
# file_has IDS LINES: the file with these lines has exactly these findings.
file_has() { configure "$2"; finds "$1" litefs doctor --config litefs.yml --skip-machine; }

file_has '' ''
file_has '' 'security:'
file_has unreachable-address "lease: {$lease, advertise-url: 'http://localhost:20202'}"
file_has unreachable-address "http: {addr: '127.0.0.1:20202'}"
file_has proxy-loop "proxy: {addr: ':8080', target: 'localhost:8080', db: app.db}"
file_has database-outside-mount 'exec: app --database=/data/app.db'
file_has writes-fail-on-replicas 'proxy:'
file_has migration-on-replicas $'exec: [{cmd: python3 manage.py migrate}, {cmd: gunicorn}]\nwrite-forwarding: off'
file_has state-in-memory 'exec: npx y-websocket'
file_has other-user 'exec: gosu app app'
file_has skip-sync 'skip-sync: true'
file_has stays-up-after-error 'exit-on-error: false'
file_has calls-do-not-wait 'calls-wait: false'
file_has debug-log 'fuse: {dir: /litefs, debug: true}'
file_has short-lease "lease: {$lease, ttl: 300ms}"
file_has two-voters "lease: {type: raft, advertise-url: 'http://a:1', peers: ['http://a:1', 'http://b:1']}"
file_has '' 'durability:'
file_has '' 'durability: async'
file_has '' $'skip-sync: true\ndoctor: {ignore: [skip-sync]}'

# machine_has ID LINES [PREFIX...]: this machine has that finding, if the command runs behind PREFIX.
machine_has() {
  configure "$2"$'\ndoctor:'
  { "${@:3}" litefs doctor --config litefs.yml || true; } | grep -E "^(DANGER|warning) +$1$"
}
configure ''
finds '' litefs doctor
machine_has no-fuse '' setpriv --bounding-set -sys_admin --inh-caps -sys_admin
machine_has no-passthrough 'fuse: {dir: /litefs, passthrough: off}'
machine_has no-passthrough '' unshare --user --map-root-user
machine_has low-memory 'memory: 1TiB'
machine_has few-open-files '' prlimit --nofile=512
machine_has database-outside-mount 'exec: app' env DATABASE_URL=file:/data/app.db
ln -s /litefs/app.db linked.db
configure "exec: app $PWD/linked.db"
finds '' litefs doctor --config litefs.yml
mkdir small
mount -t tmpfs -o size=50m tmpfs small
machine_has volatile-data-dir 'data: {dir: small/data}'
machine_has low-disk 'data: {dir: small/data}'
umount small
cc -shared -fPIC -o slow.so -x c - <<<'int usleep(unsigned); int fdatasync(int fd) { return usleep(30000); }'
machine_has slow-syncs '' env LD_PRELOAD="$PWD/slow.so"
chmod 644 secret
machine_has readable-secret ''

# A file that no node accepts is no finding, but a mistake.
printf '%s\n' '```yaml' 'lease: {type: raft}' '```' >litefs.yml
litefs doctor 2>error || [ $? = 2 ]
grep 'litefs.yml: .*line 1' error
