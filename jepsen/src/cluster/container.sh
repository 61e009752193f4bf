#!/bin/sh
# container.sh ROOT PROJECT VOLUME HOSTS LITEFS APP SHARED...: builds the root directory of a machine.
# Each SHARED directory keeps its path.
set -eu
mkdir -p "$1"
mount -t tmpfs -o mode=755 root "$1"
cd "$1"
mkdir -p usr dev sys proc etc run tmp var/lib/litefs
ln -s usr/bin usr/sbin usr/lib usr/lib64 .
mount --bind -o ro /usr usr
mount -t tmpfs local usr/local
mkdir usr/local/bin
for dir in dev sys proc; do mount --rbind "/$dir" "$dir"; done
cp -r "$2" app
mount --bind "$3" var/lib/litefs
touch etc/hosts usr/local/bin/litefs usr/local/bin/app
mount --bind "$4" etc/hosts
mount --bind "$5" usr/local/bin/litefs
mount --bind "$6" usr/local/bin/app
echo 'multi on' >etc/host.conf
echo 'hosts: files' >etc/nsswitch.conf
echo 'root:x:0:0::/:/bin/sh' >etc/passwd
# APP may have a SQLite of its own (scripts/link-suite).
sqlite=$(ldd "$6" | sed -n 's|.* => \(/.*\)/libsqlite3\.so .*|\1|p')
shift 6
for dir in "$@" ${sqlite:+"$sqlite"}; do
  mkdir -p "$dir" ".$dir"
  mount --bind "$dir" ".$dir"
done
