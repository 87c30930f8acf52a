/** The dialog that shows one subscription, lists its messages, replays or purges them, pauses it, and changes its settings. */
import { poll, request } from "./api.js";
import { h, setChildren } from "./dom.js";
import { badge, bytes, count, duration, name, plural, user } from "./format.js";
import { Table } from "./table.js";

const STATES = ["waiting", "leased", "delayed", "dead"];

const FIELDS = {
  Hub: (subscription) => subscription.hub,
  Groups: ({ groups }) => groups.map((group) => h("div", {}, name(group))),
  Order: ({ ordered }) =>
    ordered && "One message of each group at a time, in order.",
  Delay: ({ delaySeconds }) =>
    delaySeconds > 0 &&
    `A message is due ${count(delaySeconds)} s after its publish.`,
  Rate: ({ deliveriesPerSecond }) =>
    deliveriesPerSecond > 0 &&
    `New leases are limited to ${deliveriesPerSecond} a second, for all workers together.`,
  Paused: ({ paused }) =>
    paused && [
      badge("paused", "warn"),
      " Workers get no new leases. Publishing and retention go on.",
    ],
  Backlog: ({ backlogBytes, backlogBytesMax }) =>
    `${bytes(backlogBytes)}. At ${bytes(backlogBytesMax)}, publishes to its groups are refused.`,
  Messages: (subscription) =>
    [...STATES, "completed", "replayed", "skipped"]
      .map((field) => `${count(subscription[field])} ${field}`)
      .join(", "),
  "Oldest waiting": ({ waiting, oldestWaitingSeconds }) =>
    waiting > 0 && duration(oldestWaitingSeconds),
  "Due retries": ({ dueRetries }) => dueRetries > 0 && count(dueRetries),
  "Oldest due": ({ oldestDueSeconds }) =>
    oldestDueSeconds > 0 && duration(oldestDueSeconds),
  Held: ({ held }) =>
    held > 0 &&
    `${plural(held, "waiting message")} behind an earlier one of the same group.`,
  Lost: ({ lost }) =>
    lost > 0 && [
      badge(count(lost), "bad"),
      " The store no longer has them. Restore a backup, or give them up.",
    ],
  Stalled: ({ stalled, blockingGroup }) =>
    stalled && [badge("stalled", "bad"), ...explainStall(blockingGroup)],
};

const MESSAGE_FIELDS = {
  Key: ({ key }) => h("code", {}, key),
  Group: ({ group }) => name(group),
  User: (message) => user(message.fromUserId),
  Data: ({ data }) => name(data),
  Cause: ({ cause }) => cause,
  Reason: ({ reason }) => reason && name(reason),
  Worker: ({ worker }) => worker && name(worker),
  Connection: ({ connectionId }) => connectionId && h("code", {}, connectionId),
  "Ends in": (message) => message.until && duration(secondsLeft(message)),
};

/** The pattern of each setting's text, and the function that parses it. */
const NUMBER = { pattern: "\\d+", required: true, parse: Number };
const SETTINGS = {
  ackWaitSeconds: NUMBER,
  deliveriesMax: NUMBER,
  backoffSeconds: {
    pattern: "\\d+(, *\\d+)*",
    parse: (text) => (text ? text.split(",").map(Number) : []),
  },
  outstandingMax: NUMBER,
  deliveriesPerSecond: {
    pattern: "\\d*\\.?\\d+(e-\\d+|e\\+?\\d\\d?)?",
    parse: parseLimit,
  },
  retentionSeconds: NUMBER,
  backlogMax: { pattern: "\\d+", parse: parseLimit },
  backlogBytesMax: NUMBER,
  delaySeconds: NUMBER,
};

/** An empty field removes the limit. */
function parseLimit(text) {
  return text ? Number(text) : null;
}

