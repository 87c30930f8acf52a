/** The dialog that shows one connection, and after a confirmation closes it or revokes its user's tokens. */
import { change } from "./api.js";
import { askToConfirm } from "./confirmation.js";
import { Dialog } from "./dialog.js";
import { button, h } from "./dom.js";
import { Fields } from "./fields.js";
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
import { apiPath } from "./route.js";

const TRANSPORTS = {
  websocket: "WebSocket",
  http: "HTTP long polling",
  sse: "Server-Sent Events",
};

const FIELDS = {
  State: (connection) =>
    connection.hasEnded ? badge("ended") : state(connection),
  Connected: ({ connectedAt }) => socketTime(connectedAt),
  "Last heard": ({ lastHeardAt }) => socketTime(lastHeardAt),
  Connection: (connection) => h("code", {}, connection.id),
  Hub: (connection) => connection.hub,
  Transport: ({ transport }) => TRANSPORTS[transport],
  Subprotocol: (connection) => connection.subprotocol ?? "none (a raw client)",
  Pending: (connection) =>
    `${plural(connection.outboxMessages, "message")}, ${bytes(connection.outboxBytes)}`,
  Outbox: (connection) => usageBar(connection.outboxPercent),
  Groups: ({ hub, groups, groupNames }) => {
    if (!groupNames?.length) return count(groups);
    const links = groupNames.map((group) =>
      link("connections", { hub, group }, name(group)),
    );
    return h(
      "div",
      { class: "chips" },
      links,
      groups > links.length && `and ${count(groups - links.length)} more`,
    );
  },
  Token: ({ isTokenRevoked }) =>
    isTokenRevoked && [
      badge("revoked", "bad"),
      " The client gets nothing until it brings a new token.",
    ],
  "Token expiry": tokenExpiry,
  Roles: ({ roles }) => roleList(roles) || h("i", {}, "none"),
  "Granted since": ({ grantedRoles }) => roleList(grantedRoles),
  "Revoked since": ({ revokedRoles }) => roleList(revokedRoles),
};

function socketTime(text) {
  return text ? time(text) : h("i", {}, "no socket on this gateway");
}

function roleList(roles) {
  const lines = roles.map((role) => h("div", {}, h("code", {}, name(role))));
  return lines.length > 0 && lines;
}

function tokenExpiry({ tokenExpiresAt, endsWithToken }) {
  if (!tokenExpiresAt) return h("i", {}, "not known");
  const effect = endsWithToken
    ? "From then on, the session needs a new token."
    : "The session outlives its token.";
  return [time(tokenExpiresAt), h("div", { class: "muted" }, effect)];
}

export function openConnection(target) {
  const path = apiPath(target);
  const dialog = new Dialog();
  const fields = new Fields(FIELDS);
  const revokeButton = button(
    "Revoke tokens…",
    () => askToRevoke(dialog, connection),
    "danger",
  );
  const closeButton = button(
    "Close connection…",
    () => askToClose(dialog, path),
    "danger",
  );
  let connection;

  function show(latest) {
    connection = latest;
    dialog.setTitle(user(connection.user));
    fields.show(connection);
    revokeButton.hidden = !connection.userId;
    closeButton.hidden = connection.hasEnded;
  }

  function showEnded() {
    if (connection) show({ ...connection, hasEnded: true });
    dialog.tell("This session has ended.");
  }

  revokeButton.hidden = closeButton.hidden = true;
  dialog.open({
    title: "Connection",
    body: [fields.element],
    actions: [dialog.backButton(), revokeButton, closeButton],
  });
  dialog.poll(path, show, showEnded);
  return dialog;
}

function askToClose(dialog, path) {
  askToConfirm(dialog, {
    title: "Close this connection?",
    path,
    describe: ({ outboxMessages }) =>
      `This ends the session permanently, and drops its pending messages: ${count(outboxMessages)} at the moment. The client can open a new session.`,
    answer: "Yes, close it",
    action: async () => {
      await change("DELETE", path);
      return "The connection is closed.";
    },
  });
}

function askToRevoke(dialog, { hub, userId }) {
  const path = `hubs/${encodeURIComponent(hub)}/users/${encodeURIComponent(userId)}`;
  askToConfirm(dialog, {
    title: "Revoke this user's tokens?",
    describe: () =>
      "This closes all of the user's sockets in this hub, and refuses the tokens that were issued until now. The user can go on with a new token from your application.",
    answer: "Yes, revoke them",
    action: async () => {
      await change("POST", `${path}/:revokeTokens`, {});
      return "The user's tokens are revoked.";
    },
  });
}
