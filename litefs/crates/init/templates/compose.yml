# Written by `litefs init`. You may edit it: a later run keeps your changes.
name: @name@

x-environment: &environment@environment@

x-node: &node
  build:
    context: .
    dockerfile: @dockerfile@
@inherited@  devices: ["/dev/fuse"]
  cap_add: [SYS_ADMIN, LINUX_IMMUTABLE, SYS_PTRACE]
  security_opt: ["apparmor=unconfined"] # the default profile forbids mounts
  secrets: [litefs]
  restart: unless-stopped
  stop_grace_period: 60s # time for the primary to hand its role over
  healthcheck: # succeeds once the node has caught up
    test: ["CMD", "litefs", "run", "--wait", "3s", "--", "litefs", "version"]
    interval: 5s
    start_period: 60s

services:
@services@
volumes:
@volumes@
secrets:
  litefs: {file: @secret@}
