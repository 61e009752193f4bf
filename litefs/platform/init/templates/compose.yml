# Written by `litefs init`. You may edit it: a later run keeps your changes.
name: @name@

x-environment: &environment@environment@

# One service builds the image for all, because each build is a release of its own.
x-build: &build
  context: .
  dockerfile: @dockerfile@
@args@
x-node: &node
  image: @image@
  pull_policy: never
  env_file: @env_file@
@own@  devices: ["/dev/fuse"]
  cap_add: [SYS_ADMIN, LINUX_IMMUTABLE, SYS_PTRACE]
  security_opt: ["apparmor=unconfined"] # the default profile forbids mounts
  secrets: [litefs]
  stop_grace_period: @grace@s # time for the primary to hand its role over, and for jobs to end
  healthcheck:
    test: @test@
    interval: 5s
    start_period: @patience@ # time for a migration

services:
@services@
volumes:
@volumes@
secrets:
  litefs: {file: @secret@}
