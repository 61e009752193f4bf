// Shows the rows that the WebSocket brings, and writes the visitor's edits by HTTP.

/** @typedef {{id: number, region: string}} Visitor */
/** @typedef {Visitor & {text: string, x: number, y: number, sent_ms: number}} Card */
/** @typedef {{table: string, rows?: Card[], id: number, row: Card | null}} Change */

/** @type {Record<string, string>} */
const CITIES = {
  fra: "Frankfurt",
  lhr: "London",
  cdg: "Paris",
  ams: "Amsterdam",
  iad: "Virginia",
  sjc: "California",
  sin: "Singapore",
  syd: "Sydney",
};
const city = (/** @type {string} */ code) => CITIES[code] ?? code;
const newId = () => Math.floor(Math.random() * 1e15);
const byId = (/** @type {string} */ id) => /** @type {HTMLElement} */ (document.getElementById(id));
const me = { id: newId(), region: "" };

/** The newest edit of each row that is not saved yet. `null` deletes the row.
 * @type {Map<string, object | null>} */
const unsaved = new Map();
/** @type {Map<string, Card>} */
const cards = new Map();
/** When this visitor last edited each card.
 * @type {Map<string, number>} */
const editedMs = new Map();

/** Saves a row. One request runs at a time for each row, and is repeated until it succeeds.
 * @param {string} path @param {object | null} row */
async function save(path, row) {
  const isRunning = unsaved.has(path);
  unsaved.set(path, row);
  while (!isRunning && unsaved.has(path)) {
    const sent = unsaved.get(path);
    const request = sent ? { method: "PUT", body: JSON.stringify(sent) } : { method: "DELETE" };
    const response = await fetch(path, request).catch(() => null);
    if (!response || response.status >= 500) await new Promise((go) => setTimeout(go, 250));
    else if (unsaved.get(path) === sent) unsaved.delete(path);
  }
}

/** @param {string} path @param {Partial<Card>} fields */
function edit(path, fields) {
  const card = { ...(unsaved.get(path) ?? cards.get(path)), ...fields };
  editedMs.set(path, Date.now());
  save(path, { ...card, region: me.region, sent_ms: editedMs.get(path) });
}

/** @param {string} path */
function newCard(path) {
  const template = /** @type {HTMLTemplateElement} */ (byId("card")).content;
  const card = /** @type {HTMLElement} */ (template.firstElementChild?.cloneNode(true));
  const [grip, remove, text] = /** @type {[HTMLElement, HTMLElement, HTMLTextAreaElement]} */ ([
    ...card.children,
  ]);
  text.oninput = () => edit(path, { text: text.value });
  remove.onclick = () => save(path, null);
  grip.onpointerdown = (down) => {
    const [left, top] = [card.offsetLeft - down.clientX, card.offsetTop - down.clientY];
    grip.setPointerCapture(down.pointerId);
    grip.onpointermove = (move) => {
      const [x, y] = [Math.max(0, left + move.clientX), Math.max(0, top + move.clientY)];
      card.style.inset = `${y}px auto auto ${x}px`;
      edit(path, { x, y });
    };
  };
  grip.onlostpointercapture = () => {
    grip.onpointermove = null;
  };
  return card;
}

/** @param {string} table @param {number} id @param {Card | null} row */
function show(table, id, row) {
  const path = `/${table}/${id}`;
  let element = document.getElementById(path);
  if (!row) {
    cards.delete(path);
    return element?.remove();
  }
  element ??= byId(table).appendChild(
    table === "cards" ? newCard(path) : document.createElement("li"),
  );
  element.id = path;
  element.style.setProperty("--hue", `${(Number.parseInt(row.region, 36) * 47) % 360}`);
  const label = element.querySelector("small") ?? element;
  label.textContent = id === me.id ? "you" : city(row.region);
  const text = element.querySelector("textarea");
  if (!text) return;
  cards.set(path, row);
  // The echo of an earlier edit must not undo what the visitor has typed since.
  if (row.region === me.region && row.sent_ms < (editedMs.get(path) ?? 0)) return;
  if (text.value !== row.text) text.value = row.text;
  element.style.inset = `${row.y}px auto auto ${row.x}px`;
}

/** @param {Change} change */
function apply({ table, rows, id, row }) {
  if (rows) {
    const kept = new Set(rows.map((it) => `/${table}/${it.id}`));
    for (const element of [...byId(table).children]) if (!kept.has(element.id)) element.remove();
    for (const it of rows) show(table, it.id, it);
    return;
  }
  show(table, id, row);
  if (table === "cards" && row) {
    // This compares the clocks of two browsers, so it is as exact as they are.
    const ms = Date.now() - row.sent_ms;
    byId("delay").textContent = `The last change came from ${city(row.region)} in ${ms} ms.`;
  }
}

const visit = () => me.region && save(`/visitors/${me.id}`, { ...me });

function connect() {
  const socket = new WebSocket(new URL("/live", location.href.replace("http", "ws")));
  socket.onmessage = ({ data }) => {
    const { region, changes } = JSON.parse(data);
    byId("place").textContent = city(region);
    if (me.region !== region) {
      me.region = region;
      visit();
    }
    changes.forEach(apply);
  };
  socket.onclose = () => {
    byId("place").textContent = "Connecting";
    setTimeout(connect, 500);
  };
}

byId("add").onclick = () => {
  const count = byId("cards").children.length;
  edit(`/cards/${newId()}`, {
    text: "",
    x: 16 + (count % 3) * 186,
    y: 16 + Math.floor(count / 3) * 120,
  });
};
window.onpagehide = () => fetch(`/visitors/${me.id}`, { method: "DELETE", keepalive: true });
setInterval(visit, 10_000);
connect();
