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
    echo "$2 exists: move it away, run this again, and bring it in with litefs import" >&2
    exit 1
  fi
  mkdir -p "$(dirname "$2")"
  ln -sfn "$1" "$2"
}

@steps@put 600 @secret@ /etc/litefs.secret
put 644 @config@ /etc/litefs.yml
unit=$(mktemp)
trap 'rm "$unit"' EXIT
{ cat @drop_in@; printf 'WorkingDirectory=%s\n' "$PWD" | sed 's/%/%%/g'; } >"$unit"
put 644 "$unit" "$drop_in"

[ -z "$root" ] || exit 0
systemctl daemon-reload
systemctl enable litefs
# A new node is ready only once its peers run.
systemctl restart --no-block litefs
echo "litefs is starting: see litefs status, and journalctl -u litefs"
