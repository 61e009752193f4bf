// The driver for Node.js that the argument names. ../client.py has the protocol.
const { basename } = require("node:path");
const { createInterface } = require("node:readline");
const { promisify } = require("node:util");
const driver = require(process.argv[2]);

const prepared = (db) => ({
  all: (sql) => db.prepare(sql).all(),
  exec: (sql) => db.exec(sql),
  close: () => db.close(),
});
const promised = (db) =>
  Object.fromEntries(["all", "exec", "close"].map((name) => [name, promisify(db[name].bind(db))]));

const open = {
  "node:sqlite": (path, readOnly) => prepared(new driver.DatabaseSync(path, { readOnly })),
  "better-sqlite3": (path, readonly) => prepared(driver(path, { readonly })),
  "node-sqlite3-wasm": (path, readOnly) => new driver.Database(path, { readOnly }),
  sqlite3: (path, readOnly) =>
    new Promise((resolve, reject) => {
      const flags = readOnly ? [driver.OPEN_READONLY] : [];
      if (path.startsWith("file:")) flags.push(driver.OPEN_READWRITE | driver.OPEN_URI);
      const done = (error) => (error ? reject(error) : resolve(promised(db)));
      const db = new driver.Database(path, ...flags, done);
    }),
}[basename(process.argv[2])];

let db;
async function serve(verb, text) {
  if (verb === "query") return Object.values((await db.all(text))[0])[0];
  if (verb === "execute") await db.exec(text);
  else if (verb === "close") await db.close();
  else db = await open(verb === "nolock" ? `file:${text}?nolock=1` : text, verb === "readonly");
  return "";
}

(async () => {
  for await (const line of createInterface({ input: process.stdin })) {
    const [, verb, text] = line.match(/(\S+) (.*)/);
    const answer = await serve(verb, text).then((value) => `ok ${value}`, (e) => `error ${e}`);
    console.log(answer.replaceAll("\n", " "));
  }
})();
