/** The columns that the overview and the lists share. See table.js. */
import { openConnection } from "./connection.js";
import { h } from "./dom.js";
import { REASONS, badge, bytes, count, duration, fullness, link, name, state, user } from "./format.js";

export const HUB = ["Hub", (row) => row.hub, "wide muted hub"];
/** Also on a phone: several hubs may have a group of one name. */
export const GROUP_HUB = ["Hub", (row) => row.hub, "muted hub"];
export const ID = ["Connection", (row) => h("code", {}, row.id), "wide muted id"];

export const CONNECTION = [
  "User",
  (row) => h("button", { class: "link", "aria-haspopup": "dialog", click: () => openConnection(row) }, user(row.user)),
  "first",
];
export const STATE = ["State", state, "state"];
export const GROUPS = ["Groups", (row) => count(row.groups), "wide number"];
export const WAITING = ["Waiting", (row) => count(row.outboxMessages), "wide number"];
export const SIZE = ["Size", (row) => bytes(row.outboxBytes), "wide number"];
export const OUTBOX = ["Outbox", (row) => fullness(row.outboxPercent), "number outbox"];

export const GROUP = ["Group", (row) => link("connections", { hub: row.hub, group: row.name }, name(row.name)), "first"];
export const MEMBERS = ["Members", (row) => count(row.members), "number"];

export const USER = ["User", (row) => user(row.user), "first"];
export const REASON = ["Reason", (row) => badge(...(REASONS[row.reason] ?? [row.reason])), "reason"];
export const WHEN = ["Ended", (row) => `${duration(row.secondsAgo)} ago`, "number muted"];
