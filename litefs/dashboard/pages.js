// The busiest pages, with where each runs and why: the table of `litefs pages`.

import { badge, card, empty, h, prose, table } from "./dom.js";
import { number } from "./format.js";

/** @import { Status } from "./types.js" */

const HEADINGS = ["Page", "Requests", "Forwarded", "Runs", "Why"];
const FOOT =
  "A node counts its last 30 to 60 minutes, and loses its counts when it stops. " +
  "A local page runs on the visitor's node. " +
  "`proxy.local` and `proxy.always-forward` overrule what the proxy learns.";

/** @param {Status} status */
export function pagesView({ pages = [], pageGaps = [] }) {
  const rows = pages.map(({ page, count, forwardedCount, runs, why }) => [
    h("code", {}, page),
    number(count),
    number(forwardedCount),
    badge(runs === "local" ? "good" : "plain", runs),
    why,
  ]);
  return card(
    "Busiest pages",
    null,
    pageGaps.map((gap) => h("p.advice", {}, gap)),
    rows.length
      ? table(HEADINGS, rows)
      : empty("No node that responds has counted a request lately."),
    h("p.foot", {}, prose(FOOT)),
  );
}
