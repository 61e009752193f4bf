// One card: a Yjs document, its element, and the saving of its edits.
//
// Browser and server always send a card's whole document, and merge what they receive. So a
// message may come late, twice or out of order without undoing an edit.

import { fromBase64, toBase64 } from "lib0/buffer";
import { simpleDiffStringWithCursor } from "lib0/diff";
import * as Y from "yjs";
import { byId, label, me } from "./page.js";

/** @typedef {{state: string, region: string, sent_ms: number}} Edit */
/** @typedef {{x: number, y: number, since_ms: number}} Place */

const template = /** @type {HTMLTemplateElement} */ (byId("card")).content;

export class Card {
  #doc = new Y.Doc();
  #text = this.#doc.getText("text");
  #fields = this.#doc.getMap("fields");
  #element = /** @type {HTMLElement} */ (template.firstElementChild?.cloneNode(true));
  #grip = /** @type {HTMLElement} */ (this.#element.querySelector("small"));
  #restore = document.createElement("button");
  /** The body of the next request, or "" if everything is saved. */
  unsaved = "";

  /** @param {number} id @param {() => void} onRestore */
  constructor(id, onRestore) {
    this.id = id;
    this.#element.id = `card-${id}`;
    this.#restore.onclick = onRestore;
    byId("cards").append(this.#element);
    byId("removed").append(this.#restore);
    this.#bindText(/** @type {HTMLTextAreaElement} */ (this.#element.querySelector("textarea")));
    this.#bindGrip();
    this.#element.querySelector("button")?.addEventListener("click", () => {
      this.#fields.set("removed", true);
    });
    this.#doc.on("update", (_update, _origin, _doc, { local }) => {
      this.#draw();
      if (local) this.save();
    });
  }

  get place() {
    return /** @type {Place} */ (this.#fields.get("place"));
  }

  get isRemoved() {
    return this.#fields.get("removed") === true;
  }

  /** Puts a new or removed card on the board. @param {Place} place */
  put(place) {
    this.#doc.transact(() => {
      this.#fields.set("place", place);
      if (this.isRemoved) this.#fields.delete("removed");
    });
  }

  /** @param {Edit} edit */
  merge({ state, region }) {
    Y.applyUpdate(this.#doc, fromBase64(state));
    label(this.#grip, region);
  }

  /** Sends one request at a time, until the newest edit is saved. */
  async save() {
    const [isRunning, key] = [this.unsaved !== "", `card/${this.id}/${me.id}`];
    const state = toBase64(Y.encodeStateAsUpdate(this.#doc));
    this.unsaved = JSON.stringify({ state, region: me.region, sent_ms: Date.now() });
    label(this.#grip, me.region);
    this.#element.classList.add("unsaved");
    try {
      localStorage.setItem(key, this.unsaved); // board.js resends it after a reload
    } catch (error) {
      console.warn("this edit will not survive a reload", error);
    }
    if (isRunning) return;
    const pause = () => new Promise((go) => setTimeout(go, 250));
    for (let saved = ""; saved !== this.unsaved;) {
      const request = { method: "PUT", body: this.unsaved, signal: AbortSignal.timeout(15_000) };
      const response = await fetch(`/cards/${this.id}`, request).catch(() => null);
      if (response?.ok) saved = request.body;
      else await pause();
      // The server has refused this state, so only a further edit is worth a try.
      while (response?.status === 413 && this.unsaved === request.body) await pause();
    }
    this.unsaved = "";
    this.#element.classList.remove("unsaved");
    localStorage.removeItem(key);
  }

  detach() {
    this.#element.remove();
    this.#restore.remove();
  }

  #draw() {
    this.#element.style.inset = `${this.place.y}px auto auto ${this.place.x}px`;
    this.#element.classList.toggle("removed", this.isRemoved);
    this.#restore.hidden = !this.isRemoved;
    this.#restore.textContent = `Restore “${this.#text}”`;
  }

  /** @param {HTMLTextAreaElement} area */
  #bindText(area) {
    area.oninput = () => {
      const old = this.#text.toString();
      const start = area.selectionEnd - Math.max(0, area.value.length - old.length);
      const { index, remove, insert } = simpleDiffStringWithCursor(old, area.value, start);
      this.#doc.transact(() => {
        this.#text.delete(index, remove);
        this.#text.insert(index, insert);
      });
    };
    // Only the changed ranges are replaced, so the caret stays in its word.
    this.#text.observe((event, { local }) => {
      if (local) return;
      let index = 0;
      for (const { retain = 0, insert = "", delete: remove = 0 } of event.delta) {
        if (!retain) area.setRangeText(`${insert}`, index, index + remove);
        index += retain + `${insert}`.length;
      }
    });
  }

  #bindGrip() {
    this.#grip.onpointerdown = (down) => {
      const [left, top] = [this.place.x - down.clientX, this.place.y - down.clientY];
      this.#grip.setPointerCapture(down.pointerId);
      this.#grip.onpointermove = (move) => {
        const [x, y] = [Math.max(0, left + move.clientX), Math.max(0, top + move.clientY)];
        this.#fields.set("place", { x, y, since_ms: Date.now() });
      };
    };
    this.#grip.onlostpointercapture = () => {
      this.#grip.onpointermove = null;
    };
  }
}
