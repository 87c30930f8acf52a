/** The dialog that shows one connection, and closes it after a second question. */
import { ask, poll } from "./api.js";
import { fill, h } from "./dom.js";
import { badge, bytes, count, counted, fullness, link, name, state, user } from "./format.js";

const FACTS = {
  State: (shown) => (shown.hasEnded ? badge("ended") : state(shown)),
  Connection: (shown) => h("code", {}, shown.id),
  Hub: (shown) => shown.hub,
  Subprotocol: (shown) => shown.subprotocol ?? "none (a raw client)",
  Waiting: (shown) => `${counted(shown.outboxMessages, "message")}, ${bytes(shown.outboxBytes)}`,
  Outbox: (shown) => fullness(shown.outboxPercent),
  Groups: ({ hub, groups, groupNames }) => {
    if (!groupNames?.length) return count(groups);
    const links = groupNames.map((group) => link("connections", { hub, group }, name(group)));
    // The link may lead to the page that is open already.
    const click = ({ target }) => target.closest("a")?.closest("dialog").close();
    return h("div", { class: "chips", click }, links, groups > links.length && `and ${count(groups - links.length)} more`);
  },
};

export function openConnection(connection) {
  const path = `hubs/${encodeURIComponent(connection.hub)}/connections/${encodeURIComponent(connection.id)}`;
  const polling = new AbortController();
  const facts = Object.entries(FACTS).map(([title, value]) => ({ title, value, place: h("dd") }));
  const message = h("p", { role: "status" });
  const back = h("button", { autofocus: true, click: () => dialog.close() }, "Back");
  const begin = h("button", { class: "danger", click: question }, "Close connection…");
  const confirm = h("button", { class: "danger solid", hidden: true, click: close }, "Yes, close it");
  const dialog = h(
    "dialog",
    { class: "panel", "aria-labelledby": "dialog-title", close: leave },
    h("h2", { id: "dialog-title" }, user(connection.user)),
    h("dl", {}, facts.flatMap(({ title, place }) => [h("dt", {}, title), place])),
    message,
    // "Back" moves to the place of the first press, so a double click closes nothing.
    h("div", { class: "actions" }, confirm, back, begin),
  );

  function show(changes) {
    connection = { ...connection, ...changes };
    for (const { value, place } of facts) fill(place, value(connection));
  }

  function question() {
    fill(message, "This ends the session for good. A client that is away loses what waits for it. The client can open a new session.");
    [begin.hidden, confirm.hidden] = [true, false];
    back.focus();
  }

  async function close() {
    confirm.disabled = true;
    try {
      await ask(path, { method: "DELETE" });
      ended("The connection is closed.");
    } catch (error) {
      fill(message, error.message);
      confirm.disabled = false;
    }
  }

  function ended(text) {
    polling.abort();
    show({ hasEnded: true });
    fill(message, text);
    begin.hidden = confirm.hidden = true;
    back.focus();
  }

  function leave() {
    polling.abort();
    dialog.remove();
  }

  show();
  document.body.append(dialog);
  dialog.showModal();
  poll(path, show, { signal: polling.signal, pauseMs: 1000, refused: () => ended("This session has ended.") });
}
