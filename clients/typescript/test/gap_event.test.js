/** The event `gap`: its causes, its place among the messages, and the warning without it. */
import assert from "node:assert/strict";
import { after, test } from "node:test";

import { memoryStore, OncewireClient } from "oncewire-client";
import { Hub } from "oncewire-client/server";

import { Gateway } from "../../../tests/tools/js/gateway.js";
import { Relay } from "./support/relay.js";
import { collect, CONFIG, numbers, until, within } from "./support/scene.js";
import { watchTimeline } from "./support/timeline.js";

const JOIN = "webpubsub.joinLeaveGroup";

const toml = `${CONFIG}
[[hubs."chat".history]]
groups = "large.**"
messages_max = 1000
`;
const gateway = await Gateway.start({ after }, { toml });
const hub = new Hub("chat", gateway.connectionString, { retrySeconds: 240 });

const send = (group, json) => hub.publish(group, { json });
const read = (handle) => collect({ messages: () => handle });

let users = 0;

/** A client behind a relay, without a listener for `gap`. A test can change `claims`. */
async function signIn(t, claims, options) {
  const relay = await Relay.start(t, [gateway]);
  const { endpoint } = relay;
  const user = `user-${++users}`;
  const getUrl = () => hub.clientUrl({ user, endpoint, ...claims });
  const client = new OncewireClient({ getUrl, ...options });
  t.after(() => client.close());
  const warn = t.mock.method(console, "warn", () => {});
  await within("the start", client.start());

  /** Groups' gaps and messages, in the order in which the application learns of them. */
  const log = [];
  return {
    client,
    getUrl,
    relay,
    log,
    listen(listener = client) {
      listener.on("gap", ({ group, error }) => {
        if (group) log.push(`${error?.code ?? "gap"} ${group}`);
      });
    },
    async read(messages) {
      for await (const { data } of messages) log.push(data.json);
    },
    logged: (entry) => until(`${entry} in the log`, () => log.includes(entry)),
    /** The warnings that name the listener for an event. */
    warnings: (name) =>
      warn.mock.calls
        .map((call) => call.arguments[0])
        .filter((text) => text.includes(`client.on("${name}"`)),
    async loseSession(meanwhile) {
      const connected = new Promise((resolve) =>
        client.on("connected", resolve),
      );
      relay.refusal = "reset";
      relay.cut();
      await hub.request("DELETE", `connections/${client.connectionId}`);
      await meanwhile?.();
      relay.refusal = undefined;
      await within("the new session", connected);
    },
    async renew(changes) {
      const renewed = new Promise((resolve) => client.on("renewed", resolve));
      Object.assign(claims, changes);
      await hub.revokeTokens(user);
      await within("the renewal", renewed);
    },
  };
}

test("a gap that nobody listens for is logged, once for each burst", async (t) => {
  const scene = await signIn(t, { roles: [JOIN] });
  const groups = numbers(5).map((number) => `unheard-${number}`);
  const handles = groups.map((group) => scene.client.group(group));
  await Promise.all(handles.map(({ ready }) => ready));
  const count = () => scene.warnings("gap").length;
  async function loseSession(round) {
    await scene.loseSession();
    await until("the gaps", () => handles.every(({ gaps }) => gaps === round));
  }

  for (const round of [1, 2]) {
    await loseSession(round);
    assert.equal(count(), round);
  }
  assert.match(scene.warnings("gap")[0], /"unheard-1"/);
  scene.listen();
  await loseSession(3);
  assert.equal(count(), 2);
});

test("a lost session is not logged until messages() is called, because handles and hooks miss nothing by it", async (t) => {
  const scene = await signIn(t, { roles: [JOIN] });
  await scene.client.group("kept.handle").ready;
  const snapshot = await watchTimeline(t, scene.client, "kept.hook", 0);
  await until("the list", () => !snapshot().isLoading);
  await scene.loseSession();
  assert.deepEqual(scene.warnings("gap"), []);

  void scene.read(scene.client.messages());
  await scene.renew({});
  assert.match(scene.warnings("gap").join(), /direct messages/);
  void scene.read(scene.client.messages());
  await scene.renew({});
  assert.equal(scene.warnings("gap").length, 1);
});

test("a hook counts as a listener only for its own group", async (t) => {
  const scene = await signIn(t, { roles: [JOIN] });
  const snapshot = await watchTimeline(t, scene.client, "hooked", 0);
  await until("the list", () => !snapshot().isLoading);
  await scene.loseSession();
  await until("the gap", () => snapshot().gaps === 1);
  assert.deepEqual(scene.warnings("gap"), []);

  const handle = scene.client.group("unhooked");
  await handle.ready;
  await scene.loseSession();
  await until("the gap", () => handle.gaps === 1);
  assert.match(scene.warnings("gap").join(), /"unhooked"/);
});

test("a hook stops loading after a complete continuation that has fewer messages than its rewind", async (t) => {
  const group = "kept.loading";
  const scene = await signIn(t, { roles: [JOIN] });
  scene.listen();
  await send(group, 1);
  await hub.publish(group, { json: 2 }, { ttlSeconds: 3 });
  let count = 0;
  scene.relay.down = (frame) =>
    (frame.type !== "message" || ++count === 1) && frame;
  const snapshot = await watchTimeline(t, scene.client, group, 5);
  await until("the rewind", () => count > 0);
  await until("the expiry", async () => {
    const { value } = await hub.request("GET", `groups/${group}/messages`);
    return value.length === 1;
  });
  await scene.loseSession();
  await until("the list", () => !snapshot().isLoading);
  assert.deepEqual([snapshot().messages.length, scene.log], [1, []]);
});

