/** The dialog that shows one connection, and after a confirmation closes it or revokes its user's tokens. */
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
  time,
  usageBar,
  user,
} from "./format.js";

const FIELDS = {
  State: (connection) =>
    connection.hasEnded ? badge("ended") : state(connection),
  Connected: ({ connectedAt }) => socketTime(connectedAt),
  "Last heard": ({ lastHeardAt }) => socketTime(lastHeardAt),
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

function socketTime(text) {
  return text ? time(text) : h("i", {}, "no socket on this gateway");
}

const CLOSE_WARNING =
  "This ends the session permanently. A disconnected client loses its pending messages. The client can open a new session.";
const REVOKE_WARNING =
  "This closes all of the user's sockets in this hub, and refuses the tokens that were issued until now. The user can go on with a new token from your application.";

export function openConnection(connection) {
  const hubPath = `hubs/${encodeURIComponent(connection.hub)}`;
  const path = `${hubPath}/connections/${encodeURIComponent(connection.id)}`;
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
  const revokeButton = h(
    "button",
    {
      class: "danger",
      click: () => ask(REVOKE_WARNING, "Yes, revoke them", revokeTokens),
    },
    "Revoke tokens…",
  );
  const closeButton = h(
    "button",
    {
      class: "danger",
      click: () => ask(CLOSE_WARNING, "Yes, close it", closeConnection),
    },
    "Close connection…",
  );
  const confirmButton = h("button", { class: "danger solid", click: confirm });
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
    // The confirmation appears away from the button that asks for it, so a double click cannot confirm by accident.
    h(
      "div",
      { class: "actions" },
      confirmButton,
      backButton,
      revokeButton,
      closeButton,
    ),
  );
  /** The action that waits for a confirmation. */
  let pendingAction;

  function show(latest) {
    connection = latest;
    for (const { value, element } of fields)
      setChildren(element, value(connection));
    const isAsking = pendingAction !== undefined;
    confirmButton.hidden = !isAsking;
    revokeButton.hidden = isAsking || !connection.userId;
    closeButton.hidden = isAsking || connection.hasEnded;
  }

  function ask(warning, label, action) {
    pendingAction = action;
    setChildren(confirmButton, label);
    tell(warning);
  }

  async function confirm() {
    confirmButton.disabled = true;
    try {
      await pendingAction();
    } catch (error) {
      setChildren(message, error.message);
    }
    confirmButton.disabled = false;
  }

  async function closeConnection() {
    await request(path, { method: "DELETE" });
    showEnded("The connection is closed.");
  }

  async function revokeTokens() {
    const userPath = `${hubPath}/users/${encodeURIComponent(connection.userId)}`;
    await request(`${userPath}/:revokeTokens`, { method: "POST", body: {} });
    pendingAction = undefined;
    tell("The user's tokens are revoked.");
  }

  function showEnded(text) {
    polling.abort();
    pendingAction = undefined;
    tell(text, { hasEnded: true });
  }

  function tell(text, changes) {
    show({ ...connection, ...changes });
    setChildren(message, text);
    backButton.focus();
  }

  function dispose() {
    polling.abort();
    dialog.remove();
  }

  show(connection);
  document.body.append(dialog);
  dialog.showModal();
  poll(path, show, {
    signal: polling.signal,
    intervalMs: 1000,
    onPermanentError: () => showEnded("This session has ended."),
  });
}
