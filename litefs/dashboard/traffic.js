// What the visitors of each region got in the last minute, and which programs run there.

import { growth, mean, perSecond, stepsOf } from "./charts.js";
import { badge, card, empty, h, table } from "./dom.js";
import { duration, number, percent } from "./format.js";
import { regionsOf } from "./regions.js";

/** @import { Counters, Frame, NodeRow, Program, Status } from "./types.js" */

const SPAN_MS = 60_000;

/** @param {Program} program */
function toneOf({ phase, failure }) {
  if (failure) return "bad";
  return { running: "good", restarting: "warn", done: "plain", waiting: "plain" }[phase];
}

/** Names the programs that run or should, each once. @param {NodeRow[]} nodes */
function programBadges(nodes) {
  const active = nodes
    .flatMap((node) => node.programs ?? [])
    .filter(({ phase }) => phase === "running" || phase === "restarting");
  const badges = active.map((program) => {
    const note = program.failure ? " fails" : program.phase === "running" ? "" : " restarts";
    const text = program.name.split("/").at(-1) + note;
    return /** @type {const} */ ([text, badge(toneOf(program), text)]);
  });
  return [...new Map(badges).values()];
}

/** @param {NodeRow} node */
export function programsCard({ programs = [] }) {
  const rows = programs.map((program) => [
    h("strong", {}, program.name),
    [program.isBackground && "in the background, ", program.ifPrimary ? "primary" : "every node"],
    [badge(toneOf(program), program.phase), duration(program.forMs)],
    [number(program.failureCount), program.failure && `, last with ${program.failure}`],
  ]);
  return (
    rows.length > 0 && card("Programs", null, table(["Entry", "Runs", "State", "Failures"], rows))
  );
}

/** @param {[Frame, Frame][]} steps @param {NodeRow[]} nodes */
function cells(steps, nodes) {
  if (nodes.every((node) => node.asleep)) return [badge("plain", "asleep"), "–", "–", "–", "–"];
  if (nodes.every((node) => node.role === "unreachable"))
    return [badge("bad", "no response"), "–", "–", "–", "–"];
  if (nodes.every((node) => !node.counters)) return [badge("plain", "unknown"), "–", "–", "–", "–"];
  const ids = nodes.map((node) => node.id);
  const known = steps.filter(([before, now]) => growth(before, now, "requestCount", ids) !== null);
  /** @param {keyof Counters} key */
  const total = (key) =>
    known.reduce((sum, [before, now]) => sum + (growth(before, now, key, ids) ?? 0), 0);
  const seconds = known.reduce((sum, [before, now]) => sum + now.timeMs - before.timeMs, 0) / 1000;
  const requestCount = total("requestCount");
  /** @param {number | null} value @param {(value: number) => string} show */
  const shown = (value, show) => (value === null ? "–" : show(value));
  const errors = shown(mean(total("errorCount"), requestCount), percent);
  return [
    programBadges(nodes),
    shown(mean(requestCount, seconds), perSecond),
    total("errorCount") > 0 ? badge("bad", errors) : errors,
    shown(mean(total("requestUs"), requestCount * 1000), duration),
    shown(mean(total("forwardedCount"), requestCount), percent),
  ];
}

/** @param {Frame[]} frames @param {Status} status */
export function trafficCard(frames, status) {
  const steps = stepsOf(frames).filter(([, now]) => status.timeMs - now.timeMs < SPAN_MS);
  const rows = regionsOf(status)
    .filter(({ nodes }) => nodes.some((node) => !node.isWitness))
    .map(({ name, nodes }) => [h("strong", {}, name || "no region"), ...cells(steps, nodes)]);
  const isUsed = status.nodes.some((node) => node.counters?.requestCount);
  return card(
    "Visitors",
    "by region, in the last minute",
    table(["Region", "Programs", "Requests", "Errors", "Time", "Forwarded"], rows),
    !isUsed && empty("No node that responds has had a request at its `proxy` since its start."),
  );
}
