/** The list of a subscription's messages, and the dialog that shows one of them. */
import { apiEvents } from "./api.js";
import { Dialog } from "./dialog.js";
import { button, h } from "./dom.js";
import { Fields } from "./fields.js";
import { count, duration, name } from "./format.js";
import { MessageActions } from "./message_actions.js";
import { Table } from "./table.js";

/**
 * @typedef {{ key: string, group: string, data: string }} Message
 * @typedef {{ blockingGroup?: string, lost: number } & Record<string, any>} Subscription
 * @typedef {Record<string, string>} Page The query parameters of a page.
 */

export const STATES = ["waiting", "leased", "delayed", "dead"];

/** @type {import("./table.js").Column[]} */
const COLUMNS = [
  // A key starts with the log's epoch, which is the same in all rows.
  [
    "Key",
    ({ key }) => h("code", { title: key }, key.replace(/^\w+/, "…")),
    "muted",
  ],
  ["Age", ({ ageSeconds }) => duration(ageSeconds), "number"],
  ["Attempts", ({ attempts }) => count(attempts), "number"],
  ["Reason", ({ reason, cause }) => (reason ? name(reason) : cause)],
  [
    "Worker",
    ({ worker, connectionId }) => (worker ? name(worker) : connectionId),
    "muted",
  ],
];

/** @type {ConstructorParameters<typeof Fields>[0]} */
const FIELDS = {
  Key: ({ key }) => h("code", {}, key),
  Group: ({ group }) => name(group),
  User: ({ fromUserId }) => fromUserId && name(fromUserId),
  Cause: ({ cause }) => cause,
  Reason: ({ reason }) => reason && name(reason),
  Worker: ({ worker }) => worker && name(worker),
  Connection: ({ connectionId }) => connectionId && h("code", {}, connectionId),
  "Ends in": (message) => message.until && duration(secondsLeft(message)),
  // It comes last, because it may fill the screen.
  Data: ({ data }) => dataText(data),
};

/**
 * Returns the list's element, and `update`, which takes the subscription's latest figures. The first figures start the list.
 *
 * @param {Dialog} dialog The subscription's dialog.
 * @param {string} path The subscription's API path.
 */
export function messageList(dialog, path) {
  const actions = new MessageActions(path);
  /** @type {AbortController | undefined} */
  let listing;
  /** @type {Page[]} Each page up to the one that is shown. */
  let pages = [];
  /** @type {Page} */
  let nextPage = {};
  /** @type {Message[]} */
  let messages = [];
  let blockingGroup = "";

  const table = new Table("Messages", [
    ["Data", dataButton, "first"],
    ...COLUMNS,
  ]);
  const select = h(
    "select",
    { "aria-label": "State", change: listState },
    STATES.map((value) => h("option", { value }, value)),
  );
  const previous = button("Previous", () => list(pages.slice(0, -1)));
  const next = button("Next", () => list([...pages, nextPage]));
  const replayAll = button("Replay all…", () => actions.replayAll(dialog));
  const purgeAll = button(
    "Purge…",
    () => actions.purgeAll(dialog, select.value),
    "danger",
  );
  const purgeBlocking = button(
    "Purge the blocking group…",
    () => actions.purgeGroup(dialog, blockingGroup),
    "danger",
  );
  const giveUp = button(
    "Give up lost messages…",
    () => actions.purgeAll(dialog, "lost"),
    "danger",
  );
  const buttons = [previous, next, replayAll, purgeAll, purgeBlocking, giveUp];
  const element = h(
    "div",
    {},
    h("div", { class: "filters" }, select, buttons),
    table.element,
  );

  /** @param {Message} message */
  function dataButton({ key, data }) {
    // The button outlives updates of its row, so it looks the message up when it is pressed.
    function open() {
      const latest = messages.find((message) => message.key === key);
      if (latest) openMessage(dialog, actions, latest, select.value);
    }
    return button(dataText(data), open, "link");
  }

  /** @param {Subscription} subscription */
  function update(subscription) {
    blockingGroup = subscription.blockingGroup ?? "";
    purgeBlocking.hidden = !blockingGroup;
    giveUp.hidden = subscription.lost === 0;
    if (listing) return;
    select.value =
      STATES.findLast((state) => subscription[state] > 0) ?? "waiting";
    listState();
  }

  function listState() {
    replayAll.hidden = select.value !== "dead";
    table.show([], "Loading…");
    list([{}]);
  }

  /** @param {Page[]} newPages */
  function list(newPages) {
    pages = newPages;
    previous.ariaDisabled = String(pages.length === 1);
    next.ariaDisabled = "true";
    listing?.abort();
    listing = new AbortController();
    const query = new URLSearchParams({ state: select.value, ...pages.at(-1) });
    dialog.poll(
      `${path}/messages?${query}`,
      showPage,
      (error) => table.show([], error.message),
      listing.signal,
    );
  }

  /** @param {{ value: Message[], nextLink?: string }} page */
  function showPage({ value, nextLink }) {
    // A later page is empty once its messages have been processed, replayed or purged.
    if (value.length === 0 && pages.length > 1) return list([{}]);
    messages = value;
    table.show(messages, `No message is ${select.value}.`);
    next.ariaDisabled = String(!nextLink);
    // The link itself is not followed, because a proxy may serve the page at another address.
    if (nextLink) nextPage = Object.fromEntries(new URL(nextLink).searchParams);
  }

  // Lost messages stop the list's poll, and an action may have given them up.
  apiEvents.addEventListener("change", () => listing && list(pages), {
    signal: dialog.signal,
  });
  return { element, update };
}

/**
 * @param {Dialog} parent
 * @param {MessageActions} actions
 * @param {Message} message
 * @param {string} state
 */
function openMessage(parent, actions, message, state) {
  const { key, group } = message;
  const dialog = new Dialog(parent);
  const fields = new Fields(FIELDS);
  fields.show(message);
  const buttons = [dialog.backButton()];
  if (state === "dead") {
    const purge = () => actions.purgeOne(dialog, key);
    buttons.push(
      button("Replay this message", () => actions.replayOne(dialog, key)),
      button("Purge this message…", purge, "danger"),
    );
  }
  if (state === "waiting") {
    const purge = () => actions.purgeGroup(dialog, group);
    buttons.push(button("Purge its group…", purge, "danger"));
  }
  dialog.open({ title: "Message", body: [fields.element], actions: buttons });
}

/** @param {string} data */
function dataText(data) {
  if (data.trim()) return name(data);
  return h("i", {}, data ? "blank" : "empty");
}

/**
 * Returns the time until a message's lease or delay ends. It does not depend on the browser's clock.
 *
 * @param {{ time: string, ageSeconds: number, until: string }} message
 */
function secondsLeft({ time, ageSeconds, until }) {
  const ageAtEnd = Math.ceil((Date.parse(until) - Date.parse(time)) / 1000);
  return Math.max(ageAtEnd - ageSeconds, 0);
}
