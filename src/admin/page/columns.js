/** Column definitions shared by the overview and the lists. `table.js` describes their format. */
import { h } from "./dom.js";
import {
  REASONS,
  badge,
  bytes,
  count,
  dialogLink,
  duration,
  link,
  name,
  state,
  usageBar,
  user,
} from "./format.js";

export const HUB = ["Hub", (row) => row.hub, "muted hub"];
export const ID = ["Connection", (row) => h("code", {}, row.id), "muted id"];

export const CONNECTION = [
  "User",
  (row) =>
    dialogLink(
      { kind: "connection", hub: row.hub, id: row.id },
      user(row.user),
    ),
  "first",
];
export const STATE = ["State", state, "state"];
export const GROUPS = ["Groups", (row) => count(row.groups), "number"];
export const PENDING = [
  "Pending",
  (row) => count(row.outboxMessages),
  "number",
];
export const SIZE = ["Size", (row) => bytes(row.outboxBytes), "number"];
export const OUTBOX = [
  "Outbox",
  (row) => usageBar(row.outboxPercent),
  "outbox",
];

export const GROUP = [
  "Group",
  (row) =>
    link("connections", { hub: row.hub, group: row.name }, name(row.name)),
  "first",
];
export const MEMBERS = ["Members", (row) => count(row.members), "number"];

export const USER = ["User", (row) => user(row.user), "first wraps"];
export const REASON = [
  "Reason",
  (row) => badge(...(REASONS[row.reason] ?? [row.reason])),
  "reason",
];
export const UNDELIVERED = [
  "Undelivered",
  (row) => count(row.undelivered),
  "number",
];
export const ENDED_AGO = [
  "Ended",
  (row) => `${duration(row.secondsAgo)} ago`,
  "number muted",
];

export const REFUSALS = [
  ["User", refusedUser, "first wraps"],
  ["Hub", (row) => link("refusals", { hub: row.hub }, row.hub), "muted hub"],
  ["Request", (row) => row.request, "request"],
  ["For", refusedTarget, "wraps"],
  ["Error", (row) => badge(row.error, "warn"), "error"],
  ["Reason", (row) => name(row.reason), "muted message wraps"],
  ["Times", (row) => count(row.count), "number"],
  ["Last", (row) => `${duration(row.secondsAgo)} ago`, "number muted"],
];

export const SUBSCRIPTIONS = [
  [
    "Subscription",
    (row) =>
      dialogLink(
        { kind: "subscription", hub: row.hub, id: row.name },
        name(row.name),
      ),
    "first",
  ],
  HUB,
  ["Workers", workers, "number"],
  ["Waiting", (row) => count(row.waiting), "number"],
  [
    "Oldest",
    (row) => row.waiting > 0 && duration(row.oldestWaitingSeconds),
    "number",
  ],
  ["Leased", (row) => count(row.leased), "number"],
  ["Delayed", (row) => count(row.delayed), "number"],
  ["Dead letters", deadLetters, "number"],
  ["Dropped", (row) => count(row.skipped), "number"],
  ["Backlog", backlog, "outbox"],
];

/** A refused connection has a user only if its token's signature was good. */
function refusedUser(row) {
  const isUnknown = !row.user && row.request === "connect";
  return isUnknown ? h("i", {}, "unknown") : user(row.user);
}

function refusedTarget(row) {
  const target = row.group ?? row.subscription;
  return target && name(target);
}

/** Highlights a subscription that has messages and nobody to work on them. */
function workers(row) {
  return row.workers + row.leased === 0 && row.waiting + row.dueRetries > 0
    ? badge("none", "warn")
    : count(row.workers);
}

function backlog(row) {
  if (row.lost > 0) return badge(`${count(row.lost)} lost`, "bad");
  if (row.stalled) return badge("stalled", "bad");
  if (row.paused) return badge(`paused, ${row.fillPercent}%`, "warn");
  return usageBar(row.fillPercent);
}

function deadLetters({ dead }) {
  return dead > 0 ? badge(count(dead), "warn") : "0";
}
