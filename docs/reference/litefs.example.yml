# litefs.yml: looked for in ./litefs.yml, ~/litefs.yml and /etc/litefs.yml, or named with --config.
# docs/reference/configuration.md has all keys and their defaults.
# $NAME, ${NAME} and ${A == B} are replaced by the environment before the file is read.

# Programs to run once the mount is ready. Each must succeed before the next starts.
# The last one keeps running.
exec:
  - cmd: "myapp migrate"
    migrate: true # on the primary; with the section deploy, once for each release
  - cmd: "myapp serve"

data:
  dir: "/var/lib/litefs" # litefs's own files, on a disk that survives a restart

fuse:
  dir: "/litefs" # programs open their databases here
  allow-other: false # true: programs of other users too

http:
  addr: ":20202" # for other nodes, which need the same litefs.secret beside this file

# A fixed primary: the one node with candidate: true.
lease:
  type: "static"
  candidate: true
  advertise-url: "http://${HOSTNAME}:20202" # the primary's; required on replicas

# Or let three nodes elect the primary. One machine needs no section lease.
# lease:
#   type: raft
#   peers: ["http://node1:20202", "http://node2:20202", "http://node3:20202"]
# durability: gated # the default with a proxy; without one it is quorum

# An HTTP port in front of the program: any node takes any request.
# proxy:
#   addr: ":8080"
#   target: "localhost:3000"

# write-forwarding: sqlite-preload # faster than the default with a proxy, sqlite

# places: ["/data"] # directories of the program that are replicated whole, at their own paths
# adopt: {"/data": "/var/lib/litefs"} # its old volume, with data.dir at /var/lib/litefs/.litefs

# files:
#   paths: ["uploads/**"] # ordinary files in the mount that are replicated

# backup:
#   url: "s3://BUCKET/app" # credentials come from the environment
