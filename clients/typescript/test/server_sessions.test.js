/** The methods of `Hub` that reach users, connections and the whole hub. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { JsonClient } from "../../../tests/tools/js/json_client.js";
import { dataIn, setUp } from "./support/hub.js";
import { until } from "./support/scene.js";

const ROOM = "room.1";
const AWKWARD_NAMES = ["a/b ü?#%+&=", ":send", "%2e%2e", "../bob", "😀\\"];

/** Connects a client of `user`. Its `id` is the connection id. */
async function tabOf(t, hub, user, groups = []) {
  const tab = await JsonClient.connect(
    t,
    await hub.clientUrl({ user, groups }),
  );
  tab.id = (await tab.connected()).connectionId;
  return tab;
}

/** Returns the data that each tab has got. A last message shows that no more is on its way. */
async function dataOf(hub, ...tabs) {
  await hub.sendToAll({ text: "end" });
  const all = (tab) => tab.of("message").map(({ data }) => data);
  await until("the end", () => tabs.every((tab) => all(tab).includes("end")));
  return tabs.map((tab) => all(tab).slice(0, -1));
}

async function idsIn(hub, group) {
  const { value } = await hub.request("GET", `groups/${group}/connections`);
  return value.map(({ connectionId }) => connectionId).sort();
}

test("each send reaches its receivers once, although responses are lost", async (t) => {
  const { hub, proxy, behindProxy } = await setUp(t);
  const first = await tabOf(t, hub, "ada", [ROOM]);
  const second = await tabOf(t, hub, "ada", [ROOM]);
  const bob = await tabOf(t, hub, "bob", [ROOM]);
  proxy.loseEveryOther(":send");
  const flaky = behindProxy();
  await flaky.sendToUser("ada", { text: "user" });
  await flaky.sendToConnection(second.id, { json: { a: 1 } });
  await flaky.sendToAll({ binary: Uint8Array.of(255) });
  await flaky.sendToAll({ json: 1 }, { excluded: [first.id, bob.id] });
  await flaky.publish(ROOM, { json: 2 }, { excluded: ["a&b", second.id] });
  await flaky.publish(ROOM, { json: 3 }, { excluded: [] });
  assert.equal(proxy.lost, 6);
  assert.deepEqual(await dataOf(hub, first, second, bob), [
    ["user", "/w==", 2, 3],
    ["user", { a: 1 }, "/w==", 1, 3],
    ["/w==", 2, 3],
  ]);
  assert.deepEqual(await dataIn(hub, ROOM), [3]);
});

test("a send has the options of a publish", async (t) => {
  const { hub } = await setUp(t);
  const ada = await tabOf(t, hub, "ada");
  const options = { id: "a", metadata: { note: "b" }, ttlSeconds: 300 };
  for (const duplicate of [false, true]) {
    const result = await hub.sendToUser("ada", { json: 1 }, options);
    assert.deepEqual(result, { duplicate });
  }
  assert.deepEqual(await dataOf(hub, ada), [[1]]);
  assert.equal(ada.of("message")[0].metadata.note, "b");
});

test("an awkward name reaches only its own user or group", async (t) => {
  const { hub } = await setUp(t);
  const bob = await tabOf(t, hub, "bob");
  for (const name of AWKWARD_NAMES) {
    const tab = await tabOf(t, hub, name);
    await hub.sendToUser(name, { text: "user" });
    await hub.sendToConnection(name, { text: "nobody" });
    await hub.closeConnection(name);
    await hub.addUserToGroup(name, name);
    await hub.publish(name, { text: "member" });
    await hub.removeUserFromGroup(name, name);
    await hub.publish(name, { text: "removed" });
    assert.deepEqual(await dataOf(hub, tab), [["user", "member"]], name);
    await hub.closeUserConnections(name);
    await tab.closed();
  }
  await bob.received("message", AWKWARD_NAMES.length);
  assert.ok(bob.of("message").every(({ data }) => data === "end"));
});

test("a later session gets neither a send nor a membership", async (t) => {
  const { hub } = await setUp(t);
  await hub.sendToUser("ada", { text: "absent" });
  await assert.rejects(hub.addUserToGroup("ada", ROOM), { code: "NotFound" });
  await hub.removeUserFromGroup("ada", ROOM);
  await hub.closeUserConnections("ada");
  const ada = await tabOf(t, hub, "ada");
  await hub.publish(ROOM, { text: "no member" });
  assert.deepEqual(await dataOf(hub, ada), [[]]);
});

test("closing spares the excluded, and its retry spares a client that has reconnected", async (t) => {
  const { hub, proxy, behindProxy } = await setUp(t);
  const closed = await tabOf(t, hub, "ada", [ROOM]);
  const spared = await tabOf(t, hub, "ada", [ROOM]);
  let again;
  proxy.loses = async () => {
    if (again) return false;
    again = await tabOf(t, hub, "ada", [ROOM]);
    return true;
  };
  await behindProxy().closeUserConnections("ada", { excluded: [spared.id] });
  await closed.closed();
  assert.deepEqual(await idsIn(hub, ROOM), [spared.id, again.id].sort());
  await hub.closeConnection(spared.id);
  await spared.closed();
  assert.deepEqual(await idsIn(hub, ROOM), [again.id]);
});

test("bad arguments are errors, and send nothing", async (t) => {
  const { proxy, behindProxy } = await setUp(t);
  const hub = behindProxy();
  const data = { json: 1 };
  const protobuf = { protobuf: Uint8Array.of(10, 1, 97) };
  for (const [message, call] of [
    [/protobuf/, () => hub.sendToUser("ada", protobuf)],
    [/protobuf/, () => hub.sendToConnection("a", protobuf)],
    [/protobuf/, () => hub.sendToAll(protobuf)],
    [/protobuf/, () => hub.publish(ROOM, protobuf, { excluded: ["a"] })],
    [/excluded must/, () => hub.publish(ROOM, data, { excluded: "a" })],
    [/excluded must/, () => hub.sendToAll(data, { excluded: [undefined] })],
    [/excluded must/, () => hub.closeUserConnections("a", { excluded: null })],
    [/no option/, () => hub.sendToUser("ada", data, { excluded: ["a"] })],
    [/no option/, () => hub.sendToConnection("a", data, { excluded: ["a"] })],
    [/no option/, () => hub.sendToAll(data, { exclude: ["a"] })],
    [/no option/, () => hub.closeUserConnections("a", { exclude: ["a"] })],
    [/user must/, () => hub.sendToUser(17, data)],
    [/user must/, () => hub.closeUserConnections(undefined)],
    [/valid user/, () => hub.addUserToGroup("..", ROOM)],
    [/valid user/, () => hub.removeUserFromGroup("ada ", ROOM)],
    [/valid name/, () => hub.removeUserFromGroup("ada", "")],
    [/valid name/, () => hub.sendToConnection("..", data)],
    [/valid name/, () => hub.closeConnection(undefined)],
  ]) {
    await assert.rejects(call, { name: "TypeError", message }, String(call));
  }
  await assert.rejects(hub.sendToAll("text"), { code: "BadRequest" });
  assert.deepEqual(proxy.requests, []);
});
