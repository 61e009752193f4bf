@header@ You may edit it: a later run keeps your changes.
# databases: [@databases@]
data:
  dir: @data@ # litefs's own files, on a disk that survives restarts
fuse:
  dir: @mount@ # the program opens its databases here
  allow-other: @allow_other@
@security@@lease@durability: @durability@ # what a commit or a response waits for
proxy:
  addr: ":@proxy_port@" # clients connect here
  target: "localhost:@port@"
@more@@exec@