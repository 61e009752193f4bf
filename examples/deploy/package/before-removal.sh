#!/bin/sh
# Stops the node before its binary goes. dpkg passes "remove" then, and rpm passes 0.
# An upgrade passes something else, and leaves the node running.
set -e
case $1 in remove | 0) ;; *) exit 0 ;; esac
if [ -z "${DPKG_ROOT-}" ] && [ -d /run/systemd/system ]; then
  systemctl disable --now litefs.service || true
fi
