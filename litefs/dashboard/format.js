// Turns numbers and times into text. Times are in UTC, as in `litefs status` and in the logs.

/** @param {number} value */
export function number(value) {
  return value.toLocaleString("en", { maximumFractionDigits: value < 10 ? 1 : 0 });
}

/** @param {number} value @param {string} noun */
export function count(value, noun) {
  return `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
}

/** @param {number} value */
export function bytes(value) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const power = Math.min(Math.floor(Math.log2(Math.max(value, 1)) / 10), units.length - 1);
  return `${number(value / 1024 ** power)} ${units[power]}`;
}

/** @param {number} ms */
export function duration(ms) {
  if (ms < 1000) return `${number(ms)} ms`;
  if (ms < 120_000) return `${number(ms / 1000)} s`;
  if (ms < 7_200_000) return `${Math.round(ms / 60_000)} min`;
  return ms < 172_800_000 ? `${number(ms / 3_600_000)} h` : `${number(ms / 86_400_000)} days`;
}

/** @param {number} ms */
export function roundTrip(ms) {
  return ms === 0 ? "<1 ms" : duration(ms);
}

/** Returns the time of day with milliseconds. @param {number} ms */
export function clock(ms) {
  return new Date(ms).toISOString().slice(11, 23);
}

/** @param {number} ms */
export function time(ms) {
  return `${new Date(ms).toISOString().slice(0, 19).replace("T", " ")} UTC`;
}

/** `nowMs` is a node's time: the browser's clock may be wrong. @param {number} ms @param {number} nowMs */
export function ago(ms, nowMs) {
  return nowMs - ms < 1000 ? "just now" : `${duration(Math.round((nowMs - ms) / 1000) * 1000)} ago`;
}

/** @param {number} share */
export function percent(share) {
  return `${number(share * 100)} %`;
}
