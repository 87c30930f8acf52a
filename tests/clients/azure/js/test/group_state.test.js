/** Azure's group state, in raw frames, because the SDK that has it can't be installed yet. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { isDeepStrictEqual } from "node:util";

import { Dice } from "../../../../conformance/world/dice.js";
import { clientUrl } from "../../../../tools/js/client.js";
import { Deployment, DEPLOYMENTS } from "../../../../tools/js/deployment.js";
import { JsonClient } from "../../../../tools/js/json_client.js";
import { Downstream, Upstream } from "../../../../tools/js/protobuf_client.js";
import { callRest } from "../../../../tools/js/service.js";
import { until } from "../../../../tools/js/waiting.js";

const roles = [
  "webpubsub.joinLeaveGroup",
  "webpubsub.sendToGroup",
  "webpubsub.setGroupState",
  "webpubsub.getGroupState",
];
const group = "room";

class Member extends JsonClient {
  #ackId = 0;

  static async open(t, via, userId) {
    const url = await clientUrl(via.endpoint, { roles, userId });
    const member = await Member.connect(t, url);
    member.id = (await member.connected()).connectionId;
    return member;
  }

  /** Returns the name of the ack's error, if any. */
  async ask(type, fields) {
    const ackId = ++this.#ackId;
    this.send({ type, group, ackId, ...fields });
    return (await this.ack(ackId)).error?.name;
  }

  /** Returns the states by connection, as the SDK keeps them: it takes an item only if that is newer. */
  get list() {
    const newest = new Map();
    for (const item of this.frames.flatMap(({ items }) => items ?? [])) {
      const known = newest.get(item.connectionId)?.updatedAt ?? 0;
      if (item.updatedAt > known) newest.set(item.connectionId, item);
    }
    const withState = [...newest].filter(([, { state }]) => state);
    return new Map(withState.map(([id, { state }]) => [id, state]));
  }
}

test("a subscriber gets a snapshot, and then each change", async (t) => {
  const toml = "metrics = true";
  const [gateway] = (await Deployment.start(t, 1, { toml })).gateways;
  const ada = await Member.open(t, gateway, "ada");
  const bob = await Member.open(t, gateway, "bob");
  await ada.ask("joinGroup");
  await ada.ask("setGroupState", { state: { "my status": "tippt …" } });
  assert.equal(await bob.ask("subscribeGroupState"), undefined);
  const [snapshot] = await bob.received("groupStateSnapshot", 1);
  const [{ updatedAt, ...item }] = snapshot.items;
  const who = { connectionId: ada.id, userId: "ada" };
  assert.deepEqual(item, { ...who, state: { "my status": "tippt …" } });

  for (const state of [{ typing: true }, "text", { a: "x".repeat(1024) }]) {
    assert.equal(await ada.ask("setGroupState", { state }), "BadRequest");
  }
  await ada.ask("setGroupState", { state: {} });
  await ada.close();
  const later = () =>
    bob
      .of("groupStateUpdate")
      .flatMap(({ items }) => items)
      .filter((one) => one.updatedAt > updatedAt);
  await until("both updates", () => later().length === 2);
  assert.deepEqual(
    later().map(({ state }) => state),
    [{}, undefined],
  );
  await until("the metric", async () => {
    const metrics = await fetch(`${gateway.endpoint}/metrics`);
    return /^oncewire_group_state_messages_total [34]$/m.test(
      await metrics.text(),
    );
  });
});

test("a subscriber that never acknowledges, like the SDK, keeps its session", async (t) => {
  const toml = "outbox_messages_max = 100";
  const [gateway] = (await Deployment.start(t, 1, { toml })).gateways;
  const ada = await Member.open(t, gateway, "ada");
  await ada.ask("joinGroup");
  await ada.ask("subscribeGroupState");
  for (let number = 1; number <= 300; number++) {
    await ada.ask("setGroupState", { state: { number: `${number}` } });
  }
  await until("the last state", () => ada.list.get(ada.id).number === "300");

  // No pong stands for an ordinary message.
  ada.send({ type: "sendToGroup", group, data: "unprocessed" });
  for (let count = 0; count < 40; count++) {
    await ada.ask("setGroupState", { state: {} });
  }
  await ada.lose();
  await ada.recover();
  await ada.received("message", 2);
});

