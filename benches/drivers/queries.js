// The driver that the first argument names. ../measurements/runtimes.py has the protocol.
const { RTLD_DEEPBIND, RTLD_LAZY } = require("node:os").constants.dlopen;
const { createInterface } = require("node:readline");

const [driver, path, rowCount, selectSql, updateSql, ...pragmas] = process.argv.slice(2);
const rows = Number(rowCount);
const randomId = () => Math.floor(Math.random() * rows) + 1;

function prepared(db) {
  for (const pragma of pragmas) db.exec(pragma);
  const [select, update] = [db.prepare(selectSql), db.prepare(updateSql)];
  // The statements do not keep each driver's connection from the garbage collector.
  return { db, select: (id) => select.get(id), commit: (id) => update.run(id) };
}

const DRIVERS = {
  builtin: () => prepared(new (require("node:sqlite").DatabaseSync)(path)),

  // Prisma up to version 6 loads its engine with these flags.
  deepbind() {
    const { dlopen } = process;
    process.dlopen = (module, file) => dlopen(module, file, RTLD_LAZY | RTLD_DEEPBIND);
    return prepared(new (require("libsql"))(path));
  },

  async prisma() {
    const { PrismaBetterSqlite3 } = require("@prisma/adapter-better-sqlite3");
    const { PrismaClient } = require("@prisma/client");
    const client = new PrismaClient({ adapter: new PrismaBetterSqlite3({ url: `file:${path}` }) });
    for (const pragma of pragmas) await client.$queryRawUnsafe(pragma);
    return {
      select: (id) => client.notes.findUniqueOrThrow({ where: { id }, select: { body: true } }),
      commit: (id) => client.notes.update({ where: { id }, data: { hits: { increment: 1 } } }),
    };
  },
};

(async () => {
  const workloads = await DRIVERS[driver]();
  for await (const line of createInterface({ input: process.stdin })) {
    const [workload, count] = line.split(" ");
    const [operation, began] = [workloads[workload], performance.now()];
    for (let left = Number(count); left > 0; left--) {
      const result = operation(randomId());
      if (result.then) await result;
    }
    console.log((performance.now() - began) / 1000);
  }
})();
