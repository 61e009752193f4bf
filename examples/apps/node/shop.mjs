// A shop as a JSON API: an order is taken once, however often it is sent, and nothing is sold that is not there.
// usage: node shop.mjs DATABASE PORT
import { DatabaseSync } from "node:sqlite";
import express from "express";

const [database, port] = process.argv.slice(2);
let db;

function transaction(change) {
  db.exec("BEGIN IMMEDIATE");
  try {
    const result = change();
    db.exec("COMMIT");
    return result;
  } catch (error) {
    if (db.isTransaction) db.exec("ROLLBACK");
    throw error;
  }
}

const app = express().use(express.json());

app.use((request, response, next) => {
  // Not before the first request: the tables are made after the start. The timeout is longer than a failover, so that writes wait for it.
  db ??= new DatabaseSync(database, { timeout: 10_000 });
  next();
});

app.get("/items", (request, response) => {
  response.json(db.prepare("SELECT name, stock FROM items ORDER BY name").all());
});

app.get("/orders/:key", (request, response) => {
  const order = db.prepare("SELECT item, count FROM orders WHERE key = ?").get(request.params.key);
  response.status(order ? 200 : 404).json(order ?? { error: "no such order" });
});

// The client chooses the key, so that it can send the order again when it does not know whether it came through.
app.put("/orders/:key", (request, response) => {
  const { item, count } = request.body;
  const sold = transaction(() => {
    if (db.prepare("SELECT 1 FROM orders WHERE key = ?").get(request.params.key)) return true;
    const taken = db.prepare("UPDATE items SET stock = stock - ?1 WHERE name = ?2 AND stock >= ?1").run(count, item);
    if (!taken.changes) return false;
    db.prepare("INSERT INTO orders(key, item, count) VALUES (?, ?, ?)").run(request.params.key, item, count);
    return true;
  });
  response.status(sold ? 200 : 409).json(sold ? { item, count } : { error: "sold out" });
});

app.listen(Number(port), "localhost");
