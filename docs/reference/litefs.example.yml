# litefs.yml: looked for in ./litefs.yml, ~/litefs.yml and /etc/litefs.yml, or named with --config.
# Every value below is the default unless the comment says otherwise. docs/reference/configuration.md has all keys.
# $NAME, ${NAME} and ${A == B} are replaced by the environment before the file is read.

# Programs to run once the database directory is ready. All but the last must end with success
# before the next starts; the last one keeps running, and its exit code is litefs's own.
# One command line may be written as: exec: "myapp serve". (Default: none.)
exec:
  - cmd: "myapp migrate"
    if-candidate: true # only on a node that may be primary
  - cmd: "myapp serve"

exit-on-error: true # false: stay up after a failed start, so that one can look around
skip-sync: false # true: start programs without waiting for the primary
# memory: "64MiB" # what litefs allows itself (Default: a quarter of the machine's, up to 128MiB.)

# Where litefs keeps its own files. Needs a disk that survives a restart.
data:
  dir: "/var/lib/litefs"
  retention: "10m" # how long transactions are kept for replicas that fell behind; 0 for any time
  retention-monitor-interval: "1m" # how often that is enforced; 0 for never
  retention-size: "1GiB" # and how much is kept of each database; 0 for any amount
  retain-without-replicas: false # true: also keep bursts of writes while no replica is known
  segment-size: "4MiB" # size of one file of the transaction log

# The directory in which programs open their databases.
fuse:
  dir: "/litefs"
  allow-other: false # true: other users too; needs user_allow_other in /etc/fuse.conf
  debug: false
  passthrough: auto # off: always use the kernel's writeback cache
  threads: 4

# The API for other nodes and for the litefs command.
http:
  addr: ":20202"

# No default: without a secret the API is open to everybody who reaches it.
security:
  secret-file: "/etc/litefs.secret" # made by `litefs secret new`; the same on every node

# Who is primary. The primary is the one node with candidate: true.
lease:
  type: "static" # required
  candidate: true
  advertise-url: "http://${HOSTNAME}:20202" # the primary's; required on replicas
  reconnect-delay: "1s"
  # On a replica, the databases to follow; all of them when left out.
  # databases: ["app.db", "tenants/*"]

# What a failover can lose (docs/develop/consistency.md). Write gated for a program behind the proxy,
# and quorum for others; both need `type: raft` under lease.
# durability: gated # (Default: async, which can lose the last commits.)

# The primary uploads all commits here; credentials come from the environment (docs/operate/backups.md).
# There is no backup without url; the other values are the defaults.
# backup:
#   url: "s3://BUCKET/app" # or abs://ACCOUNT@CONTAINER/app, gs://BUCKET/app, file:///mnt/backup
#   interval: "1s" # the least time between two uploads of a database
#   retention: "30d" # how far back a restore reaches; 0 keeps everything
#   databases: ["app.db", "tenants/*"] # default: all
#   restore: never # if-empty: fill a new cluster from the backup
#   encrypt: false # default: true with data.encryption-key-file

log:
  format: text # or json
  # timestamp: true # default: true, except in systemd's journal
  debug: false

# An address that is told of each incident (docs/operate/incidents.md). There is none by default.
# incidents:
#   webhook: "https://chat.example/hooks/litefs"

# An HTTP port in front of the program: any node takes any request, and clients read their writes (docs/develop/proxy.md).
# There is none without target; the other values are the defaults.
# proxy:
#   addr: ":8080"
#   target: "localhost:3000"
#   db: "app.db" # or ["app.db", "tenants/*"]
#   consistency: session # or eventual, bounded=500ms, strong
#   passthrough: ["/static/*"] # default: none
#   always-forward: ["/live/*"] # default: none
#   max-lag: "10s"
#   wait-timeout: "5s"
#   primary-redirect-timeout: "10s"
#   read-header-timeout: "10s"
#   idle-timeout: "75s"
