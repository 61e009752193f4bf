// What the page can do: a handoff, a backup and a dismissal, each after a confirmation; and
// copying a postmortem.

import { explain, get, post, Refusal } from "./api.js";
import { byId, h, prose } from "./dom.js";
import { count } from "./format.js";
import { nameOf, nodeWith } from "./nodes.js";

/** @import { Child, Incident, State, Status } from "./types.js" */

const dialog = /** @type {HTMLDialogElement} */ (byId("dialog"));
const NEEDS_ADMIN =
  "This needs the role `admin`. Run `litefs dashboard` as the node's user, or with an admin's token.";

/** @param {Status} status */
function successors(status) {
  return status.nodes.filter(
    (node) =>
      (node.role === "voter" || (node.role === "follower" && node.standsBy)) &&
      !node.isWitness &&
      !node.illness,
  );
}

/** A button without the role stays in reach of the keyboard, and says why. @param {State} state @param {string} action @param {string} label @param {string} [id] */
function adminButton({ role }, action, label, id) {
  return h(
    role === "admin" ? "button" : "button.locked",
    { type: "button", "data-action": action, "data-id": id },
    label,
  );
}

/** @param {State} state @param {Status} status */
export function handoffButton(state, status) {
  return (
    status.primary !== null &&
    successors(status).length > 0 &&
    adminButton(state, "handoff", "Hand over…")
  );
}

/** @param {State} state @param {Status} status */
export function backupButton(state, status) {
  return status.backup && adminButton(state, "backup", "Back up now…");
}

/** The first button has the focus, so Enter confirms nothing by accident. @param {string} title @param {Child} content @param {Element} [confirm] */
function open(title, content, confirm) {
  const close = h("button", { type: "button", autofocus: true }, confirm ? "Cancel" : "Close");
  close.addEventListener("click", () => dialog.close());
  dialog.replaceChildren(
    h("h2", { id: "dialog-title" }, title),
    h("div.stack", {}, content),
    h("div.buttons", {}, close, confirm),
  );
  if (!dialog.open) dialog.showModal();
  /** @type {HTMLElement} */ (close).focus();
}

/**
 * Asks before it runs `work`, and then shows the outcome.
 * @param {State} state
 * @param {string} title
 * @param {Child} content
 * @param {() => Promise<string>} work
 */
function confirmThen(state, title, content, work) {
  /** @param {string} text */
  const tell = (text) => open(title, h("p", { role: "status" }, prose(text)));
  if (state.role !== "admin") return tell(NEEDS_ADMIN);
  const confirm = h("button.confirm", { type: "button" }, title);
  confirm.addEventListener("click", async () => {
    const working = work();
    tell("The node is at work. Closing this does not stop it.");
    const failure = (/** @type {unknown} */ error) =>
      error instanceof Refusal
        ? `The node says: ${error.message}.`
        : "The node did not respond, so the outcome is unknown. The overview will show it.";
    tell(await working.catch(failure));
  });
  open(title, content, confirm);
}

/** @param {State} state @param {Status} status */
export function handOver(state, status) {
  const primary = nodeWith(status, status.primary);
  const options = successors(status).map((node) =>
    h(
      "option",
      { value: node.id },
      node.region ? `${nameOf(node)} (${node.region})` : nameOf(node),
    ),
  );
  const select = /** @type {HTMLSelectElement} */ (h("select", {}, options));
  const effect = `${primary ? nameOf(primary) : "The primary"} gives its role away. Writes pause for a moment, and no transaction is lost.`;
  confirmThen(
    state,
    "Hand over",
    [h("p", {}, effect), h("label", {}, "New primary", select)],
    async () => {
      const to = await (await post("handoff", { node: select.value })).json();
      return `The role went to ${to.hostname}.`;
    },
  );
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
    const own = databases.filter(({ name }) => !name.startsWith(".litefs-files/"));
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
  const effect = "The cluster no longer misses this node. It can still come back by itself.";
  confirmThen(state, "Dismiss", h("p", {}, effect), async () => {
    await post(`v1/incidents/${encodeURIComponent(id)}/dismiss`);
    return "The incident has ended.";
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
