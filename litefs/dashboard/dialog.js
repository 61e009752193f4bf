// The dialog in which an action is confirmed, and in which its outcome stands.

import { Refusal } from "./api.js";
import { byId, h, patch, prose } from "./dom.js";
import { withNames } from "./nodes.js";

/** @import { Child, State } from "./types.js" */
/** @typedef {string | (() => string)} Outcome A function is asked again with each status. */

export const dialog = /** @type {HTMLDialogElement} */ (byId("dialog"));
const NEEDS_ADMIN =
  "This needs the role `admin`. Run `litefs dashboard` as the node's user, or with an admin's token.";

/** @type {{ line: Element, outcome: Outcome } | null} */
let told = null;

/** A button without the role stays in reach of the keyboard, and says why. @param {State} state @param {string} action @param {string} label @param {string} [id] */
export function adminButton({ role }, action, label, id) {
  return h(
    role === "admin" ? "button" : "button.locked",
    { type: "button", "data-action": action, "data-id": id },
    label,
  );
}

/** The first button has the focus, so Enter confirms nothing by accident. @param {string} title @param {Child} content @param {Element} [confirm] */
export function open(title, content, confirm) {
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

/** Brings the outcome in the dialog up to date. */
export function drawOutcome() {
  if (!told) return;
  patch(told.line, prose(typeof told.outcome === "string" ? told.outcome : told.outcome()));
}

/**
 * Asks before it runs `work`, and then shows the outcome. The dialog gets the event `done` then.
 * @param {State} state
 * @param {string} title
 * @param {Child} content
 * @param {() => Promise<Outcome>} work
 */
export function confirmThen(state, title, content, work) {
  /** @param {Outcome} outcome */
  const tell = (outcome) => {
    told = { line: h("p", { role: "status" }), outcome };
    drawOutcome();
    open(title, told.line);
  };
  if (state.role !== "admin") return tell(NEEDS_ADMIN);
  const confirm = h("button.confirm", { type: "button" }, title);
  confirm.addEventListener("click", async () => {
    const working = work();
    tell("The node is at work. Closing this does not stop it.");
    const failure = (/** @type {unknown} */ error) =>
      error instanceof Refusal
        ? `The node says: ${withNames(state.status.value, error.message)}.`
        : "The node did not respond, so the outcome is unknown. The overview will show it.";
    tell(await working.catch(failure));
    dialog.dispatchEvent(new Event("done"));
  });
  open(title, content, confirm);
}
