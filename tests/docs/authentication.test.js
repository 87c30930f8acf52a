/**
 * The page "Authentication and permissions". All tests share one gateway, and each has its own users.
 */
import assert from "node:assert/strict";
import path from "node:path";
import { after, test } from "node:test";
import { pathToFileURL } from "node:url";

import { installClient } from "../../clients/typescript/test/support/install.js";
import { Gateway } from "../tools/js/gateway.js";
import { page } from "../tools/js/pages.js";
import { python, repositoryFile } from "../tools/js/processes.js";
import { Reader } from "../tools/js/reader.js";
import { until, within } from "../tools/js/waiting.js";

const GUIDE = page("docs/basics/authentication.md");
const FORBIDDEN = { name: "RefusedError", code: "Forbidden" };
const DENIED = { name: "AccessDeniedError" };

/** What the page leaves to the application. A login's cookie is the user's id, and then the device. */
const USERS = `export { rolesOf } from "./private.mjs";
  export const users = new Map();
  const ended = new Set();
  export async function currentUser(request) {
    const cookie = request.headers.get("cookie");
    return ended.has(cookie) ? undefined : users.get(cookie.split("@")[0]);
  }
  export const endLogin = async (request) => ended.add(request.headers.get("cookie"));
  export const setActive = async (id, active) => (users.get(id).active = active);`;

const PYTHON_USERS = `from types import SimpleNamespace

def current_user(request):
    name = request.cookies.get("user")
    return name and SimpleNamespace(id=name, active=name != "banned")

def roles_of(user):
    return ["webpubsub.joinLeaveGroup.python"]
`;

const gateway = await Gateway.start(
  { after },
  { toml: GUIDE.block("toml", "dm.**") },
);
process.env.ONCEWIRE_CONNECT = gateway.connectionString;

const folder = await Reader.start({ after });
await installClient(folder.folder);

/** Saves a module beside the samples, and imports it. */
async function load(name, text) {
  await folder.paste(name, text);
  return import(pathToFileURL(path.join(folder.folder, name)));
}

const sample = (name, words) => load(name, GUIDE.block("js", words));
const { chatBetween } = await sample("private.mjs", "chatBetween");
const { users } = await load("users.mjs", USERS);
const tokens = await sample("route.mjs", "currentUser, rolesOf");
const logout = await sample("logout.mjs", "endLogin");
const { ban } = await sample("ban.mjs", "setActive");
const { permissionsChanged } = await sample("change.mjs", "permissionsChanged");
const { Hub, OncewireClient } = await load(
  "libraries.mjs",
  `export { OncewireClient } from "oncewire-client";
  export { Hub } from "oncewire-client/server";`,
);
const hub = new Hub("chat");

function addUser(id, ...contacts) {
  const user = { id, active: true, contacts };
  users.set(id, user);
  return user;
}

const requestOf = (cookie) =>
  new Request("http://app.test/", { method: "POST", headers: { cookie } });

/** Starts a client. Its `errors` has the name of each `error` event. */
async function start(t, getUrl) {
  const client = new OncewireClient({ getUrl });
  const errors = [];
  client.on("error", ({ name }) => errors.push(name));
  client.on("gap", () => {});
  t.after(() => client.close());
  await within("the client's start", client.start());
  return Object.assign(client, { errors });
}

const openTab = (t, cookie) => start(t, () => tokens.POST(requestOf(cookie)));

/** Returns a function that reads the group's next message, beginning with its history. */
function read(client, group) {
  const messages = client.group(group, { rewind: 50 })[Symbol.asyncIterator]();
  return async () => {
    const { value } = await within(`a message of ${group}`, messages.next());
    return `${value.fromUserId ?? "server"}: ${value.data.text}`;
  };
}

/** Like `read`, but first waits until the client is in the group, whose history must be empty. */
async function enter(client, group) {
  const next = read(client, group);
  await until(`the join of ${group}`, async () => {
    const members = await hub.presence(group);
    return members.some((one) => one.connectionId === client.connectionId);
  });
  return next;
}

