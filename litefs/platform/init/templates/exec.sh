#!/bin/sh
# Written by `litefs init`. litefs.yml starts the program through this script.
# It runs its arguments as the program's user, because litefs itself needs root.
set -eu
user=@user@
[ -n "$user" ] || exec "$@"

uid=${user%%:*} gid=0 home=/ groups=--clear-groups
while IFS=: read -r name _ id group_id _ dir _; do
  if [ "$name" = "$uid" ] || [ "$id" = "$uid" ]; then
    uid=$id gid=$group_id home=$dir groups=--init-groups
    break
  fi
done </etc/passwd
if [ "$user" != "${user#*:}" ]; then
  gid=${user#*:} groups=--clear-groups
  while IFS=: read -r name _ id _; do
    if [ "$name" = "$gid" ]; then gid=$id; fi
  done </etc/group
fi
# All users may write a new mount. It becomes this user's alone.
mount=@mount@
if [ "$(stat -c %u:%a "$mount" 2>/dev/null)" = 0:777 ]; then
  chown "$uid:$gid" "$mount"
  chmod 755 "$mount"
fi
case ${HOME:-/} in / | /root) export HOME="$home" ;; esac
# Programs that log to /dev/stdout open it again, which only its owner may do.
for stream in /proc/$$/fd/1 /proc/$$/fd/2; do
  if [ -p "$stream" ]; then chown "$uid" "$stream" || true; fi
done

# Both tools become the program, so it gets litefs's signals. BusyBox's setpriv cannot set a user.
if setpriv --help 2>&1 | grep -q reuid; then
  exec setpriv --reuid "$uid" --regid "$gid" "$groups" -- "$@"
fi
exec nsenter -F -S "$uid" -G "$gid" -- "$@"
