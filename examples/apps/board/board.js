// Shows the rows that the WebSocket brings, and finds free places for cards.

import { Card } from "./card.js";
import { byId, city, label, me, newId } from "./page.js";

/** @import {Edit, Place} from "./card.js" */
/** @typedef {Edit & {id: number}} Row A visitor's row has only `id` and `region`. */
/** @typedef {{table: string, rows?: Row[], id: number, row: Row | null}} Change */

const [WIDTH, HEIGHT, GAP] = [170, 104, 16];
/** @type {Map<number, Card>} */
const cards = new Map();
/** The cards whose rows this page has seen. @type {Set<number>} */
const stored = new Set();
/** The places that this page has chosen for cards. @type {WeakSet<Place>} */
const chosen = new WeakSet();

/** @param {number} id */
function cardOf(id) {
  /** @type {Card} */
  const card = cards.get(id) ?? new Card(id, () => putOnFreePlace(card));
  cards.set(id, card);
  return card;
}

/** Returns the other cards that `card` would touch at a place.
 * @param {Card} card @param {Place} place */
function touched(card, { x, y }) {
  const others = [...cards.values()].filter((other) => other !== card && !other.isRemoved);
  return others.filter(
    ({ place }) => Math.abs(place.x - x) < WIDTH && Math.abs(place.y - y) < HEIGHT,
  );
}

/** @param {Card} card */
function putOnFreePlace(card) {
  const columns = Math.max(1, Math.floor(innerWidth / (WIDTH + GAP)));
  for (let index = 0; ; index++) {
    const x = GAP + (index % columns) * (WIDTH + GAP);
    const y = GAP + Math.floor(index / columns) * (HEIGHT + GAP);
    const place = { x, y, since_ms: Date.now() };
    if (touched(card, place).length) continue;
    chosen.add(place);
    return card.put(place);
  }
}

/** Two visitors can choose the same free place at once. The later card then moves on. */
function untangle() {
  for (const card of cards.values()) {
    if (card.isRemoved || !chosen.has(card.place)) continue;
    const isEarlier = (/** @type {Card} */ other) =>
      (other.place.since_ms - card.place.since_ms || other.id - card.id) < 0;
    if (touched(card, card.place).some(isEarlier)) putOnFreePlace(card);
  }
}

/** @param {Change} change */
function showCards({ rows, id, row }) {
  for (const each of rows ?? (row ? [row] : [])) {
    cardOf(each.id).merge(each);
    stored.add(each.id);
  }
  // The page never deletes a row, but SQL or the restore of a backup can.
  for (const card of cards.values()) {
    const isGone = rows ? !rows.some((each) => each.id === card.id) : card.id === id && !row;
    if (!isGone || card.unsaved || !stored.delete(card.id)) continue;
    cards.delete(card.id);
    card.detach();
  }
  untangle();
  if (!row) return;
  // This compares the clocks of two browsers, so it is as exact as they are.
  const ms = Date.now() - row.sent_ms;
  byId("delay").textContent = `The last change came from ${city(row.region)} in ${ms} ms.`;
}

/** @param {Change} change */
function showVisitors({ rows, id, row }) {
  if (rows) byId("visitors").replaceChildren();
  else if (!row) document.getElementById(`visitor-${id}`)?.remove();
  for (const each of rows ?? (row ? [row] : [])) {
    const item =
      document.getElementById(`visitor-${each.id}`) ??
      byId("visitors").appendChild(document.createElement("li"));
    item.id = `visitor-${each.id}`;
    label(item, each.region, each.id === me.id ? "you" : undefined);
  }
}

/** @param {RequestInit} request */
const tell = (request) => fetch(`/visitors/${me.id}`, request).catch(() => null);
const visit = () => me.region && tell({ method: "PUT", body: JSON.stringify(me) });

function connect() {
  const socket = new WebSocket(new URL("/live", location.href.replace("http", "ws")));
  socket.onmessage = ({ data }) => {
    const { region, changes } = JSON.parse(data);
    me.region = region;
    byId("place").textContent = city(region);
    byId("add").removeAttribute("disabled");
    for (const change of changes) (change.table === "cards" ? showCards : showVisitors)(change);
  };
  socket.addEventListener("message", visit, { once: true });
  socket.onclose = () => {
    byId("place").textContent = "Connecting";
    setTimeout(connect, 500);
  };
}

/** Takes over the edits that earlier pages could not save. */
function resend() {
  for (const [key, body] of Object.entries(localStorage)) {
    if (!key.startsWith("card/")) continue;
    const [card, edit] = [cardOf(Number(key.split("/")[1])), JSON.parse(body)];
    me.region = edit.region;
    card.merge(edit);
    localStorage.removeItem(key);
    card.save();
  }
}

byId("add").onclick = () => putOnFreePlace(cardOf(newId()));
window.onpagehide = () => tell({ method: "DELETE", keepalive: true });
setInterval(visit, 10_000);
connect();
resend();
