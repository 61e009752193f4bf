#!/bin/sh
# Runs after the package was installed, upgraded or removed. It never starts or restarts a node,
# because the operator chooses the order of the nodes. It never touches /var/lib/litefs.
set -e
if [ -z "${DPKG_ROOT-}" ] && [ -d /run/systemd/system ]; then
  systemctl daemon-reload || true
fi
