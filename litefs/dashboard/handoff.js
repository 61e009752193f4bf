// A handoff: who can take the role, whether it would stay there, and where it is afterwards.

import { post } from "./api.js";
import { adminButton, confirmThen, open } from "./dialog.js";
import { h, patch, prose } from "./dom.js";
import { nameOf, nodeWith } from "./nodes.js";

/** @import { NodeRow, State, Status } from "./types.js" */

const TITLE = "Hand over";

/** Returns the other members with databases. Those that would keep the role come first. @param {Status} status */
function successors(status) {
  const members = status.nodes.filter((node) => node.handoff && node.id !== status.primary);
  const rank = (/** @type {NodeRow} */ { handoff }) =>
    handoff?.obstacle ? 2 : handoff?.nextMove ? 1 : 0;
  return members.toSorted((a, b) => rank(a) - rank(b));
}

/** @param {State} state @param {Status} status */
export function handoffButton(state, status) {
  return (
    status.primary !== null &&
    successors(status).length > 0 &&
    adminButton(state, "handoff", `${TITLE}…`)
  );
}

/** @param {NodeRow} node */
function labelOf(node) {
  const name =
    node.region && node.region !== nameOf(node) ? `${nameOf(node)} (${node.region})` : nameOf(node);
  return node.handoff?.obstacle ? `${name}: ${node.handoff.obstacle}` : name;
}

/**
 * Says where the role is now. Only a status that was requested after the handoff can tell.
 * @param {State} state
 * @param {{ id: string, hostname: string }} to
 * @param {number} doneAt
 */
function outcomeOf({ status: { value: status, error, askedAt = 0 } }, to, doneAt) {
  const primary = status && !error && askedAt >= doneAt && nodeWith(status, status.primary);
  if (!primary) return `The role was sent to ${to.hostname}. No status has confirmed that yet.`;
  if (primary.id !== to.id)
    return `The role has not stayed on ${to.hostname}: the primary is ${nameOf(primary)}.`;
  const { obstacle, nextMove } = primary.handoff ?? {};
  const caveat = obstacle ? `It may not stay there, because ${obstacle}.` : (nextMove ?? "");
  return `The role went to ${to.hostname}. ${caveat}`;
}

/** @param {State} state @param {Status} status */
export function handOver(state, status) {
  const [primary, nodes] = [nodeWith(status, status.primary), successors(status)];
  if (nodes.every((node) => node.handoff?.obstacle)) {
    const reasons = nodes.map((node) => h("li", {}, labelOf(node)));
    return open(TITLE, [h("p", {}, "No other node can take the role now."), h("ul", {}, reasons)]);
  }
  const options = nodes.map((node) =>
    h("option", { value: node.id, disabled: Boolean(node.handoff?.obstacle) }, labelOf(node)),
  );
  const select = /** @type {HTMLSelectElement} */ (h("select", {}, options));
  const warning = h("p.advice.warn", { "aria-live": "polite" });
  const warn = () => {
    const text = nodeWith(status, select.value)?.handoff?.nextMove;
    patch(warning, text && prose(text));
    warning.toggleAttribute("hidden", !text);
  };
  select.addEventListener("change", warn);
  warn();
  const effect = `${primary ? nameOf(primary) : "The primary"} gives its role away. Writes pause for a moment, and no transaction is lost.`;
  const content = [h("p", {}, effect), h("label", {}, "New primary", select), warning];
  confirmThen(state, TITLE, content, async () => {
    const to = await (await post("handoff", { node: select.value })).json();
    const doneAt = performance.now();
    return () => outcomeOf(state, to, doneAt);
  });
}