test("the browser's sample connects through the token endpoint", async (t) => {
  addUser("ann");
  const fetch = t.mock.method(globalThis, "fetch", () =>
    tokens.POST(requestOf("ann")),
  );
  const { client } = await sample("browser.mjs", "export const client");
  t.after(() => client.close());
  assert.equal(client.userId, "ann");
  assert.deepEqual(fetch.mock.calls[0].arguments, [
    "/api/url",
    { method: "POST" },
  ]);
});

test("the sample for CSRF sends the page's token", async (t) => {
  addUser("cat");
  globalThis.document = { querySelector: () => ({ content: "secret" }) };
  t.after(() => delete globalThis.document);
  t.mock.method(globalThis, "fetch", (_, { headers }) =>
    headers["X-CSRFToken"] === "secret"
      ? tokens.POST(requestOf("cat"))
      : new Response(null, { status: 403 }),
  );
  const { getUrl } = await sample("csrf.mjs", "X-CSRFToken");
  assert.equal((await start(t, getUrl)).userId, "cat");
});

test("a 403 of the token endpoint stops the client, and a 401 does not", async (t) => {
  await assert.rejects(openTab(t, "nobody"), DENIED);

  addUser("amy");
  const failures = [new Response(null, { status: 401 })];
  const client = await start(
    t,
    () => failures.pop() ?? tokens.POST(requestOf("amy")),
  );
  assert.deepEqual([client.userId, client.errors], ["amy", ["Error"]]);
});

test("the token endpoint in Python gives a user their roles, and refuses others", async (t) => {
  const reader = await Reader.start(t);
  await reader.paste("app.py", GUIDE.block("python"));
  await reader.paste("users.py", PYTHON_USERS);
  const library = repositoryFile("clients/python");
  const server = reader.runPrinted(
    `"${python()}" -m uvicorn app:app --port ${reader.port} 2>&1`,
    { env: { PYTHONPATH: library } },
  );
  await server.printed(/Uvicorn running/);
  const as = (cookie) => () =>
    fetch(`http://127.0.0.1:${reader.port}/api/url`, {
      method: "POST",
      headers: { cookie },
    });

  const client = await start(t, as("user=guido"));
  assert.equal(client.userId, "guido");
  await client.join("python");
  await assert.rejects(client.publish("python", { text: "x" }), FORBIDDEN);
  await assert.rejects(start(t, as("user=banned")), DENIED);
  await assert.rejects(start(t, as("theme=dark")), DENIED);
});

test("each pattern in the table of wildcards matches what the table says", async (t) => {
  const rows = [
    ...GUIDE.prose.matchAll(/\| `(room\S+)` \| `(\S+)` \| `(\S+)` \|$/gm),
  ];
  assert.equal(rows.length, 3);
  for (const [, pattern, matching, other] of rows) {
    const roles = [`webpubsub.sendToGroups.${pattern}`];
    const client = await start(t, () => hub.clientUrl({ roles }));
    await client.publish(matching, { text: "x" });
    await assert.rejects(client.publish(other, { text: "x" }), FORBIDDEN);
  }
});

test("a private group's messages, history and presence are for its two users, and for broad roles", async (t) => {
  addUser("ada", "bob");
  addUser("bob", "ada");
  addUser("eve", "ada");
  const group = chatBetween("bob", "ada");
  assert.equal(group, "dm.ada.bob");
  const [ada, bob, eve] = await Promise.all(
    ["ada", "bob", "eve"].map((id) => openTab(t, id)),
  );
  await ada.publish(group, { text: "secret" });
  assert.equal(await read(bob, group)(), "ada: secret");
  let online = [];
  await ada.watch(group, ({ members }) => (online = members));
  await until("Bob's presence", () => online[0]?.userId === "bob");

  await assert.rejects(read(eve, group), FORBIDDEN);
  await assert.rejects(eve.publish(group, { text: "x" }), FORBIDDEN);
  await assert.rejects(eve.watch(group, assert.fail), FORBIDDEN);
  assert.equal(eve.status, "connected");
  const url = new URL(await (await tokens.POST(requestOf("eve"))).text());
  const overRest = await fetch(
    `${gateway.endpoint}/api/hubs/chat/groups/${group}/messages?api-version=2024-12-01`,
    {
      headers: {
        authorization: `Bearer ${url.searchParams.get("access_token")}`,
      },
    },
  );
  assert.equal(overRest.status, 401);

  const roles = ["webpubsub.joinLeaveGroups.dm.**"];
  const broad = await start(t, () => hub.clientUrl({ roles }));
  assert.equal(await read(broad, group)(), "ada: secret");
  await broad.watch(group, () => {});
  const { value } = await hub.history(group, { last: 50 });
  assert.equal(value[0].data, "secret");
});

