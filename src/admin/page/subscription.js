/** The dialog that shows one subscription and its outstanding messages. */
import { poll } from "./api.js";
import { h, setChildren } from "./dom.js";
import { badge, bytes, count, duration, name } from "./format.js";
import { Table } from "./table.js";

const ROWS_MAX = 100;

const FIELDS = {
  Hub: (subscription) => subscription.hub,
  Groups: ({ groups }) => groups.map((group) => h("div", {}, name(group))),
  Backlog: ({ backlogBytes, backlogBytesMax, onBacklogFull }) =>
    `${bytes(backlogBytes)}. At ${bytes(backlogBytesMax)}, ${onBacklogFull === "skip" ? "the oldest messages are skipped" : "the hub refuses publishes"}.`,
  Messages: ({ waiting, outstanding, completed, skipped }) =>
    `${count(waiting)} waiting, ${count(outstanding)} outstanding, ${count(completed)} completed, ${count(skipped)} skipped`,
  "Dead letters": ({ deadLettered, deadLetterGroup }) =>
    deadLetterGroup ? [`${count(deadLettered)}, published to `, name(deadLetterGroup)] : "No group is set, so they are skipped.",
};

const MESSAGE_COLUMNS = [
  // The id starts with the log's epoch, which is the same in all rows.
  ["Message", ({ id }) => h("code", { title: id }, id.replace(/^\w+/, "…")), "first"],
  ["State", ({ state }) => badge(state, { leased: "good", backoff: "warn" }[state] ?? "bad")],
  ["Last worker", ({ connectionId, attempts }) => (connectionId ? h("code", { title: connectionId }, connectionId) : attempts > 0 && "HTTP"), "wide muted"],
  ["Attempts", ({ attempts }) => count(attempts), "number"],
  ["Age", ({ ageSeconds }) => duration(ageSeconds), "wide number"],
  ["Ends in", ({ secondsLeft }) => secondsLeft !== null && duration(secondsLeft), "wide number"],
];

export function openSubscription(subscription) {
  const path = `hubs/${encodeURIComponent(subscription.hub)}/subscriptions/${encodeURIComponent(subscription.name)}`;
  const polling = new AbortController();
  const [fields, table, note] = [h("dl"), new Table("Outstanding messages", MESSAGE_COLUMNS), h("p", { role: "status" })];
  const dialog = h(
    "dialog",
    { class: "panel large", "aria-labelledby": "dialog-title", close: dispose },
    h("h2", { id: "dialog-title", tabindex: -1, autofocus: true }, name(subscription.name)),
    fields,
    table.element,
    note,
    h("div", { class: "actions" }, h("button", { click: () => dialog.close() }, "Back")),
  );

  function show({ messages, ...current }) {
    setChildren(fields, Object.entries(FIELDS).flatMap(([title, value]) => [h("dt", {}, title), h("dd", {}, value(current))]));
    if (!messages) return;
    table.show(messages.slice(0, ROWS_MAX), "No message is leased or in backoff.");
    setChildren(note, messages.length > ROWS_MAX && `The oldest ${ROWS_MAX} of ${count(messages.length)} outstanding messages.`);
  }

  function showDeleted() {
    table.show([], "");
    setChildren(note, "This subscription has been deleted.");
  }

  function dispose() {
    polling.abort();
    dialog.remove();
  }

  show(subscription);
  document.body.append(dialog);
  dialog.showModal();
  poll(path, show, { signal: polling.signal, intervalMs: 1000, onPermanentError: showDeleted });
}
