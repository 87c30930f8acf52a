/** Column definitions shared by the overview and the lists. The `Table` constructor describes their format. */
import { openConnection } from "./connection.js";
import { h } from "./dom.js";
import { REASONS, badge, bytes, count, duration, link, name, state, usageBar, user } from "./format.js";

export const HUB = ["Hub", (row) => row.hub, "wide muted hub"];
/** Shown on narrow screens too, because groups in different hubs can have the same name. */
export const GROUP_HUB = ["Hub", (row) => row.hub, "muted hub"];
export const ID = ["Connection", (row) => h("code", {}, row.id), "wide muted id"];

export const CONNECTION = [
  "User",
  (row) => h("button", { class: "link", "aria-haspopup": "dialog", click: () => openConnection(row) }, user(row.user)),
  "first",
];
export const STATE = ["State", state, "state"];
export const GROUPS = ["Groups", (row) => count(row.groups), "wide number"];
export const PENDING = ["Pending", (row) => count(row.outboxMessages), "wide number"];
export const SIZE = ["Size", (row) => bytes(row.outboxBytes), "wide number"];
export const OUTBOX = ["Outbox", (row) => usageBar(row.outboxPercent), "number outbox"];

export const GROUP = ["Group", (row) => link("connections", { hub: row.hub, group: row.name }, name(row.name)), "first"];
export const MEMBERS = ["Members", (row) => count(row.members), "number"];

export const USER = ["User", (row) => user(row.user), "first"];
export const REASON = ["Reason", (row) => badge(...(REASONS[row.reason] ?? [row.reason])), "reason"];
export const ENDED_AGO = ["Ended", (row) => `${duration(row.secondsAgo)} ago`, "number muted"];
