# The configuration of this litefs node. All nodes of a cluster can have the same file.
# /usr/share/doc/litefs/litefs.example.yml shows more keys.
#
# 1. Run `litefs secret new /etc/litefs.secret` on one machine, and copy that file to the others.
# 2. Name all machines in `peers`. Without peers, this node begins a cluster of its own.
# 3. Run `systemctl enable --now --no-block litefs` on every machine, and then `litefs status`.

data:
  dir: /var/lib/litefs # litefs keeps its own files here
fuse:
  dir: /litefs # programs open their databases here
  # Programs that are not root need this key. Once the node runs, give them the directory:
  # `chown -R myapp /litefs && chmod 755 /litefs`.
  # allow-other: true
security:
  secret-file: /etc/litefs.secret
lease:
  type: raft
  advertise-url: "http://${HOSTNAME}:20202"
  # peers: ["http://node1:20202", "http://node2:20202", "http://node3:20202"]

# litefs starts this program once the node has caught up.
# exec: "setpriv --reuid myapp --regid myapp --init-groups myapp --database /litefs/app.db"
