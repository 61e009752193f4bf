// The backup, and the databases with the copies that have not caught up.

import { backupButton, isOfFiles } from "./actions.js";
import { badge, card, empty, facts, h, prose, searchField, table } from "./dom.js";
import { ago, bytes, count, duration, number, time } from "./format.js";
import { lagInWords } from "./nodes.js";

/** @import { Backup, Copy, Database, State, Status } from "./types.js" */

/** A row names so many copies. */
const MAX_COPY_COUNT = 4;

/** Returns the words of `litefs status`. @param {Backup} backup */
export function backupInWords(backup) {
  if (backup.problem) return "has a problem";
  if (backup.isStarting) return "starting";
  return backup.waitingCount === 0 ? "up to date" : `${duration(backup.behindMs)} behind`;
}

/** @param {Backup} backup */
function backupTone({ problem, isStarting, waitingCount }) {
  if (problem) return "bad";
  return isStarting || waitingCount > 0 ? "plain" : "good";
}

/** @param {State} state @param {Status} status */
function backupCard(state, status) {
  const { backup, timeMs } = status;
  if (!backup) {
    const why = status.primary
      ? "The primary makes no backup: set `backup.url` in litefs.yml."
      : "Without a primary, nothing is uploaded.";
    return card("Backup", null, empty(why));
  }
  /** @param {number | null} ms */
  const when = (ms) =>
    ms ? h("span", { title: time(ms) }, ago(ms, timeMs)) : "not by this primary";
  return card(
    "Backup",
    backupButton(state, status),
    backup.problem && h("p.advice.bad", {}, prose(backup.problem)),
    facts([
      ["State", badge(backupTone(backup), backupInWords(backup))],
      ["Place", h("code", {}, backup.url)],
      ["Databases", `${number(backup.databaseCount)}, ${number(backup.waitingCount)} waiting`],
      ["Last upload", when(backup.uploadedMs)],
      ["Restore last tried", when(backup.verifiedMs)],
      ["Encrypted", backup.isEncrypted ? "yes" : "no"],
    ]),
  );
}

/** @param {Copy} copy */
function standing({ hostname, pos, differs, behind, lagMs }) {
  if (!pos) return badge("warn", `${hostname}: not there`);
  if (differs) return badge("bad", `${hostname}: other contents`);
  if (behind === null) return badge("plain", `${hostname}: at ${pos.slice(0, 16)}`);
  return badge(
    "plain",
    `${hostname}: ${number(behind)} tx${lagMs === null ? "" : `, ${duration(lagMs)}`} behind`,
  );
}

/** A summary lists the primary's copy, and those that differ from it. @param {Status} status @param {Database} db */
function row(status, db) {
  const others = db.copies.filter((copy) => copy.node !== status.primary);
  others.sort((a, b) => (b.behind ?? 0) - (a.behind ?? 0));
  const problems = status.verdict.problems.filter((problem) => problem.databases.includes(db.name));
  const pos = db.copies.find((copy) => copy.node === status.primary)?.pos;
  const hasReplicas = status.nodes.some((node) => lagInWords(node));
  return [
    [
      h("strong", {}, db.name),
      isOfFiles(db) && badge("plain", "replicated files"),
      [...new Set(problems.map((it) => it.kind))].map((kind) => badge("warn", kind)),
    ],
    db.bytes == null ? "unknown" : bytes(db.bytes),
    db.durability ?? "async",
    others.length
      ? [
          others.slice(0, MAX_COPY_COUNT).map(standing),
          others.length > MAX_COPY_COUNT && ` and ${others.length - MAX_COPY_COUNT} more`,
        ]
      : hasReplicas
        ? badge("good", "caught up")
        : "none",
    pos ? h("code.muted", {}, pos) : "–",
  ];
}

/** @param {State} state @param {Status} status */
export function databasesView(state, status) {
  const { databases, databaseCounts: counts } = status;
  const headings = [
    "Database",
    "Size",
    "Durability",
    "Replicas that answer",
    "Position on the primary",
  ];
  const none = counts.all ? "No database has such a name." : "No program has made a database yet.";
  const part = `${number(databases.length)} of ${count(counts.matching, "database")}`;
  return [
    backupCard(state, status),
    card(
      "Databases",
      searchField("Find a database"),
      databases.length
        ? table(
            headings,
            databases.map((db) => row(status, db)),
          )
        : empty(none),
      databases.length < counts.matching &&
        h(
          "p.foot",
          {},
          `These are ${part}, with the largest, those furthest behind and those written last. Search for any other.`,
        ),
    ),
  ];
}
