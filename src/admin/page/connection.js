/** The dialog that shows one connection, and closes it after a confirmation. */
import { poll, request } from "./api.js";
import { h, setChildren } from "./dom.js";
import {
  badge,
  bytes,
  count,
  link,
  name,
  plural,
  state,
  usageBar,
  user,
} from "./format.js";

const FIELDS = {
  State: (connection) =>
    connection.hasEnded ? badge("ended") : state(connection),
  Connection: (connection) => h("code", {}, connection.id),
  Hub: (connection) => connection.hub,
  Subprotocol: (connection) => connection.subprotocol ?? "none (a raw client)",
  Pending: (connection) =>
    `${plural(connection.outboxMessages, "message")}, ${bytes(connection.outboxBytes)}`,
  Outbox: (connection) => usageBar(connection.outboxPercent),
  Groups: ({ hub, groups, groupNames }) => {
    if (!groupNames?.length) return count(groups);
    const links = groupNames.map((group) =>
      link("connections", { hub, group }, name(group)),
    );
    // Close the dialog explicitly: a link to the current view causes no navigation.
    const click = ({ target }) =>
      target.closest("a")?.closest("dialog").close();
    return h(
      "div",
      { class: "chips", click },
      links,
      groups > links.length && `and ${count(groups - links.length)} more`,
    );
  },
};

export function openConnection(connection) {
  const path = `hubs/${encodeURIComponent(connection.hub)}/connections/${encodeURIComponent(connection.id)}`;
  const polling = new AbortController();
  const fields = Object.entries(FIELDS).map(([title, value]) => ({
    title,
    value,
    element: h("dd"),
  }));
  const message = h("p", { role: "status" });
  const backButton = h(
    "button",
    { autofocus: true, click: () => dialog.close() },
    "Back",
  );
  const closeButton = h(
    "button",
    { class: "danger", click: askForConfirmation },
    "Close connection…",
  );
  const confirmButton = h(
    "button",
    { class: "danger solid", hidden: true, click: closeConnection },
    "Yes, close it",
  );
  const dialog = h(
    "dialog",
    { class: "panel", "aria-labelledby": "dialog-title", close: dispose },
    h("h2", { id: "dialog-title" }, user(connection.user)),
    h(
      "dl",
      {},
      fields.flatMap(({ title, element }) => [h("dt", {}, title), element]),
    ),
    message,
    // After a click on the close button, "Back" takes its place, so a double click cannot confirm by accident.
    h("div", { class: "actions" }, confirmButton, backButton, closeButton),
  );

  function show(changes) {
    connection = { ...connection, ...changes };
    for (const { value, element } of fields)
      setChildren(element, value(connection));
  }

  function askForConfirmation() {
    setChildren(
      message,
      "This ends the session permanently. A disconnected client loses its pending messages. The client can open a new session.",
    );
    [closeButton.hidden, confirmButton.hidden] = [true, false];
    backButton.focus();
  }

  async function closeConnection() {
    confirmButton.disabled = true;
    try {
      await request(path, { method: "DELETE" });
      showEnded("The connection is closed.");
    } catch (error) {
      setChildren(message, error.message);
      confirmButton.disabled = false;
    }
  }

  function showEnded(text) {
    polling.abort();
    show({ hasEnded: true });
    setChildren(message, text);
    closeButton.hidden = confirmButton.hidden = true;
    backButton.focus();
  }

  function dispose() {
    polling.abort();
    dialog.remove();
  }

  show();
  document.body.append(dialog);
  dialog.showModal();
  poll(path, show, {
    signal: polling.signal,
    intervalMs: 1000,
    onPermanentError: () => showEnded("This session has ended."),
  });
}
