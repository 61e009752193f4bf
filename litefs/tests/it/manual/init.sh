# shellcheck shell=bash
# docs/start/deploy.md: the doctor has no finding for what `litefs init` writes.
for target in fly compose kubernetes systemd; do
  cp -r "$TOP/examples/apps/node" $target
  rm $target/litefs.yml
  printf 'FROM node:26\nCOPY . .\nENV DATABASE_PATH=/data/shop.db\nEXPOSE 3000\nCMD ["node", "shop.mjs"]\n' >$target/Dockerfile
  litefs init $target --target $target --migrate 'npm run migrate' --yes \
    --command 'node shop.mjs' --port 3000 --database-env DATABASE_PATH --database shop.db \
    --backup s3://shop/app
  finds '' litefs doctor --config $target/litefs.yml --skip-machine
done
litefs init fly --sleep all --yes
grep -F 'wake: "https://' fly/litefs.yml
finds '' litefs doctor --config fly/litefs.yml --skip-machine
prints 'doctor' litefs completions bash
litefs manpages pages
grep -F 'litefs cluster add' pages/litefs-cluster-add.1

# The litefs.yml for Compose, with litefs as process 1 and this test's paths. `node` is a stand-in.
mkdir bin app
printf '%s\n' '#!/bin/sh' 'mkdir uploads; echo x >uploads/a.png; exec python3 -m http.server 3000' >bin/node
chmod +x bin/node
sed -E "s#\"/(var/lib/)?litefs\"#\"$PWD/\\1litefs\"#; s#/run/secrets/litefs#$PWD/compose/litefs.secret#
  s#//([$][{]LITEFS_NODE[}]|node1):#//127.0.0.1:#; /node[23]/d; /^backup:/d" compose/litefs.yml >node.yml
PATH=$PWD/bin:$PATH
cd app || exit
LITEFS_NODE=node1 LITEFS_RELEASE=v1 launch_contained 2 ../node.yml
status() { litefs status || true; }
eventually prints '[-]-files uploads' status
