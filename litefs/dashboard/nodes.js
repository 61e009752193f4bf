// The table of nodes, and the words for a node that all views share.

import { badge, card, h, table } from "./dom.js";
import { bytes, count, duration, roundTrip } from "./format.js";
import { deploysCard, releaseOf } from "./releases.js";

/** @import { NodeRow, Status } from "./types.js" */

/** @param {NodeRow} node */
export function nameOf(node) {
  return node.hostname || node.url;
}

/** Returns the role with the words of `litefs status`. @param {NodeRow} node */
export function roleOf({ role, votes, isWitness, standsBy, asleep }) {
  if (asleep) return "asleep";
  if (role === "unreachable" && votes) return "unreachable voter";
  if (role === "voter" && isWitness) return "witness";
  if (role === "follower" && isWitness) return "waiting witness";
  return role === "follower" && standsBy ? "standby" : role;
}

/** @param {NodeRow} node */
export function lagOf(node) {
  return node.isWitness || node.role === "unreachable" ? null : node.lagMs;
}

/** Returns a replica's lag in words, or nothing if the node has none. @param {NodeRow} node */
export function lagInWords(node) {
  if (node.isWitness || !["voter", "follower"].includes(node.role)) return null;
  return node.lagMs === null ? "unknown" : duration(node.lagMs);
}

/** Returns whether a node follows, and has not told its own status. @param {NodeRow} node */
export function isUnasked(node) {
  return node.role === "follower" && !node.protection;
}

/** Replaces the ids of nodes in an error by their names. @param {Status | undefined} status @param {string} text */
export function withNames(status, text) {
  return text.replace(/(?:node )?\b([0-9A-F]{16})\b/gi, (whole, id) => {
    const node = status && nodeWith(status, id.toUpperCase());
    return node ? nameOf(node) : whole;
  });
}

/** @param {Status} status @param {string | null} id */
export function nodeWith(status, id) {
  return status.nodes.find((node) => node.id === id);
}

/** @param {Status} status @param {NodeRow} node */
export function problemsOf(status, node) {
  return status.verdict.problems.filter((problem) => problem.nodes.includes(node.id));
}

/** @param {Status} status @param {NodeRow} node */
export function toneOf(status, node) {
  const isMissed = node.votes || status.missing?.some(({ id }) => id === node.id);
  if (node.illness || (node.role === "unreachable" && isMissed)) return "bad";
  if (problemsOf(status, node).some((problem) => problem.state !== "healthy")) return "warn";
  return node.role === "unreachable" || isUnasked(node) ? "plain" : "good";
}

/** @param {Status} status @param {NodeRow} node */
export function nodeLink(status, node) {
  const href = node.id ? `#nodes/${encodeURIComponent(node.id)}` : null;
  return h("a.node-name", { href }, h(`span.dot.${toneOf(status, node)}`), nameOf(node));
}

/** @param {NodeRow} node */
export function roleBadge(node) {
  const isLost = node.role === "unreachable" && node.votes;
  return badge(node.role === "primary" ? "accent" : isLost ? "bad" : "plain", roleOf(node));
}

/** Groups the nodes by region. The region of `home` is the first. @param {Status} status @param {NodeRow} [home] */
export function byRegion(status, home) {
  const others = [...new Set(status.nodes.map((node) => node.region))].sort();
  const regions = new Set(home ? [home.region, ...others] : others);
  return [...regions].map((name) => ({
    name,
    nodes: status.nodes.filter((node) => node.region === name),
  }));
}

/** @param {Status} status */
export function nodesView(status) {
  const nodes = byRegion(status, nodeWith(status, status.primary)).flatMap(
    (region) => region.nodes,
  );
  const hasReleases = nodes.some((node) => node.release);
  const rows = nodes.map((node) => {
    const unasked = isUnasked(node) && "known only from the primary";
    const trouble = node.illness?.why ?? node.error ?? unasked;
    return [
      [nodeLink(status, node), trouble && h("p.muted", {}, trouble)],
      roleBadge(node),
      node.region || "–",
      lagInWords(node) ?? "–",
      node.primaryRoundTripMs === null ? "–" : roundTrip(node.primaryRoundTripMs),
      node.freeBytes === undefined ? "–" : bytes(node.freeBytes),
      node.version ?? "–",
      ...(hasReleases ? [releaseOf(node) ?? "–"] : []),
    ];
  });
  const headings = ["Node", "Role", "Region", "Lag", "To the primary", "Free disk", "Version"];
  if (hasReleases) headings.push("Release");
  return [card("Nodes", count(nodes.length, "node"), table(headings, rows)), deploysCard(status)];
}
