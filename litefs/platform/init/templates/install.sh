#!/bin/sh
# Written by `litefs init`. Run it as root on each machine, after you have installed litefs.
# With DESTDIR set, it installs below that directory and starts nothing.
set -eu
cd "$(dirname "$0")/.."
root=${DESTDIR:-}
drop_in=/etc/systemd/system/litefs.service.d/app.conf

# put MODE FILE PATH: installs a file, and keeps a numbered copy of a different one.
put() {
  cmp -s "$2" "$root$3" || install -D --backup=numbered -m "$1" "$2" "$root$3"
}

# link TARGET PATH: makes the program's path lead into the mount. It never replaces a database.
link() {
  if [ -e "$2" ] && [ ! -L "$2" ]; then
    echo "$2 exists: move it away, run this again, and bring it in with litefs import and litefs deploy" >&2
    exit 1
  fi
  mkdir -p "$(dirname "$2")"
  ln -sfn "$1" "$2"
}

# Prints the name by which the other machines reach this one: the entry with its host name, or
# with one of its addresses.
own_name() {
  # shellcheck disable=SC3028 # It may come from the environment.
  host=$(echo "${HOSTNAME:-$(uname -n)}" | tr '[:upper:]' '[:lower:]')
  for name; do [ "$name" != "$host" ] || { echo "$name" && return; }; done
  for name; do [ "${name%%.*}" != "${host%%.*}" ] || { echo "$name" && return; }; done
  case $* in *.*) ;; *) echo "$host" && return ;; esac
  for name; do
    for address in $(getent ahosts "$name" | cut -d ' ' -f 1); do
      case " $(hostname -I) " in *" $address "*) echo "$name" && return ;; esac
    done
  done
  echo "$host is none of $*: say how they reach it, with sudo LITEFS_HOST=NAME sh $0" >&2
  return 1
}

name=${LITEFS_HOST:-$(own_name @machines@)}
unit=$(mktemp)
trap 'rm "$unit"' EXIT
@steps@put 600 @secret@ /etc/litefs.secret
sed "/advertise-url/s/\${HOSTNAME}/$name/" @config@ >"$unit"
put 644 "$unit" /etc/litefs.yml
{ cat @drop_in@; printf 'WorkingDirectory=%s\n' "$PWD" | sed 's/%/%%/g'; } >"$unit"
put 644 "$unit" "$drop_in"

[ -z "$root" ] || exit 0
systemctl daemon-reload
systemctl enable litefs
if systemctl is-active --quiet litefs; then
  systemctl restart litefs
  # The next machine may follow only if this succeeds.
  @health@
  exit
fi
# A new node is ready only once its peers run.
systemctl restart --no-block litefs
echo "litefs is starting: see litefs status, and journalctl -u litefs"