for (const way of ["messages", "handle"]) {
  test(`a gap in a token's group without history precedes the next message of its ${way}, also before the rejoin's ack`, async (t) => {
    const group = `ordered-${way}`;
    const scene = await signIn(t, { groups: [group] });
    scene.listen();
    const handle = way === "handle" ? scene.client.group(group) : undefined;
    await handle?.ready;
    void scene.read(handle ?? scene.client.messages());
    // The first rejoin shows that the group has no history.
    await scene.loseSession();
    await scene.logged(`gap ${group}`);
    await send(group, 1);
    await scene.logged(1);

    scene.relay.up = (frame) => frame.type !== "joinGroup" && frame;
    await scene.loseSession();
    await send(group, 2);
    await scene.logged(2);
    scene.relay.mend();
    scene.relay.cut();
    await until("the rejoin", () => scene.client.outstanding === 0);
    assert.deepEqual(scene.log, [`gap ${group}`, 1, `gap ${group}`, 2]);
  });
}

test("a group that a renewal or a new session takes away has a gap with an error, and one without when it is back", async (t) => {
  const group = "returning";
  const claims = { groups: [group] };
  const scene = await signIn(t, claims);
  scene.listen();
  void scene.read(scene.client.messages());
  const reconnect = (changes) =>
    scene.loseSession(() => Object.assign(claims, changes));
  for (const change of [scene.renew, reconnect]) {
    await change({ groups: [] });
    await scene.logged(`Forbidden ${group}`);
    await change({ groups: [group] });
    await send(group, 1);
    await scene.logged(1);
    assert.deepEqual(scene.log.splice(0), [
      `Forbidden ${group}`,
      `gap ${group}`,
      1,
    ]);
  }
});

test("two handles whose rejoins are refused make one gap", async (t) => {
  const claims = { roles: [JOIN] };
  const scene = await signIn(t, claims);
  scene.listen();
  const handles = numbers(2).map(() => scene.client.group("refused"));
  await Promise.all(handles.map(({ ready }) => ready));
  await scene.loseSession(() => (claims.roles = []));
  await until("the refusals", () => handles.every(({ gaps }) => gaps === 1));
  assert.deepEqual(scene.log, ["Forbidden refused"]);
});

test("a rewind that history can't fill is a gap", async (t) => {
  const group = "kept.short";
  const scene = await signIn(t, { roles: [JOIN] });
  scene.listen();
  for (const json of numbers(21)) await send(group, json);
  const handle = scene.client.group(group, { rewind: "2h" });
  void scene.read(handle);
  await scene.logged(21);
  assert.deepEqual(scene.log, [`gap ${group}`, ...numbers(21).slice(1)]);
  assert.equal(handle.gaps, 1);
});

for (const isRestarted of [false, true]) {
  test(`messages() causes no gap until it is called${isRestarted ? ", also by the next client" : ""}`, async (t) => {
    const [group, lost] = ["unread", "unnamed"].map(
      (name) => `${name}-${isRestarted}`,
    );
    const claims = { groups: [group, lost] };
    const store = memoryStore();
    const scene = await signIn(t, claims, { store });
    let { client } = scene;
    scene.listen();
    await scene.loseSession(() => (claims.groups = [group]));
    await until("the rejoin", () => client.outstanding === 0);
    await send(group, 1);
    assert.deepEqual(scene.log, []);

    if (isRestarted) {
      await client.suspend();
      client = new OncewireClient({ getUrl: scene.getUrl, store });
      t.after(() => client.close());
      scene.listen(client);
      await client.start();
    }
    void scene.read(client.messages());
    await scene.logged(1);
    const gaps = [`Forbidden ${lost}`, `gap ${group}`];
    assert.deepEqual([scene.log.pop(), scene.log.sort()], [1, gaps]);
  });
}

test("handles continue before an unread messages(), whose rewinds would fill the outbox", async (t) => {
  const groups = ["large.unread", "large.read"];
  const scene = await signIn(t, { groups });
  scene.listen();
  const handle = scene.client.group(groups[1]);
  await handle.ready;
  const messages = read(handle);
  const text = "x".repeat(100_000);
  await scene.loseSession(async () => {
    for (const _ of numbers(120)) {
      await Promise.all(groups.map((group) => hub.publish(group, { text })));
    }
  });
  await send(groups[1], "last");
  await until("the last message", () => messages.at(-1)?.data.json === "last");
  assert.deepEqual([messages.length, handle.gaps, scene.log], [121, 0, []]);
});

test("messages that were dropped unread are a gap once messages() is called", async (t) => {
  const group = "dropped";
  const scene = await signIn(t, { groups: [group] });
  scene.listen();
  let count = 0;
  void (async () => {
    for await (const _ of scene.client.group(group)) count++;
  })();
  const text = "x".repeat(1_000_000);
  for (const number of numbers(35)) {
    await hub.publish(group, { text });
    await until("the message", () => count === number);
  }
  assert.deepEqual(scene.log, []);
  await assert.rejects(scene.client.messages().next(), {
    name: "MessagesDroppedError",
  });
  assert.deepEqual(scene.log, [`gap ${group}`]);
});

test("a consumer that calls messages() late is not told of a loss that is over", async (t) => {
  const group = "kept.repaired";
  const options = { store: memoryStore(), acknowledge: "processed" };
  const scene = await signIn(t, { groups: [group] }, options);
  scene.listen();
  await scene.renew({ groups: [] });
  await send(group, 1);
  await scene.renew({ groups: [group] });
  assert.deepEqual(scene.log.splice(0), [`Forbidden ${group}`]);
  void scene.read(scene.client.messages());
  await scene.logged(1);
  assert.deepEqual(scene.log, [1]);
});
