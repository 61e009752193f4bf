// Draws the live charts. They begin with the nodes' own readings, and go on with each status.

import { h } from "./dom.js";
import { bytes, duration, number, percent } from "./format.js";
import { lagOf } from "./nodes.js";

/** @import { Counters, Frame, Sample, Status } from "./types.js" */
/** @typedef {Exclude<keyof Sample, "timeMs">} Measure */

export const LONGEST_SPAN_MS = 600_000;
const SHORTEST_SPAN_MS = 30_000;
/** A line breaks where two samples are further apart, as after a hidden tab. */
export const GAP_MS = 15_000;
/** The time between two readings of a node (node/src/status/readings.rs). */
const STEP_MS = 5000;

/** @param {(number | null)[]} values */
function highest(values) {
  const known = values.filter((value) => value !== null);
  return known.length ? Math.max(...known) : null;
}

/** @param {Status} status @returns {Frame} */
export function frameOf({ timeMs, nodes }) {
  const frame = { timeMs, isPast: false, nodes: new Map() };
  for (const node of nodes) {
    const lagMs = node.role === "primary" ? null : lagOf(node);
    frame.nodes.set(node.id, { lagMs, tripMs: node.primaryRoundTripMs, counters: node.counters });
  }
  return frame;
}

/** Lines up the nodes' readings, which each node takes at its own moments. @param {Status} history */
export function pastFrames({ timeMs, nodes }) {
  /** @type {Frame[]} */
  const frames = [];
  for (const { id, readings = [] } of nodes) {
    const newest = readings.at(-1)?.msAgo ?? 0;
    for (const reading of readings) {
      const index = Math.round((reading.msAgo - newest) / STEP_MS);
      frames[index] ??= { timeMs: timeMs - index * STEP_MS, isPast: true, nodes: new Map() };
      frames[index].nodes.set(id, reading);
    }
  }
  return frames.filter(Boolean).reverse();
}

/**
 * Returns by how much a counter has grown between two frames, on all nodes or on some.
 * @param {Frame} before
 * @param {Frame} now
 * @param {keyof Counters} key
 * @param {string[]} ids
 */
export function growth(before, now, key, ids = [...now.nodes.keys()]) {
  const steps = ids.flatMap((id) => {
    const [old, next] = [before, now].map((frame) => frame.nodes.get(id)?.counters?.[key]);
    // A counter that has shrunk belongs to a node that restarted.
    return old !== undefined && next !== undefined && next >= old ? [next - old] : [];
  });
  const isKnown = steps.length > 0 && now.timeMs - before.timeMs < GAP_MS;
  return isKnown ? steps.reduce((sum, step) => sum + step) : null;
}

/** @param {number | null} sum @param {number | null} count */
export function mean(sum, count) {
  return count && sum !== null ? sum / count : null;
}

/** @param {Frame} before @param {Frame} now @returns {Sample} */
function sampleOf(before, now) {
  /** @param {keyof Counters} key */
  const grown = (key) => growth(before, now, key);
  /** @param {keyof Counters} key */
  const rate = (key) => mean(grown(key), (now.timeMs - before.timeMs) / 1000);
  const [readings, requestCount] = [[...now.nodes.values()], grown("requestCount")];
  return {
    timeMs: now.timeMs,
    commits: rate("commitCount"),
    bytes: rate("sentBytes"),
    lagMs: highest(readings.map((reading) => reading.lagMs)),
    waitMs: mean(grown("waitUs"), (grown("waitCount") ?? 0) * 1000),
    tripMs: highest(readings.map((reading) => reading.tripMs)),
    requests: rate("requestCount"),
    errors: rate("errorCount"),
    responseMs: mean(grown("requestUs"), (requestCount ?? 0) * 1000),
    forwarded: mean(grown("forwardedCount"), requestCount),
  };
}

/**
 * Pairs each frame with the next. Readings have no exact time, so none is paired with a status.
 * @param {Frame[]} frames
 * @returns {[Frame, Frame][]}
 */
export function stepsOf(frames) {
  return frames.flatMap((now, index) => {
    const before = frames[index - 1];
    return before && before.isPast === now.isPast ? [[before, now]] : [];
  });
}

/** @param {Frame[]} frames */
export function samplesOf(frames) {
  return stepsOf(frames).map(([before, now]) => sampleOf(before, now));
}

/** Splits samples into stretches without a gap. @param {Sample[]} samples @param {Measure} measure */
function stretches(samples, measure) {
  /** @type {[number, number][][]} */
  const all = [[]];
  samples.forEach(({ timeMs, [measure]: value }, index) => {
    if (value === null || timeMs - (samples[index - 1]?.timeMs ?? timeMs) > GAP_MS) all.push([]);
    if (value !== null) all.at(-1)?.push([timeMs, value]);
  });
  return all.filter((points) => points.length);
}

/**
 * @param {Sample[]} samples
 * @param {Measure} measure
 * @param {string} title
 * @param {string} meaning
 * @param {(value: number) => string} show
 */
function chart(samples, measure, title, meaning, show) {
  const [last, peak] = [samples.at(-1), highest(samples.map((sample) => sample[measure]))];
  const endMs = last?.timeMs ?? 0;
  const spanMs = Math.max(endMs - (samples[0]?.timeMs ?? 0), SHORTEST_SPAN_MS);
  const paths = stretches(samples, measure).map((points) => {
    const xs = points.map(([timeMs]) => (100 - ((endMs - timeMs) / spanMs) * 100).toFixed(2));
    const ys = points.map(([, value]) => (98 - (value / (peak || 1)) * 88).toFixed(2));
    const line = `M${xs.map((x, index) => `${x} ${ys[index]}`).join("L")}h0`;
    return [h("path.area", { d: `${line}V100H${xs[0]}Z` }), h("path.line", { d: line })];
  });
  const value = last?.[measure] ?? null;
  return h(
    "section.card.chart",
    { "aria-label": title },
    h("h2", {}, title),
    h("p.value", {}, value === null ? "–" : show(value)),
    h("p.muted", {}, meaning),
    h("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none", "aria-hidden": "true" }, paths),
    h(
      "p.axis",
      {},
      h("span", {}, `last ${duration(spanMs)}`),
      h("span", {}, peak !== null && `peak ${show(peak)}`),
    ),
  );
}

/** @param {number} value */
export const perSecond = (value) => `${number(value)}/s`;

/** What the visitors of all regions get. @param {Sample[]} samples */
export function programCharts(samples) {
  return h(
    "div.charts",
    {},
    chart(samples, "requests", "Requests", "through the proxies", perSecond),
    chart(samples, "errors", "Errors", "status 500 or more", perSecond),
    chart(samples, "responseMs", "Response time", "mean, to the first byte", duration),
    chart(samples, "forwarded", "Forwarded", "served by another node", percent),
  );
}

/** @param {Sample[]} samples */
export function charts(samples) {
  const hasWaits = samples.some((sample) => sample.waitMs !== null);
  return h(
    "div.charts",
    {},
    chart(samples, "commits", "Commits", "of all databases", perSecond),
    chart(samples, "lagMs", "Lag", "of the replica that is furthest behind", duration),
    hasWaits
      ? chart(samples, "waitMs", "Latency", "a commit's mean wait for other nodes", duration)
      : chart(samples, "tripMs", "Latency", "round trip to the farthest replica", duration),
    chart(
      samples,
      "bytes",
      "Replication",
      "bytes sent between nodes",
      (value) => `${bytes(value)}/s`,
    ),
  );
}
