// The first screen: the verdict, the facts of `litefs status`, the regions, and what visitors get.

import { backupButton } from "./actions.js";
import { charts, programCharts, samplesOf } from "./charts.js";
import { backupInWords } from "./databases.js";
import { h } from "./dom.js";
import { findingsCard, problemList } from "./findings.js";
import { ago, bytes, count, number, time } from "./format.js";
import { handoffButton } from "./handoff.js";
import { homeCard } from "./home.js";
import { incidentsCard } from "./incidents.js";
import { nameOf, nodeWith } from "./nodes.js";
import { regionsCard } from "./regions.js";
import { deploysCard } from "./releases.js";
import { trafficCard } from "./traffic.js";

/** @import { Child, State, Status } from "./types.js" */

export const TONES = { healthy: "good", degraded: "warn", down: "bad" };
/** With these problems a cluster is down although its primary can write. */
const OF_SITE = ["site-down", "no-release", "stuck-deploy", "unfinished-deploy", "held-writes"];
const MARKS = {
  good: "M6 12.5l4 4 8-9",
  warn: "M12 6v7.5M12 18h0",
  bad: "M7 7l10 10M17 7L7 17",
  plain: "M7 12h10",
};

/** Returns the first line of `litefs status`. @param {Status} status */
export function headline({ verdict }) {
  const problems = verdict.problems.filter((problem) => problem.state !== "healthy");
  return problems.length ? `${verdict.state}: ${count(problems.length, "problem")}` : verdict.state;
}

/** @param {string} tone @param {string} title @param {string} meaning @param {Child} [details] */
function banner(tone, title, meaning, details) {
  const d = MARKS[/** @type {keyof typeof MARKS} */ (tone)];
  return h(
    `section.verdict.${tone}`,
    { "aria-label": "Verdict" },
    h("svg.mark", { viewBox: "0 0 24 24", "aria-hidden": "true" }, h("path", { d })),
    h("div", {}, h("h1", {}, title), h("p.muted", {}, meaning), details),
  );
}

/** @param {string} error @param {Status | undefined} last */
export function unknownBanner(error, last) {
  const shown = last ? ` The rest of this page is from ${time(last.timeMs)}.` : "";
  const maySleep = last && nodeWith(last, last.asked)?.maySleep;
  const sleep = maySleep ? " The node may be asleep, and this page does not wake it." : "";
  return banner("plain", "unknown", `No status: ${error}.${sleep} The page keeps trying.${shown}`);
}

/** @param {Status} status */
function verdictBanner(status) {
  const { state, problems } = status.verdict;
  const open = [
    problems.length > 0 && count(problems.length, "note"),
    status.findings.length > 0 && `${count(status.findings.length, "finding")} of the doctor`,
  ].filter(Boolean);
  const meaning = {
    healthy: open.length
      ? `Nothing fails now. Read ${open.join(" and ")} below.`
      : "Nothing needs you now.",
    degraded: "Writes work, and something needs you.",
    down: OF_SITE.includes(problems[0]?.kind ?? "")
      ? "The cluster has a primary, and no program takes writes there."
      : status.nodes.some((node) => node.role === "unreachable")
        ? "This node reaches no primary that can write. It may be the one that is cut off: look at another node's dashboard first."
        : "This node reaches no primary that can write.",
  }[state];
  // A long list of problems pushes the tiles off a small screen.
  const primary = nodeWith(status, status.primary);
  const text = primary ? `${meaning} The primary is ${nameOf(primary)}.` : meaning;
  return banner(TONES[state], headline(status), text, problemList(problems, status.timeMs));
}

/** @param {string} title @param {Child} value @param {Child} note @param {Child} [action] */
function tile(title, value, note, action) {
  return h(
    "section.card.tile",
    { "aria-label": title },
    h("div.tile-head", {}, h("h2", {}, title), action),
    h("p.value", {}, value),
    h("p.muted", {}, note),
  );
}

/** @param {State} state @param {Status} status */
function tiles(state, status) {
  const { backup, databaseCounts, failureTolerance: margin } = status;
  const primary = nodeWith(status, status.primary);
  const voters = status.nodes.filter((node) => node.votes);
  const there = voters.filter((node) => node.role !== "unreachable");
  const illCount = there.filter((node) => node.illness).length;
  const ill = illCount > 0 ? `, ${illCount} of them ill` : "";
  // A single node or a fixed primary was chosen so, and needs no warning.
  const noNode = voters.length > 1 ? h("span.warn", {}, "no node") : "no node";
  const size = databaseCounts.bytes ? ` (${bytes(databaseCounts.bytes)})` : "";
  return h(
    "div.tiles",
    {},
    tile(
      "Primary",
      primary ? nameOf(primary) : "none answers",
      `epoch ${status.epoch}, durability ${status.durability ?? "async"}`,
      handoffButton(state, status),
    ),
    tile(
      "May fail",
      margin !== null && margin > 0 ? count(margin, "more node") : margin === 0 ? noNode : "–",
      status.lease === "static"
        ? "the primary is fixed"
        : `${there.length} of ${count(voters.length, "voter")} answer${ill}`,
    ),
    tile(
      "Databases",
      h("a", { href: "#databases" }, number(databaseCounts.all), size),
      primary
        ? databaseCounts.behind
          ? `${number(databaseCounts.behind)} with commits on their way`
          : "no commit is on its way"
        : "on this node",
    ),
    tile(
      "Backup",
      backup ? backupInWords(backup) : primary ? "none" : "–",
      backup
        ? backup.uploadedMs
          ? `last upload ${ago(backup.uploadedMs, status.timeMs)}`
          : "no upload by this primary yet"
        : primary
          ? "backup.url is not set"
          : "only a primary uploads",
      backupButton(state, status),
    ),
  );
}

/** @param {State} state @param {Status} status */
export function overview(state, status) {
  const samples = samplesOf(state.frames);
  return [
    !state.status.error && verdictBanner(status),
    tiles(state, status),
    h("div.halves", {}, regionsCard(status), trafficCard(state.frames, status)),
    h("div.halves", {}, charts(samples), programCharts(samples)),
    deploysCard(status, 3),
    h("div.halves", {}, incidentsCard(state.incidents, 3), findingsCard(status.findings, 3)),
    homeCard(status),
  ];
}
