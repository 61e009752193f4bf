// A backup and a dismissal, each after a confirmation; and copying a postmortem.

import { explain, get, post } from "./api.js";
import { adminButton, confirmThen, open } from "./dialog.js";
import { h } from "./dom.js";
import { count } from "./format.js";
import { nameOf } from "./nodes.js";

/** @import { Incident, State, Status } from "./types.js" */

/** Returns whether a database is the one that carries the replicated files. @param {{ name: string }} db */
export function isOfFiles({ name }) {
  return name.startsWith(".litefs-files/");
}

/** @param {State} state @param {Status} status */
export function backupButton(state, status) {
  return status.backup && adminButton(state, "backup", "Back up now…");
}

/** @param {State} state @param {Status} status */
export function backUp(state, status) {
  const effect = h(
    "p",
    {},
    "The primary uploads all commits that the backup lacks to ",
    h("code", {}, status.backup?.url),
    ".",
  );
  confirmThen(state, "Back up now", effect, async () => {
    /** @type {{ databases: { name: string }[] }} */
    const { databases } = await (await post("v1/backup/now")).json();
    const own = databases.filter((db) => !isOfFiles(db));
    const files = own.length < databases.length ? ", and the files" : "";
    return `The backup has every commit of ${count(own.length, "database")}${files}.`;
  });
}

/** @param {State} state @param {Incident} incident */
export function dismissButton(state, { id, kind, endedMs }) {
  return (
    kind === "silent-node" && endedMs === null && adminButton(state, "dismiss", "Dismiss…", id)
  );
}

/** @param {State} state @param {string} id */
export function dismiss(state, id) {
  const names = state.incidents.value?.incidents.find((it) => it.id === id)?.nodes ?? [];
  const voter = state.status.value?.nodes.find(
    (node) => node.votes && node.role === "unreachable" && names.includes(node.hostname),
  );
  const vote = voter
    ? ` ${nameOf(voter)} stays a missing voter. Start it, or start a new node in its place.`
    : "";
  const effect = `This ends the incident. The node can still come back by itself.${vote}`;
  confirmThen(state, "Dismiss", h("p", {}, effect), async () => {
    await post(`v1/incidents/${encodeURIComponent(id)}/dismiss`);
    return `The incident has ended.${vote}`;
  });
}

/** @param {string} id */
export async function copyPostmortem(id) {
  try {
    const text = await (
      await get(`v1/incidents/${encodeURIComponent(id)}`, { format: "markdown" })
    ).text();
    // Only a secure context has a clipboard, and plain HTTP is one on loopback only.
    const isCopied = await navigator.clipboard?.writeText(text).then(
      () => true,
      () => false,
    );
    const note = isCopied
      ? "This is on your clipboard."
      : "The browser keeps its clipboard closed. Copy this text.";
    open("Postmortem", [
      h("p", { role: "status" }, note),
      h("textarea", { readonly: true, rows: 14, "aria-label": "Markdown" }, text),
    ]);
  } catch (error) {
    open("Postmortem", h("p", { role: "status" }, `No text: ${explain(error)}.`));
  }
}
