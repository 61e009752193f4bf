// Draws the regions with their nodes, and a link from the primary's region to each other one.

import { badge, card, h } from "./dom.js";
import { count, roundTrip } from "./format.js";
import { byRegion, lagInWords, nameOf, nodeLink, nodeWith, roleBadge, toneOf } from "./nodes.js";

/** @import { NodeRow, Status } from "./types.js" */
/** @typedef {{ name: string, nodes: NodeRow[] }} Region */

/** A larger cluster shows only the names and the lag of its followers. */
const MAX_DETAILED_COUNT = 12;

/** @param {Status} status @param {Region} region */
function regionBox(status, { name, nodes }) {
  const lines = nodes.map((node) => {
    const isPlain = node.role === "follower" && toneOf(status, node) === "good";
    const lag = lagInWords(node);
    const note = node.illness ? badge("bad", "ill") : h("span.muted.lag", {}, lag && `lag ${lag}`);
    if (isPlain && status.nodes.length > MAX_DETAILED_COUNT)
      return h("li.brief", {}, nodeLink(status, node), note);
    return h("li", {}, nodeLink(status, node), roleBadge(node), note);
  });
  const isNamed = nodes.every((node) => nameOf(node).toLowerCase() === name.toLowerCase());
  return h("div.region", {}, !isNamed && h("h3", {}, name || "no region"), h("ul", {}, lines));
}

/** @param {Status} status @param {Region} region */
function linkTo(status, { nodes }) {
  // The primary remembers the round trip to a node that has fallen silent.
  const heard = nodes.filter((node) => node.role !== "unreachable");
  const trips = heard.map((node) => (status.primary ? node.primaryRoundTripMs : node.roundTripMs));
  const known = trips.filter((ms) => ms !== null);
  const ms = Math.min(...known);
  if (!known.length && heard.length) return { tone: "plain", text: "unknown", ms };
  if (!known.length)
    return {
      tone: nodes.some((node) => toneOf(status, node) === "bad") ? "bad" : "plain",
      text: nodes.every((node) => node.asleep) ? "asleep" : "no link",
      ms,
    };
  return { tone: status.primary ? "accent" : "plain", text: roundTrip(ms), ms };
}

/** Returns the primary's region, and then the others from near to far. @param {Status} status */
export function regionsOf(status) {
  // The row of a former member has no region, and a former primary has no row.
  const missing = status.missing ?? [];
  const former = new Map([...missing, ...status.departed].map(({ id, region }) => [id, region]));
  const rowless = missing.filter(({ id }) => !nodeWith(status, id));
  const nodes = [
    ...status.nodes.map((it) => ({ ...it, region: it.region || former.get(it.id) || "" })),
    ...rowless.map((it) => /** @type {NodeRow} */ ({ ...it, role: "unreachable" })),
  ];
  const origin = nodeWith(status, status.primary ?? status.asked);
  const regions = byRegion({ ...status, nodes }, origin);
  // Steps keep regions at one distance from changing places all the time.
  const step = (/** @type {Region} */ it) => Math.min(Math.floor(linkTo(status, it).ms / 10), 1e3);
  return [...regions.slice(0, 1), ...regions.slice(1).sort((a, b) => step(a) - step(b))];
}

/** @param {Status} status */
export function regionsCard(status) {
  const origin = nodeWith(status, status.primary ?? status.asked);
  const [home, ...others] = regionsOf(status);
  const links = others.map((region) => ({ region, ...linkTo(status, region) }));
  // All rows are equally high, so each curve ends at the middle of its row.
  const curves = links.map(({ tone }, index) => {
    const y = ((index + 0.5) / links.length) * 100;
    return h(`path.${tone}`, { d: `M0 50C55 50 45 ${y} 100 ${y}` });
  });
  const rows = links.map(({ region, tone, text }) =>
    h("div.far", {}, h(`span.trip.${tone}`, {}, text), regionBox(status, region)),
  );
  const box = { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" };
  return card(
    "Regions",
    [
      count(status.nodes.length, "node"),
      origin && links.length > 0 && `, by round trip from ${nameOf(origin)}`,
    ],
    h(
      links.length ? "div.map" : "div",
      {},
      home && regionBox(status, home),
      links.length > 0 && [h("div.curves", {}, h("svg", box, curves)), h("div.fars", {}, rows)],
    ),
  );
}
