// The list of incidents, and the story of one.

import { dismissButton } from "./actions.js";
import { badge, card, empty, facts, h, prose, table } from "./dom.js";
import { ago, clock, count, duration, number, time } from "./format.js";

/** @import { Fetched, Incident, Incidents, Lost, State } from "./types.js" */

/** @param {Incident} incident */
function badges({ endedMs, lost, pagesStoppedMs, writesStoppedMs }) {
  return [
    endedMs === null ? badge("bad", "ongoing") : badge("plain", "over"),
    pagesStoppedMs != null && badge("warn", `no pages for ${duration(pagesStoppedMs)}`),
    writesStoppedMs !== null && badge("plain", `writes stopped ${duration(writesStoppedMs)}`),
    lost.length > 0 && badge("warn", "transactions lost"),
  ];
}

/** @param {Fetched<Incidents>} fetched */
function caveats({ value, error }) {
  const unreached = value?.unreached.join(", ");
  return [
    error && empty(error),
    unreached &&
      h(
        "p.foot",
        {},
        `The records of these nodes are missing, because they do not answer: ${unreached}.`,
      ),
  ];
}

/** @param {Fetched<Incidents>} fetched @param {number} [limit] */
export function incidentsCard(fetched, limit) {
  if (!fetched.value) return card("Incidents", null, empty(fetched.error ?? "Loading…"));
  const { incidents, timeMs } = fetched.value;
  const items = incidents
    .slice(0, limit)
    .map((incident) =>
      h(
        "li",
        {},
        h(
          "p",
          {},
          h("a", { href: `#incidents/${encodeURIComponent(incident.id)}` }, prose(incident.title)),
        ),
        h(
          "p.item-head",
          {},
          badges(incident),
          h("span.muted", {}, `${time(incident.beganMs)}, ${ago(incident.beganMs, timeMs)}`),
        ),
      ),
    );
  const total = count(incidents.length, "incident");
  return card(
    "Incidents",
    items.length > 0 && (limit ? h("a", { href: "#incidents" }, total) : total),
    items.length ? h("ul.items", {}, items) : empty("No incident is on record."),
    caveats(fetched),
  );
}

/** @param {Lost} lost */
function lostRow({ node, database, entry, count: txCount, isExact, first, last }) {
  const amount = txCount === null ? "unknown" : `${isExact ? "" : "up to "}${number(txCount)}`;
  return [
    database,
    amount,
    h("code", {}, first ? `${first} to ${last}` : `up to ${last}`),
    node,
    h("code", {}, entry),
  ];
}

/** @param {State} state @param {string} id */
export function incidentView(state, id) {
  const fetched = state.incidents;
  const incident = fetched.value?.incidents.find((it) => it.id === id);
  if (!incident) {
    return card(
      "Incident",
      null,
      empty(fetched.error ?? (fetched.value ? "No such incident is on record." : "Loading…")),
    );
  }
  const { beganMs, endedMs, lost, timeline } = incident;
  const steps = timeline.map(({ timeMs, node, text }) =>
    h(
      "li",
      {},
      h("time", { title: time(timeMs) }, clock(timeMs)),
      h("strong", {}, node),
      h("span", {}, prose(text)),
    ),
  );
  const headings = ["Database", "Transactions", "TXIDs", "Kept on", "Entry"];
  return [
    h("div.title", {}, h("h1", {}, prose(incident.title)), h("p.item-head", {}, badges(incident))),
    card(
      "What happened",
      [
        dismissButton(state, incident),
        h(
          "button",
          { type: "button", "data-action": "postmortem", "data-id": id },
          "Copy as Markdown",
        ),
      ],
      facts([
        ["Incident", h("code", {}, id)],
        ["Began", time(beganMs)],
        [
          "Ended",
          endedMs === null
            ? "not yet"
            : time(endedMs) + (endedMs > beganMs ? `, after ${duration(endedMs - beganMs)}` : ""),
        ],
        ["Nodes", incident.nodes.join(", ")],
      ]),
      h("p", {}, prose(incident.impact)),
      incident.advice && h("p.advice", {}, prose(incident.advice)),
    ),
    lost.length > 0 && card("What was lost", null, table(headings, lost.map(lostRow))),
    card("Timeline", "UTC", h("ol.timeline", {}, steps), caveats(fetched)),
  ];
}
