fuse: {dir: /litefs}
data: {dir: /data, retention: &time 1h2.5s, segment-size: 1MiB, encryption-key-file: /key}
http: {addr: "[::1]:20202"}
security: {secret-env: SECRET}
proxy: {addr: ":8080", target: "localhost:8081", db: a.db, passthrough: ["*.png"]}
exec: [{cmd: "app 'a b'", if-candidate: true}]
lease:
  type: raft
  candidate: ${REGION == 'ams'}
  advertise-url: http://$HOSTNAME:20202
  peers: ["http://node1:20202", "http://node2:20202", "http://node3:20202"]
  reconnect-delay: *time
