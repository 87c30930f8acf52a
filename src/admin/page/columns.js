/** Column definitions shared by the overview and the lists. The `Table` constructor describes their format. */
import { openConnection } from "./connection.js";
import { h } from "./dom.js";
import {
  REASONS,
  badge,
  bytes,
  count,
  duration,
  link,
  name,
  state,
  usageBar,
  user,
} from "./format.js";
import { openSubscription } from "./subscription.js";

export const HUB = ["Hub", (row) => row.hub, "wide muted hub"];
/** Shown on narrow screens too, because groups in different hubs can have the same name. */
export const GROUP_HUB = ["Hub", (row) => row.hub, "muted hub"];
export const ID = [
  "Connection",
  (row) => h("code", {}, row.id),
  "wide muted id",
];

export const CONNECTION = [
  "User",
  (row) =>
    h(
      "button",
      {
        class: "link",
        "aria-haspopup": "dialog",
        click: () => openConnection(row),
      },
      user(row.user),
    ),
  "first",
];
export const STATE = ["State", state, "state"];
export const GROUPS = ["Groups", (row) => count(row.groups), "wide number"];
export const PENDING = [
  "Pending",
  (row) => count(row.outboxMessages),
  "wide number",
];
export const SIZE = ["Size", (row) => bytes(row.outboxBytes), "wide number"];
export const OUTBOX = [
  "Outbox",
  (row) => usageBar(row.outboxPercent),
  "number outbox",
];

export const GROUP = [
  "Group",
  (row) =>
    link("connections", { hub: row.hub, group: row.name }, name(row.name)),
  "first",
];
export const MEMBERS = ["Members", (row) => count(row.members), "number"];

export const USER = ["User", (row) => user(row.user), "first"];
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
  USER,
  [
    "Hub",
    (row) => link("refusals", { hub: row.hub }, row.hub),
    "wide muted hub",
  ],
  ["Request", (row) => row.request, "wide request"],
  ["For", (row) => name(row.group ?? row.subscription ?? "")],
  ["Error", (row) => badge(row.error, "warn"), "error"],
  ["Reason", (row) => name(row.reason), "wide muted message"],
  ["Times", (row) => count(row.count), "wide number"],
  ["Last", (row) => `${duration(row.secondsAgo)} ago`, "wide number muted"],
];

export const SUBSCRIPTIONS = [
  [
    "Subscription",
    (row) =>
      h(
        "button",
        {
          class: "link",
          "aria-haspopup": "dialog",
          click: () => openSubscription(row),
        },
        name(row.name),
      ),
    "first",
  ],
  HUB,
  ["Workers", workers, "wide number"],
  ["Waiting", (row) => count(row.waiting), "number"],
  [
    "Oldest",
    (row) => row.waiting > 0 && duration(row.oldestWaitingSeconds),
    "wide number",
  ],
  ["Leased", (row) => count(row.leased), "wide number"],
  ["Delayed", (row) => count(row.delayed), "wide number"],
  ["Dead letters", (row) => problemCount(row.dead, "warn"), "wide number"],
  ["Skipped", (row) => problemCount(row.skipped, "bad"), "wide number"],
  ["Backlog", backlog, "number outbox"],
];

/** Highlights a subscription that has messages and nobody to work on them. */
function workers(row) {
  return row.workers + row.leased === 0 && row.waiting + row.dueRetries > 0
    ? badge("none", "warn")
    : count(row.workers);
}

function backlog(row) {
  if (row.lost > 0) return badge(`${count(row.lost)} lost`, "bad");
  if (row.stalled) return badge("stalled", "bad");
  if (row.paused) return badge("paused", "warn");
  return usageBar((100 * row.backlogBytes) / row.backlogBytesMax);
}

function problemCount(number, tone) {
  return number > 0 ? badge(count(number), tone) : "0";
}
