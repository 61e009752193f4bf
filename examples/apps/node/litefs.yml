# The same on every node, whose host names are node1, node2 and node3.
data: {dir: "/var/lib/litefs"}
fuse: {dir: "/litefs"}
security: {secret-file: "/etc/litefs.secret"} # made by `litefs secret new`
lease:
  type: raft
  advertise-url: "http://${HOSTNAME}:20202"
  peers: ["http://node1:20202", "http://node2:20202", "http://node3:20202"]
durability: gated
proxy:
  addr: ":8080"
  target: "localhost:3000"
exec: "node shop.mjs /litefs/shop.db 3000"