test("no choice of user ids leads to another pair's chat, or to its presence", async (t) => {
  const ids = ["a", "b", "a.b", "b.a", "a_46_b", "b!presence", "*", "A", 7];
  const pairs = ids.flatMap((id, at) => ids.slice(at).map((to) => [id, to]));
  const groups = pairs
    .map((pair) => chatBetween(...pair))
    .flatMap((group) => [group, `${group}!presence`]);
  assert.equal(new Set(groups).size, groups.length);

  addUser("bob!presence", "ada");
  const eve = await openTab(t, "bob!presence");
  await eve.join(chatBetween("bob!presence", "ada"));
  await assert.rejects(eve.watch("dm.ada.bob", assert.fail), FORBIDDEN);
});

test("each sample that revokes tokens outlasts an outage of the gateway", () => {
  for (const words of [
    "permissionsChanged",
    "endLogin",
    "setActive",
    "express()",
  ])
    assert.match(GUIDE.block("js", words), /retrySeconds: Infinity/);
});

test("with changed permissions, a client gains a group, loses it, and keeps its session", async (t) => {
  const cat = addUser("cat", "dan");
  const client = await openTab(t, "cat");
  const { connectionId } = client;
  const kept = await enter(client, "dm.cat.dan");

  // Without a revocation, the refused join makes the client ask for a new token.
  cat.contacts = ["dan", "fay"];
  const gained = read(client, "dm.cat.fay");
  await hub.publish("dm.cat.fay", { text: "near" });
  assert.equal(await gained(), "server: near");

  cat.contacts = ["dan"];
  await permissionsChanged("cat");
  await hub.publish("dm.cat.fay", { text: "secret" });
  await hub.publish("dm.cat.dan", { text: "delivered" });
  await assert.rejects(gained, FORBIDDEN);
  assert.equal(await kept(), "server: delivered");
  assert.equal(client.connectionId, connectionId);
});

test("a logout stops the browser's other tabs, and another device misses nothing", async (t) => {
  addUser("gus", "hal");
  const laptop = await enter(await openTab(t, "gus@laptop"), "dm.gus.hal");
  const phone = await enter(await openTab(t, "gus@phone"), "dm.gus.hal");

  assert.equal((await logout.POST(requestOf("gus@laptop"))).status, 204);
  await hub.publish("dm.gus.hal", { text: "later" });
  await assert.rejects(laptop, DENIED);
  assert.equal(await phone(), "server: later");
});

test("a kicked user comes back, and a banned user stays out until the ban is lifted", async (t) => {
  const ivy = addUser("ivy", "joe");
  const saved = await (await tokens.POST(requestOf("ivy"))).text();
  const client = await openTab(t, "ivy");
  const { connectionId } = client;
  await hub.closeUserConnections("ivy");
  await until(
    "a new session",
    () => client.status === "connected" && client.connectionId !== connectionId,
  );
  const next = await enter(client, "dm.ivy.joe");

  await ban("ivy");
  await hub.publish("dm.ivy.joe", { text: "secret" });
  await assert.rejects(next, DENIED);
  await until("the client's end", () => client.status === "closed");
  assert.deepEqual(client.errors, [DENIED.name]);
  await assert.rejects(openTab(t, "ivy"), DENIED);
  await assert.rejects(
    start(t, () => saved),
    { name: "HandshakeError", status: 401 },
  );

  ivy.active = true;
  assert.equal((await openTab(t, "ivy")).userId, "ivy");
});

test("every code block of the page is tested", () => {
  // tests/browser/test/private_chat.test.js runs the complete example.
  GUIDE.block("js", "express()");
  GUIDE.block("html");
  GUIDE.block("sh", "node private-chat.mjs");
  GUIDE.block("sh", "curl");
  assert.deepEqual(GUIDE.leftOut(), []);
});
