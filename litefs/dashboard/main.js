// Keeps the state, asks the node for news, and draws the view that the address names.

import { backUp, copyPostmortem, dismiss } from "./actions.js";
import { explain, get, poll } from "./api.js";
import { frameOf, GAP_MS, LONGEST_SPAN_MS, pastFrames } from "./charts.js";
import { databasesView } from "./databases.js";
import { dialog, drawOutcome } from "./dialog.js";
import { badge, byId, empty, h, patch } from "./dom.js";
import { findingsCard } from "./findings.js";
import { clock } from "./format.js";
import { handOver } from "./handoff.js";
import { incidentsCard, incidentView } from "./incidents.js";
import { appended, nodeView } from "./logs.js";
import { nameOf, nodesView, nodeWith } from "./nodes.js";
import { headline, overview, TONES, unknownBanner } from "./overview.js";
import { pagesView } from "./pages.js";
import { restoreTheme, switchTheme } from "./theme.js";

/** @import { Child, State, Status } from "./types.js" */

/** @type {State} */
const state = {
  status: {},
  incidents: {},
  logs: {},
  frames: [],
  role: null,
  search: "",
  logSource: "all",
};

/** @type {Record<string, (status: Status, id: string) => Child>} */
const VIEWS = {
  overview: (status) => overview(state, status),
  nodes: (status, id) => (id ? nodeView(state, status, id) : nodesView(status)),
  databases: (status) => databasesView(state, status),
  incidents: (_, id) => (id ? incidentView(state, id) : incidentsCard(state.incidents)),
  doctor: (status) => findingsCard(status.findings),
  pages: (status) => pagesView(status),
};

/** Reads an address such as `#nodes/ID`. Ids need no escapes. */
function place() {
  const [view = "", id = ""] = location.hash.slice(1).split("/");
  return { view: Object.hasOwn(VIEWS, view) ? view : "overview", id };
}

/** @param {string} verdict @param {string} tone */
function header(verdict, tone) {
  const status = state.status.value;
  const asked = status && nodeWith(status, status.asked);
  const tabs = Object.keys(VIEWS).map((view, index) =>
    h(
      "a",
      {
        href: `#${view}`,
        title: `Key ${index + 1}`,
        "aria-current": view === place().view && "page",
      },
      view,
    ),
  );
  return [
    h("a.brand", { href: "#overview" }, h("img", { src: "dashboard/icon.svg", alt: "" }), "litefs"),
    h("nav", { "aria-label": "Views" }, tabs),
    h(
      "span.muted.asked",
      { title: status?.clusterID },
      asked && `seen from ${nameOf(asked)} at ${clock(status.timeMs).slice(0, 8)} UTC`,
    ),
    h("a", { href: "#overview", "aria-live": "polite" }, badge(tone, verdict)),
    h(
      "button.theme",
      { type: "button", "data-action": "theme", "aria-label": "Switch between light and dark" },
      h(
        "svg",
        { viewBox: "0 0 24 24", "aria-hidden": "true" },
        h("path", { d: "M12 3a9 9 0 100 18 9 9 0 000-18zv18M12 8h7M12 12h9M12 16h7" }),
      ),
    ),
  ];
}

function draw() {
  const [{ value: status, error }, { view, id }] = [state.status, place()];
  const isKnown = status && !error;
  const verdict = isKnown ? headline(status) : "unknown";
  document.title = `${verdict} · litefs`;
  patch(byId("top"), header(verdict, isKnown ? TONES[status.verdict.state] : "plain"));
  const log = document.getElementById("log");
  const isFollowing = !log || log.scrollHeight - log.scrollTop - log.clientHeight < 8;
  patch(byId("view"), [
    h("div", { hidden: !error }, error && unknownBanner(error, status)),
    h(
      error ? "div.stack.stale" : "div.stack",
      {},
      status ? VIEWS[view]?.(status, id) : !error && empty("Asking the nodes…"),
    ),
  ]);
  if (isFollowing) document.getElementById("log")?.scrollTo(0, 1e9);
  drawOutcome();
}

