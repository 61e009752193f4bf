// The deploys of the cluster, and the release of a node, in the words of `litefs status`.

import { badge, card, h, prose, table } from "./dom.js";
import { ago, count, time } from "./format.js";

/** @import { Deploy, NodeRow, Status } from "./types.js" */

const STAGE_TONES = {
  current: "good",
  deploying: "accent",
  failed: "bad",
  forwarding: "plain",
  standing_in: "warn",
  waiting: "plain",
};

/** @param {NodeRow} node */
export function releaseOf({ release }) {
  if (!release) return null;
  const { id, stage, isMigrating, isBooting } = release;
  const words = isMigrating ? "migrating" : stage.replace("_", " ");
  return [
    h("code", {}, id),
    " ",
    isBooting ? badge("warn", "booting") : badge(STAGE_TONES[stage], words),
  ];
}

/** @param {Deploy} deploy */
function outcomeOf({ outcome, endedMs, hasMigrated, isRollback }) {
  if (endedMs === 0)
    return badge("accent", outcome === "unfinished" ? "under way" : "being undone");
  if (outcome === "restored") return badge("plain", "taken back by a restore");
  if (outcome === "unfinished") return badge("bad", outcome);
  if (outcome !== "served") return badge("warn", hasMigrated ? `${outcome} and undone` : outcome);
  if (isRollback) return badge("good", "served, as a rollback");
  return badge("good", hasMigrated ? "served, after a migration" : "served");
}

/** @param {Status} status @param {number} [limit] */
export function deploysCard({ releases, nodes, timeMs }, limit) {
  if (!releases) return null;
  const all = [...releases.records, ...(releases.open ? [releases.open.record] : [])].reverse();
  const current = all.find((deploy) => deploy.outcome === "served");
  const shown = all.filter((deploy, index) => !limit || index < limit || deploy === current);
  const rows = shown.map((deploy) => {
    const nodeCount = nodes.filter((node) => node.release?.id === deploy.release).length;
    return [
      [h("code", {}, deploy.release), deploy === current && [" ", badge("accent", "current")]],
      [outcomeOf(deploy), deploy.why && h("p.muted", {}, prose(deploy.why))],
      h("time", { title: time(deploy.beganMs) }, ago(deploy.beganMs, timeMs)),
      deploy.node,
      nodeCount > 0 ? count(nodeCount, "node") : "–",
    ];
  });
  const total = count(all.length, "deploy");
  return card(
    "Deploys",
    limit ? h("a", { href: "#nodes" }, total) : total,
    table(["Release", "Outcome", "Began", "By", "Now on"], rows),
  );
}