export function openSubscription(subscription) {
  const path = `hubs/${encodeURIComponent(subscription.hub)}/subscriptions/${encodeURIComponent(subscription.name)}`;
  const polling = new AbortController();
  let listing;
  let state = STATES.findLast((state) => subscription[state] > 0) ?? "waiting";
  /** The query parameters of each page up to the one that is shown. */
  let pages = [{}];
  let nextPage;

  const fields = h("dl");
  const note = h("p", { role: "status" });
  /** Holds one thing at a time: a message's details, a question, or the settings. */
  const drawer = h("div", { class: "drawer" });
  const table = new Table("Messages", [
    [
      "Data",
      (message) =>
        h(
          "button",
          { class: "link", click: () => showMessage(message.key) },
          message.data ? name(message.data) : h("i", {}, "empty"),
        ),
      "first",
    ],
    // A key starts with the log's epoch, which is the same in all rows.
    [
      "Key",
      ({ key }) => h("code", { title: key }, key.replace(/^\w+/, "…")),
      "wide muted",
    ],
    ["Age", ({ ageSeconds }) => duration(ageSeconds), "wide number"],
    ["Attempts", ({ attempts }) => count(attempts), "number"],
    ["Reason", ({ reason, cause }) => (reason ? name(reason) : cause), "wide"],
    [
      "Worker",
      ({ worker, connectionId }) => (worker ? name(worker) : connectionId),
      "wide muted",
    ],
  ]);
  let messages = [];
  const options = STATES.map((value) =>
    h("option", { value, selected: value === state }, value),
  );
  const select = h(
    "select",
    { "aria-label": "State", change: () => list(select.value, [{}]) },
    options,
  );
  const previous = h(
    "button",
    { click: () => list(state, pages.slice(0, -1)) },
    "Previous",
  );
  const next = h(
    "button",
    { click: () => list(state, [...pages, nextPage]) },
    "Next",
  );
  const replayAll = h("button", { click: askToReplay }, "Replay all…");
  const giveUp = h(
    "button",
    { class: "danger", click: () => askToPurge("lost") },
    "Give up lost messages…",
  );
  const purgeBlocking = h(
    "button",
    {
      class: "danger",
      click: () => askToPurgeGroup(subscription.blockingGroup),
    },
    "Purge the blocking group…",
  );
  const controls = h(
    "div",
    {},
    h(
      "div",
      { class: "filters" },
      select,
      previous,
      next,
      replayAll,
      h(
        "button",
        { class: "danger", click: () => askToPurge(state) },
        "Purge…",
      ),
      purgeBlocking,
      giveUp,
    ),
    table.element,
    drawer,
  );
  const settingsButton = h("button", { click: showSettings }, "Settings…");
  const pauseButton = h("button", { click: togglePause });
  const backButton = h("button", { click: () => dialog.close() }, "Back");
  const dialog = h(
    "dialog",
    { class: "panel large", "aria-labelledby": "dialog-title", close: dispose },
    h(
      "h2",
      { id: "dialog-title", tabindex: -1, autofocus: true },
      name(subscription.name),
    ),
    fields,
    controls,
    note,
    h("div", { class: "actions" }, backButton, pauseButton, settingsButton),
  );

  function show(current) {
    subscription = { hub: subscription.hub, ...current };
    setChildren(fields, describe(FIELDS, subscription));
    purgeBlocking.hidden = subscription.blockingGroup === undefined;
    giveUp.hidden = subscription.lost === 0;
    const verb = subscription.paused ? "Resume" : "Pause";
    setChildren(pauseButton, `${verb} deliveries`);
  }

  /** Polls the last of `newPages` of the messages in `newState`. */
  function list(newState, newPages) {
    state = newState;
    pages = newPages;
    listing?.abort();
    listing = new AbortController();
    drawer.replaceChildren();
    replayAll.hidden = state !== "dead";
    showPage({ value: [] }, "Loading…");
    const query = new URLSearchParams({ state, ...pages.at(-1) });
    const signal = AbortSignal.any([polling.signal, listing.signal]);
    poll(`${path}/messages?${query}`, showPage, {
      signal,
      onPermanentError: (error) => showPage({ value: [] }, error.message),
    });
  }

  function showPage(page, emptyText = `No message is ${state}.`) {
    messages = page.value;
    // The link itself is not followed, because a proxy may serve the page at another address.
    nextPage =
      page.nextLink && Object.fromEntries(new URL(page.nextLink).searchParams);
    table.show(messages, emptyText);
    previous.disabled = pages.length === 1;
    next.disabled = !nextPage;
  }

  function showMessage(key) {
    const message = messages.find((message) => message.key === key);
    const actions = {
      dead: h(
        "button",
        { click: () => replay({ keys: [key] }) },
        "Replay this message",
      ),
      waiting: h(
        "button",
        { class: "danger", click: () => askToPurgeGroup(message.group) },
        "Purge its group…",
      ),
    };
    const details = h("dl", {}, describe(MESSAGE_FIELDS, message));
    openDrawer(details, actions[state] ?? false);
  }

  function askToReplay() {
    const question = h(
      "p",
      {},
      "This puts all dead letters at the end of the queue, with new attempts and new keys.",
    );
    openDrawer(
      question,
      h(
        "button",
        { class: "solid", click: () => replay({}) },
        "Yes, replay them",
      ),
    );
  }

  function replay(body) {
    change(
      `${path}/:replay`,
      "POST",
      body,
      ({ replayed }) => `Replayed ${plural(replayed, "message")}.`,
    );
  }

  function askToPurge(state) {
    confirmPurge(
      { state },
      `This drops all ${state} messages permanently.`,
      ({ purged }) => `Purged ${plural(purged, "message")}.`,
    );
  }

  function askToPurgeGroup(group) {
    confirmPurge(
      { state: "waiting", group },
      ["This drops all waiting messages of ", name(group), " permanently."],
      ({ purged }) =>
        `Purged ${plural(purged, "held message")}. The group's other waiting messages are dropped as the subscription reaches them.`,
    );
  }

  function confirmPurge(query, question, onResponse) {
    const target = `${path}/:purge?${new URLSearchParams(query)}`;
    const click = () => change(target, "POST", {}, onResponse);
    openDrawer(
      h("p", {}, question),
      h("button", { class: "danger solid", click }, "Yes, drop them"),
    );
  }

  function togglePause() {
    change(path, "PATCH", { paused: !subscription.paused }, (current) => {
      show(current);
      return current.paused ? "Deliveries are paused." : "Deliveries go on.";
    });
  }

  function showSettings() {
    const inputs = Object.entries(SETTINGS).map(([id, { pattern, required }]) =>
      h("input", {
        id,
        pattern,
        required,
        value: String(subscription[id] ?? ""),
      }),
    );
    function submit(event) {
      event.preventDefault();
      // Send only what was edited, so that another operator's change of the rest is kept.
      const edited = inputs.filter(
        (input) => input.value !== input.defaultValue,
      );
      const body = Object.fromEntries(
        edited.map(({ id, value }) => [id, SETTINGS[id].parse(value)]),
      );
      change(path, "PATCH", body, (current) => {
        show(current);
        return "The settings are saved.";
      });
    }
    const form = h(
      "form",
      { id: "settings", submit },
      inputs.flatMap((input) => [
        h("label", { for: input.id }, input.id),
        input,
      ]),
    );
    openDrawer(form, h("button", { class: "solid", form: "settings" }, "Save"));
    inputs[0].focus();
  }

  /** The focus goes to "Close", so that a second key press confirms nothing. */
  function openDrawer(content, action) {
    const close = h("button", { click: closeDrawer }, "Close");
    drawer.replaceChildren(
      content,
      h("div", { class: "actions" }, close, action),
    );
    setChildren(note);
    close.focus();
  }

  function closeDrawer() {
    drawer.replaceChildren();
    select.focus();
  }

  /** Sends a change, and shows the text that `onResponse` returns. Until then, no other change can be started. */
  async function change(target, method, body, onResponse) {
    controls.inert = true;
    setChildren(note, "Working…");
    const { response, error } = await request(target, { method, body }).then(
      (response) => ({ response }),
      (error) => ({ error }),
    );
    controls.inert = false;
    select.focus();
    if (error) return setChildren(note, error.message);
    setChildren(note, onResponse(response));
    list(state, [{}]);
  }

  function showDeleted() {
    polling.abort();
    controls.hidden = pauseButton.hidden = settingsButton.hidden = true;
    setChildren(note, "This subscription has been deleted.");
    backButton.focus();
  }

  function dispose() {
    polling.abort();
    dialog.remove();
  }

  show(subscription);
  document.body.append(dialog);
  dialog.showModal();
  list(state, pages);
  poll(path, show, {
    signal: polling.signal,
    intervalMs: 1000,
    onPermanentError: showDeleted,
  });
}

function explainStall(blockingGroup) {
  if (blockingGroup === undefined) {
    return [
      " Too many messages are delayed or dead, so no further one is started.",
    ];
  }
  return [
    " Too many messages are held, so no later one is started. The group with the most is ",
    name(blockingGroup),
    ".",
  ];
}

/** Returns the time until a message's lease or delay ends. It does not depend on the browser's clock. */
function secondsLeft({ time, ageSeconds, until }) {
  const ageAtEnd = Math.ceil((Date.parse(until) - Date.parse(time)) / 1000);
  return Math.max(ageAtEnd - ageSeconds, 0);
}

/** Returns the terms and descriptions of the fields that have a value. */
function describe(fields, item) {
  const entries = Object.entries(fields).map(([title, value]) => [
    title,
    value(item),
  ]);
  return entries
    .filter(([, value]) => value)
    .flatMap(([title, value]) => [h("dt", {}, title), h("dd", {}, value)]);
}
