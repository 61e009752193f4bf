// node:sqlite in Node.js, and bun:sqlite in Bun. ../workers.py has the protocol.
import { once } from "node:events";
import { connect } from "node:net";

const [name, path, pragmas, claim, host, port] = process.argv.slice(2);
const db = process.versions.bun
  ? new (await import("bun:sqlite")).Database(path)
  : new (await import("node:sqlite")).DatabaseSync(path);
db.exec(pragmas);
const mailer = connect(Number(port), host);
await once(mailer, "connect");
for (;;) {
  db.exec("BEGIN IMMEDIATE");
  const [{ claimed }] = db.prepare(claim).all();
  db.exec("COMMIT");
  mailer.write(`${name} ${claimed}\n`);
  await once(mailer, "data");
}