test("a resume brings no update of an earlier subscription", async (t) => {
  const [gateway] = (await Deployment.start(t, 1)).gateways;
  const ada = await Member.open(t, gateway, "ada");
  await ada.ask("joinGroup");
  await ada.ask("subscribeGroupState");
  await ada.ask("setGroupState", { state: { status: "typing" } });
  await ada.received("groupStateUpdate", 1);
  await ada.ask("unsubscribeGroupState");
  await ada.ask("setGroupState");
  await ada.ask("subscribeGroupState");
  await ada.received("groupStateSnapshot", 2);
  await ada.lose();
  ada.frames.length = 1;
  await ada.recover();
  await ada.received("groupStateSnapshot", 1);
  await ada.ping();
  assert.deepEqual(ada.list, new Map());
});

test("protobuf has the same frames, with their sequence ids", async (t) => {
  const [gateway] = (await Deployment.start(t, 1)).gateways;
  const url = await clientUrl(gateway.endpoint, { roles, groups: [group] });
  class Binary extends JsonClient {
    decode = (bytes) =>
      Downstream.toObject(Downstream.decode(bytes), { longs: Number });
  }
  const offer = ["protobuf.reliable.webpubsub.azure.v1"];
  const client = await Binary.connect(t, url, offer);
  const send = (frame) => client.socket.send(Upstream.encode(frame).finish());
  const first = (name) =>
    until(name, () => client.frames.find((frame) => frame[name])?.[name]);
  send({ subscribeGroupState: { group } });
  assert.deepEqual(await first("groupStateSnapshot"), { group, sequenceId: 1 });
  const state = { entries: { status: "typing" } };
  send({ setGroupState: { group, state } });
  const update = await first("groupStateUpdate");
  assert.deepEqual([update.sequenceId, update.items[0].state], [2, state]);
});

for (const [where, count] of Object.entries(DEPLOYMENTS)) {
  test(`each list becomes the truth through cuts and kills, ${where}`, async (t) => {
    const deployment = await Deployment.start(t, count);
    const dice = new Dice(`group state ${count}`);
    const open = async () => Member.open(t, await deployment.route());
    const members = [await open(), await open(), await open()];
    const subscribers = new Set();
    const truth = new Map();
    const succeed = (member, ...request) =>
      until("a success", async () => !(await member.ask(...request)));
    async function set(member, number) {
      const state = { step: `${number}` };
      await succeed(member, "joinGroup");
      await succeed(member, "setGroupState", { state });
      truth.set(member.id, state);
    }
    const undo = (type) => async (member) => {
      await member.ask(type);
      truth.delete(member.id);
    };
    async function subscribe(member) {
      await succeed(member, "subscribeGroupState");
      subscribers.add(member);
    }
    async function replace(member) {
      await member.close();
      truth.delete(member.id);
      subscribers.delete(member);
      members[members.indexOf(member)] = await open();
    }
    async function cut(member) {
      await member.lose();
      await member.recover();
    }
    async function kill() {
      for (const member of members) await member.lose();
      await deployment.crash(dice.pick(deployment.gateways));
      for (const member of members) await member.recover();
    }
    const steps = [set, set, set, subscribe, replace, cut];
    steps.push(undo("setGroupState"), undo("leaveGroup"));

    for (let number = 1; number <= 90; number++) {
      await dice.pick(steps)(dice.pick(members), number);
      if (number % 30 !== 0) continue;
      await kill();
      await set(members[0], number);
      await subscribe(members[1]);
      await until("the truth in each list", () =>
        [...subscribers].every(({ list }) => isDeepStrictEqual(list, truth)),
      );
    }
    const audit = await callRest(deployment.gateways[0], "GET", "chat/audit");
    assert.equal(audit.balanced, true);
  });
}
