# shellcheck shell=bash
# docs/start/deploy.md: the doctor has no finding for what `litefs init` writes.
for target in fly compose kubernetes systemd; do
  cp -r "$TOP/examples/apps/node" $target
  rm $target/litefs.yml
  printf 'FROM node:22\nCOPY . .\nENV DATABASE_PATH=/data/shop.db\nEXPOSE 3000\nCMD ["node", "shop.mjs"]\n' >$target/Dockerfile
  litefs init $target --target $target --migrate 'npm run migrate' --yes \
    --command 'node shop.mjs' --port 3000 --database-env DATABASE_PATH --database shop.db
  finds '' litefs doctor --config $target/litefs.yml --skip-machine
done
prints 'doctor' litefs completions bash
litefs manpages pages
grep -F 'litefs cluster add' pages/litefs-cluster-add.1