/** Puts the nodes' own readings before a status. @param {number} untilMs */
async function askHistory(untilMs) {
  try {
    const past = pastFrames(await (await get("v1/status", { detail: "history" })).json());
    const shiftMs = untilMs - 1 - (past.at(-1)?.timeMs ?? 0);
    for (const frame of past) frame.timeMs += shiftMs;
    state.frames = [...past, ...state.frames.filter((frame) => frame.timeMs >= untilMs)];
    draw();
  } catch {
    // The charts begin with that status.
  }
}

const askStatus = poll(2000, async () => {
  try {
    state.role ??= (await (await get("v1/role")).json()).role;
    const db = place().view === "databases" ? state.search.trim() : "";
    const askedAt = performance.now();
    /** @type {Status} */
    const status = await (await get("v1/status", { detail: "summary", db })).json();
    const recent = state.frames.filter((frame) => status.timeMs - frame.timeMs < LONGEST_SPAN_MS);
    const pauseMs = Math.abs(status.timeMs - (recent.at(-1)?.timeMs ?? 0));
    // A search or a change of the view asks early, and a rate over a moment would jump.
    if (pauseMs >= 1000) state.frames = [...recent, frameOf(status)];
    if (pauseMs >= GAP_MS) askHistory(status.timeMs);
    state.status = { value: status, askedAt };
  } catch (error) {
    state.status.error = explain(error);
  }
  draw();
});

const askIncidents = poll(5000, async () => {
  if (!["overview", "incidents"].includes(place().view)) return;
  try {
    state.incidents = { value: await (await get("v1/incidents")).json() };
  } catch (error) {
    state.incidents.error = `No news of incidents: ${explain(error)}.`;
  }
  draw();
});

const askLogs = poll(2000, async () => {
  // A change of the view replaces `state.logs`, so a late response cannot reach another node's view.
  const [{ view, id }, logs] = [place(), state.logs];
  const isAsleep = state.status.value && nodeWith(state.status.value, id)?.asleep;
  if (view !== "nodes" || !id || state.role === "local" || isAsleep) return;
  try {
    const after = `${logs.value?.lines.at(-1)?.no ?? 0}`;
    logs.value = appended(logs.value, await (await get("v1/logs", { node: id, after })).json());
    delete logs.error;
  } catch (error) {
    logs.error = explain(error);
  }
  draw();
});

function navigate() {
  Object.assign(state, { search: "", logs: {} });
  byId("view").replaceChildren();
  draw();
  for (const ask of [askStatus, askIncidents, askLogs]) ask();
}

addEventListener("hashchange", () => {
  navigate();
  scrollTo(0, 0);
  byId("view").focus({ preventScroll: true });
});

addEventListener("click", ({ target }) => {
  const button = target instanceof Element ? target.closest("button") : null;
  const [{ action, id = "" } = {}, status] = [button?.dataset, state.status.value];
  if (action === "theme") switchTheme();
  if (action === "postmortem") copyPostmortem(id);
  if (action === "dismiss") dismiss(state, id);
  if (action === "handoff" && status) handOver(state, status);
  if (action === "backup" && status) backUp(state, status);
  if (action === "source") {
    state.logSource = id;
    draw();
  }
});

addEventListener("input", ({ target }) => {
  if (!(target instanceof HTMLInputElement)) return;
  state.search = target.value;
  if (place().view === "databases") askStatus();
  else draw();
});

addEventListener("keydown", (event) => {
  const isTyping = event.target instanceof Element && event.target.closest("input, dialog");
  if (isTyping || event.ctrlKey || event.altKey || event.metaKey) return;
  const [view, search] = [
    Object.keys(VIEWS)[Number(event.key) - 1],
    document.getElementById("search"),
  ];
  if (view) location.hash = view;
  if (event.key === "/" && search) {
    event.preventDefault();
    search.focus();
  }
});

for (const ask of [askStatus, askIncidents]) dialog.addEventListener("done", ask);
restoreTheme();
navigate();
