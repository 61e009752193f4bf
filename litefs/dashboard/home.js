// Where the requests that need the primary come from, and what a better home would save.

import { card, empty, h, table } from "./dom.js";
import { number } from "./format.js";

/** @import { Status } from "./types.js" */

const HEADINGS = ["Region", "Share", "Requests", "Writes"];
const MOVE = "The home follows after a day and 1,000 requests, unless a region is preferred.";

/** @param {Status} status */
export function homeCard({ home }) {
  if (!home) return null;
  const { region, sources, meanMs, betterRegion, savedMs } = home;
  const total = sources.reduce((sum, source) => sum + source.count, 0);
  const rows = sources.map((source) => [
    source.region,
    `${Math.round((100 * source.count) / total)} %`,
    number(source.count),
    number(source.writeCount),
  ]);
  const foot = [
    `The primary's home is ${region}. `,
    meanMs != null && `These requests needed the primary, and took ${meanMs} ms on the network. `,
    betterRegion != null && `A primary in ${betterRegion} would save them ${savedMs} ms. ${MOVE}`,
  ];
  return card("Where writes come from", null, [
    rows.length ? table(HEADINGS, rows) : empty("No request has needed the primary yet."),
    h("p.foot", {}, foot),
  ]);
}
