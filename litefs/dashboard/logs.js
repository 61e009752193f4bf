// One node: its checks, its log and its program's output.

import { badge, card, empty, facts, h, searchField } from "./dom.js";
import { findingsCard, problemList } from "./findings.js";
import { bytes, clock, time } from "./format.js";
import {
  isUnasked,
  lagInWords,
  nameOf,
  nodeWith,
  problemsOf,
  roleBadge,
  withNames,
} from "./nodes.js";
import { releaseOf } from "./releases.js";
import { programsCard } from "./traffic.js";

/** @import { Line, Logs, NodeRow, State, Status } from "./types.js" */

/** The page keeps so many lines of the node, and so many of its programs. */
const MAX_LINE_COUNT = 1000;
/** The colours and cursor movements of terminals (ECMA-48, section 5.4). */
// biome-ignore lint/suspicious/noControlCharactersInRegex: such a sequence begins with ESC.
const CONTROL_SEQUENCE = /\x1b\[[0-?]*[ -/]*[@-~]/g;

const UNASKED =
  "This node follows the primary, but was not reached. Its own dashboard shows the rest.";

/** @type {Record<string, (line: Line) => boolean>} */
const SOURCES = {
  all: () => true,
  litefs: (line) => line.source !== "program",
  program: (line) => line.source === "program",
  warnings: (line) => line.source === "warning" || line.source === "error",
};

/** Adds newer lines. @param {Logs | undefined} before @param {Logs} more @returns {Logs} */
export function appended(before, more) {
  const all = [...(before?.lines ?? []), ...more.lines];
  /** @param {boolean} isProgram */
  const newest = (isProgram) =>
    all.filter((line) => (line.source === "program") === isProgram).slice(-MAX_LINE_COUNT);
  return { ...more, lines: [...newest(true), ...newest(false)].sort((a, b) => a.no - b.no) };
}

/** @param {NodeRow} node */
function condition(node) {
  if (node.illness) return badge("bad", "ill");
  if (node.asleep) return badge("plain", "asleep");
  if (node.role === "unreachable" || node.role === "stranger") return badge("bad", node.role);
  return isUnasked(node) ? badge("plain", "unknown") : badge("good", "well");
}

/** @param {State} state @param {Status} status @param {NodeRow} node */
function checks({ logs }, status, node) {
  const health = !logs.error && !node.asleep && logs.value?.health;
  return card(
    "Health",
    null,
    facts([
      ["Node", condition(node)],
      ["Proxy's health check", health && badge(health === "OK" ? "good" : "bad", health)],
      ["Lag", lagInWords(node)],
      ["Free disk", node.freeBytes !== undefined && bytes(node.freeBytes)],
      [
        "Replicated files",
        node.files?.isOn && `${node.files.count.toLocaleString()}, ${bytes(node.files.bytes)}`,
      ],
      ["Region", node.region],
      ["Release", releaseOf(node)],
      ["Version", node.version],
      ["Address", node.url && h("code", {}, node.url)],
      ["Id", h("code", {}, node.id)],
    ]),
    node.error && h("p.advice.bad", {}, node.error),
    isUnasked(node) && h("p.advice", {}, UNASKED),
    problemList(problemsOf(status, node), status.timeMs),
  );
}

/** @param {State} state @param {Status} status @param {NodeRow} node */
function logCard({ logs: { value, error }, role, search, logSource }, status, node) {
  if (node.asleep)
    return card("Log", null, empty("This node is asleep. It begins a new log when it wakes."));
  if (role === "local") {
    return card(
      "Log",
      null,
      empty(
        "Logs need the role `read`. Run `litefs dashboard` as the node's user, or with a token.",
      ),
    );
  }
  const wanted = search.toLowerCase();
  const lines = (value?.lines ?? []).filter(
    (line) => SOURCES[logSource]?.(line) && line.text.toLowerCase().includes(wanted),
  );
  const rows = lines.map(({ timeMs, source, text }) =>
    h(
      `div.${source}`,
      {},
      h("time", {}, `${time(timeMs).slice(5, 10)} ${clock(timeMs)}`),
      h("span.source", {}, source),
      h("span", {}, text.replace(CONTROL_SEQUENCE, "")),
    ),
  );
  const choices = Object.keys(SOURCES).map((id) =>
    h(
      "button",
      {
        type: "button",
        "data-action": "source",
        "data-id": id,
        "aria-pressed": `${id === logSource}`,
      },
      id,
    ),
  );
  const missing = value?.hasPrograms
    ? value.isTerminal && "The program writes to a terminal, and that output is not kept."
    : value && "litefs starts no program on this node.";
  return card(
    "Log",
    [
      h("div.choices", { role: "group", "aria-label": "Source" }, choices),
      searchField("Find in the log"),
    ],
    h(
      "div.log",
      { id: "log", tabindex: 0, role: "log", "aria-live": "off" },
      rows.length ? rows : empty(value || error ? "No lines." : "Loading…"),
    ),
    error && h("p.advice.bad", {}, `No new lines: ${withNames(status, error)}.`),
    h("p.foot", {}, "The newest lines since the node's start, in UTC. ", missing),
  );
}

/** @param {State} state @param {Status} status @param {string} id */
export function nodeView(state, status, id) {
  const node = nodeWith(status, id);
  if (!node) return card("Node", null, empty("The cluster has no node with this id."));
  const findings = status.findings.filter((finding) => finding.nodes.includes(node.hostname));
  return [
    h("div.title", {}, h("h1", {}, nameOf(node)), roleBadge(node)),
    checks(state, status, node),
    programsCard(node),
    logCard(state, status, node),
    findings.length > 0 && findingsCard(findings),
  ];
}
