#!/bin/sh
# Written by `litefs dev`, in place of the script of `litefs init`. It keeps the user.
#   litefs-exec.sh CMD...            runs CMD
#   litefs-exec.sh --migrate CMD...  runs CMD on the primary, and then on each replica
set -eu
[ "$1" = --migrate ] || exec "$@"
shift
here=$(dirname "$0")
if [ -e "$LITEFS_DIR/.primary" ]; then
  until [ -e "$here/migrated" ]; do sleep 0.1; done
  # It has nothing to do now, so the role stays where it is.
  : >"$LITEFS_DIR/.no-write-forwarding"
  "$@" && is_done=yes || is_done=
  rm -f "$LITEFS_DIR/.no-write-forwarding"
  [ -z "$is_done" ] || exit 0
  echo "litefs: the migration has to write, so it runs again with this node as the primary" >&2
fi
"$here/litefs" run --url "$LITEFS_URL" --promote --wait 10m -- "$@"
: >"$here/migrated"
