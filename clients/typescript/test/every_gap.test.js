/** Each message arrives, or a gap says so: direct messages, the server's additions and removals, and restarts. */
import assert from "node:assert/strict";
import { cp } from "node:fs/promises";
import { after, test } from "node:test";

import { fileStore, memoryStore, OncewireClient } from "oncewire-client";
import { Hub } from "oncewire-client/server";

import { Gateway } from "../../../tests/tools/js/gateway.js";
import { Relay } from "./support/relay.js";
import {
  CONFIG,
  next,
  PROTOCOLS,
  temporaryDirectory,
  until,
  within,
} from "./support/scene.js";

const JOIN = "webpubsub.joinLeaveGroup";
const SEND = "webpubsub.sendToGroup";

const gateway = await Gateway.start({ after }, { toml: CONFIG });
const hub = new Hub("chat", gateway.connectionString, { retrySeconds: 240 });

let users = 0;

/**
 * A user with a group of their own, behind a relay. `log` has the messages and gaps of all the user's clients: "gap" and
 * "out" for the group without and with an error, and "direct" for a gap without a group.
 */
async function sceneOf(t, prefix = "plain") {
  const relay = await Relay.start(t, [gateway]);
  const user = `user-${++users}`;
  const group = `${prefix}.${user}`;
  const claims = { user, endpoint: relay.endpoint, roles: [JOIN, SEND] };
  const membership = () => `users/${user}/groups/${group}`;
  const scene = {
    relay,
    user,
    group,
    claims,
    log: [],
    sent: [],
    async start(options) {
      const getUrl = () => hub.clientUrl(claims);
      const client = new OncewireClient({ getUrl, ...options });
      t.after(() => client.close());
      client.on("gap", (gap) => {
        if (!("group" in gap)) scene.log.push("direct");
        else if (gap.group !== group) scene.log.push(gap.group);
        else scene.log.push(gap.error ? "out" : "gap");
      });
      client.on("frame", ({ direction, frame }) => {
        if (direction === "sent") scene.sent.push(frame.type);
      });
      scene.client = client;
      await within("the start", client.start());
      scene.connectionId = client.connectionId;
      return client;
    },
    async read(messages) {
      for await (const message of messages) {
        scene.log.push(message.data.json);
        void message.processed?.();
      }
    },
    send: (json) => hub.publish(group, { json }),
    sendDirect: (json) => hub.sendToUser(user, { json }),
    add: () => hub.request("PUT", membership()),
    remove: () => hub.request("DELETE", membership()),
    endSession: () =>
      hub.request("DELETE", `connections/${scene.connectionId}`),
    logged: (entry) =>
      until(`${entry} in the log`, () => scene.log.includes(entry)),
    async offline(meanwhile) {
      relay.refusal = "reset";
      relay.cut();
      await meanwhile?.();
      relay.refusal = undefined;
      // Its ack follows `renewed` and the messages that were waiting.
      await within(
        "the return",
        scene.client.publish("elsewhere", { text: "" }),
      );
      scene.connectionId = scene.client.connectionId;
    },
    loseSession: () => scene.offline(scene.endSession),
  };
  return scene;
}

test("a lost session is a gap without a group before the next direct message", async (t) => {
  const scene = await sceneOf(t, "kept");
  const client = await scene.start();
  const handle = client.group(scene.group);
  await handle.ready;
  void scene.read(client.messages());
  await scene.offline();
  await scene.loseSession();
  await scene.sendDirect(1);
  await scene.logged(1);
  assert.deepEqual([scene.log, handle.gaps], [["direct", 1], 0]);
});

test("a handle is ready before the gap of its rewind, whose listener may close it", async (t) => {
  const scene = await sceneOf(t, "kept");
  for (let number = 0; number < 25; number++) await scene.send(number);
  const client = await scene.start();
  const handle = client.group(scene.group, { rewind: "60m" });
  client.on("gap", () => handle.close());
  assert.equal((await handle.ready).complete, false);
  assert.deepEqual(scene.log, ["gap"]);
});

test("the gap without a group waits for messages(), also across a restart", async (t) => {
  const scene = await sceneOf(t);
  const store = memoryStore();
  const first = await scene.start({ store });
  await scene.loseSession();
  await first.suspend();
  const second = await scene.start({ store });
  await scene.sendDirect(1);
  assert.deepEqual(scene.log, []);
  void scene.read(second.messages());
  await scene.logged(1);
  assert.deepEqual(scene.log, ["direct", 1]);
});

for (const prefix of ["plain", "kept"]) {
  for (const sign of ["a message", "renewed"]) {
    test(`a lost session is a gap with an error in a ${prefix} group that the server had added, known through ${sign}`, async (t) => {
      const scene = await sceneOf(t, prefix);
      const client = await scene.start();
      void scene.read(client.messages());
      await scene.add();
      if (sign === "renewed") {
        await scene.offline();
      } else {
        await scene.send(1);
        await scene.logged(1);
        scene.log.length = 0;
      }
      await scene.loseSession();
      await scene.loseSession();
      await scene.add();
      await scene.send(2);
      await scene.logged(2);
      assert.deepEqual(scene.log, ["direct", "out", "direct", "gap", 2]);
    });
  }
}

/** The ways to read a group. Each returns the messages. */
const WAYS = {
  async handle(scene, options) {
    const handle = (await scene.start(options)).group(scene.group);
    await handle.ready;
    return handle;
  },
  async join(scene, options) {
    const client = await scene.start(options);
    await client.join(scene.group);
    return client.messages();
  },
  consumer: (scene, options) =>
    WAYS.join(scene, { ...options, acknowledge: "processed" }),
  async token(scene, options) {
    scene.claims.groups = [scene.group];
    return (await scene.start(options)).messages();
  },
  async server(scene, options) {
    const client = await scene.start(options);
    await scene.add();
    return client.messages();
  },
};

for (const [way, open] of Object.entries(WAYS)) {
  for (const [index, protocol] of PROTOCOLS.entries()) {
    const prefix = ["kept", "plain"][index];
    test(`a removal is a gap with an error, and the return is one without: ${way}, ${protocol}`, async (t) => {
      const scene = await sceneOf(t, prefix);
      void scene.read(await open(scene, { protocol }));
      const leave = async () => {
        await scene.send(1);
        await scene.remove();
        await scene.send(2);
      };
      const comeBack = async () => {
        await scene.add();
        await scene.send(3);
      };
      const check = async () => {
        await scene.logged(3);
        assert.deepEqual(scene.log.splice(0), [1, "out", "gap", 3]);
      };

      await leave();
      await comeBack();
      await check();

      await scene.offline(leave);
      await scene.logged("out");
      // This resume repeats the frame.
      await scene.offline();
      await comeBack();
      await check();

      await scene.offline(() => leave().then(comeBack));
      await check();
      assert.ok(!scene.sent.includes("leaveGroup"));
    });
  }
}

for (const way of ["join", "consumer", "token", "server"]) {
  test(`a restart remembers a removal: ${way}`, async (t) => {
    const scene = await sceneOf(t, "kept");
    const store = memoryStore();
    const acknowledge = way === "consumer" ? "processed" : "received";
    void scene.read(await WAYS[way](scene, { store }));
    await scene.send(1);
    await scene.remove();
    await scene.logged("out");
    await scene.client.suspend();
    await scene.send(2);
    const client = await scene.start({ store, acknowledge });
    void scene.read(client.messages());
    await scene.offline();
    await scene.add();
    await scene.send(3);
    await scene.logged(3);
    const restart = way === "consumer" ? [] : ["direct"];
    assert.deepEqual(scene.log, [1, "out", ...restart, "gap", 3]);
  });
}

for (const acknowledge of ["received", "processed"]) {
  for (const cause of ["remove", "loseSession"]) {
    test(`a restart keeps the gap for the return to a group that the server had added: ${cause}, ${acknowledge}`, async (t) => {
      const scene = await sceneOf(t, "kept");
      const options = { store: memoryStore(), acknowledge };
      void scene.read(await WAYS.server(scene, options));
      await scene.send(1);
      await scene.logged(1);
      await scene[cause]();
      await scene.logged("out");
      await scene.client.suspend();
      scene.log.length = 0;
      void scene.read((await scene.start(options)).messages());
      await scene.offline();
      await scene.send(2);
      scene.log.push("added");
      await scene.add();
      await scene.send(3);
      await scene.logged(3);
      const restart = acknowledge === "received" ? ["direct"] : [];
      assert.deepEqual(scene.log, [...restart, "added", "gap", 3]);
    });
  }
}

test("a restart that repeats the messages before a removal repeats its gaps", async (t) => {
  const scene = await sceneOf(t);
  const options = { store: memoryStore(), acknowledge: "processed" };
  await WAYS.join(scene, options);
  await scene.send(1);
  await scene.remove();
  await scene.logged("out");
  await scene.client.suspend();
  scene.log.length = 0;
  void scene.read((await scene.start(options)).messages());
  await scene.logged("out");
  await scene.add();
  await scene.send(3);
  await scene.logged(3);
  assert.deepEqual(scene.log.slice(-4), [1, "out", "gap", 3]);
});

for (const cause of ["a join", "renewed", "a new session"]) {
  test(`a removed handle counts its gap when ${cause} brings the group back`, async (t) => {
    const scene = await sceneOf(t, "kept");
    const handle = await WAYS.handle(scene);
    await scene.remove();
    await scene.logged("out");
    assert.equal(handle.gaps, 0);
    if (cause === "a join") await scene.client.group(scene.group).ready;
    else if (cause === "renewed") await scene.offline(scene.add);
    else await scene.loseSession();
    await scene.logged("gap");
    assert.deepEqual([scene.log, handle.gaps], [["out", "gap"], 1]);
  });
}

test("a group that renewed lacks has its gap even if no removed frame follows", async (t) => {
  const scene = await sceneOf(t);
  await WAYS.handle(scene);
  scene.relay.down = (frame) => frame.event !== "removed" && frame;
  await scene.offline(scene.remove);
  await scene.logged("out");
});

test("a stream that was open at a removal is truncated", async (t) => {
  const scene = await sceneOf(t);
  const streams = (await WAYS.handle(scene)).streams();
  const writer = await scene.client.openStream(scene.group);
  await writer.write({ text: "a" });
  assert.equal((await next(streams)).truncated, false);
  await scene.remove();
  await writer.end();
  await scene.add();
  await scene.send(1);
  assert.equal((await next(streams)).truncated, true);
});

/** Returns a copy of a running client's store, which is what a crash would leave. */
async function crash(t, scene, directory) {
  const copy = await temporaryDirectory(t);
  await cp(`${directory}/session.log`, `${copy}/session.log`);
  scene.relay.up = () => undefined;
  await scene.client.suspend();
  scene.relay.mend();
  return fileStore(copy);
}

const summaryOf = ({ data, redelivered }) => [data.json, redelivered];

test("with a fileStore, the message that a loop was handling at a crash comes again, marked", async (t) => {
  const scene = await sceneOf(t);
  const directory = await temporaryDirectory(t);
  const before = await WAYS.join(scene, { store: fileStore(directory) });
  for (const json of [1, 2]) {
    await scene.send(json);
    assert.deepEqual(summaryOf(await next(before)), [json, undefined]);
  }
  await until("the ack", () => scene.sent.includes("sequenceAck"));
  // This request waits for all earlier writes.
  await scene.client.join("elsewhere");
  const store = await crash(t, scene, directory);
  await scene.send(3);
  const messages = (await scene.start({ store })).messages();
  assert.deepEqual(summaryOf(await next(messages)), [2, true]);
  assert.deepEqual(summaryOf(await next(messages)), [3, undefined]);
});

for (const hasEnded of [false, true]) {
  test(`with a fileStore, the acknowledgement waits for a slower loop across a restart${hasEnded ? ", also if that has ended" : ""}`, async (t) => {
    const scene = await sceneOf(t);
    const store = fileStore(await temporaryDirectory(t));
    const fast = await WAYS.join(scene, { store });
    const slow = scene.client.messages();
    const firsts = Promise.all([next(fast), next(slow)]);
    for (const json of [1, 2, 3]) await scene.send(json);
    await firsts;
    for (const json of [2, 3]) assert.equal((await next(fast)).data.json, json);
    await fast.return();
    assert.deepEqual(summaryOf(await next(slow)), [2, undefined]);
    if (hasEnded) await slow.return();
    await scene.client.suspend();
    await scene.send(4);
    const messages = (await scene.start({ store })).messages();
    assert.deepEqual(summaryOf(await next(messages)), [2, true]);
  });
}

for (const isLost of [false, true]) {
  test(`with a fileStore, a handle that is opened again after a restart has a gap: the session is ${isLost ? "lost" : "resumed"}`, async (t) => {
    const scene = await sceneOf(t, "kept");
    const store = fileStore(await temporaryDirectory(t));
    void scene.read(await WAYS.handle(scene, { store }));
    await scene.send(1);
    await scene.logged(1);
    await scene.client.suspend();
    if (isLost) await scene.endSession();
    await scene.send(2);
    const handle = await WAYS.handle(scene, { store });
    void scene.read(handle);
    await scene.client.group(scene.group).ready;
    await scene.client.group(`${scene.group}.new`).ready;
    await scene.send(3);
    await scene.logged(3);
    assert.deepEqual([scene.log, handle.gaps], [[1, "gap", 3], 1]);
  });
}

test("with a fileStore, a handle that continues by a rewind after a restart has no gap", async (t) => {
  const scene = await sceneOf(t, "kept");
  const store = fileStore(await temporaryDirectory(t));
  const before = await WAYS.handle(scene, { store });
  await scene.send(1);
  const { position } = await next(before[Symbol.asyncIterator]());
  await scene.client.suspend();
  await scene.send(2);
  const client = await scene.start({ store });
  void scene.read(client.group(scene.group, { rewind: position }));
  await scene.logged(2);
  assert.deepEqual(scene.log, [2]);
});

for (const acknowledge of [undefined, "received"]) {
  test(`with a fileStore, a clean stop repeats and marks nothing: acknowledge is ${acknowledge}`, async (t) => {
    const scene = await sceneOf(t);
    const store = fileStore(await temporaryDirectory(t));
    const before = await WAYS.join(scene, { store, acknowledge });
    for (const json of [1, 2]) await scene.send(json);
    await scene.offline();
    await (await next(before)).processed();
    await before.return();
    await scene.client.suspend();
    const messages = (await scene.start({ store, acknowledge })).messages();
    assert.deepEqual(summaryOf(await next(messages)), [2, undefined]);
  });
}

for (const way of ["join", "token", "server"]) {
  test(`a restart after the session has ended reports each stored group: ${way}`, async (t) => {
    const scene = await sceneOf(t, "kept");
    const store = fileStore(await temporaryDirectory(t));
    void scene.read(await WAYS[way](scene, { store }));
    await scene.send(1);
    await scene.logged(1);
    await scene.client.suspend();
    await scene.endSession();
    await scene.send(2);
    void scene.read(await WAYS[way](scene, { store }));
    await scene.send(3);
    await scene.logged(3);
    const groupLog = scene.log.filter((entry) => entry !== "direct");
    // If the server's addition comes before `messages()`, the error is void.
    const withoutLoss = groupLog.filter(
      (entry) => way !== "server" || entry !== "out",
    );
    assert.deepEqual(withoutLoss, [1, "gap", 3]);
    assert.equal(scene.log.length, groupLog.length + 1);
  });
}

for (const isOwn of [true, false]) {
  test(`a leave with a lost session's unprocessed messages of ${isOwn ? "its" : "another"} group causes ${isOwn ? "a" : "no"} gap`, async (t) => {
    const scene = await sceneOf(t, "kept");
    const options = { store: memoryStore(), acknowledge: "processed" };
    const messages = await WAYS.join(scene, options);
    await scene.send(1);
    await (await next(messages)).processed();
    await (isOwn ? scene.send(2) : scene.sendDirect(2));
    await next(messages);
    await scene.loseSession();
    await scene.send(4);
    await next(messages);
    await scene.client.leave(scene.group);
    await scene.client.suspend();
    scene.log.length = 0;
    void scene.read(await WAYS.join(scene, options));
    await scene.send(5);
    await scene.logged(5);
    assert.deepEqual(scene.log, isOwn ? ["gap", 4, 5] : [4, 5]);
  });
}

for (const isProcessed of [false, true]) {
  test(`a session that ends after a leave causes a gap only with unprocessed messages: ${isProcessed ? "none" : "one"}`, async (t) => {
    const scene = await sceneOf(t);
    const options = { store: memoryStore(), acknowledge: "processed" };
    const messages = await WAYS.join(scene, options);
    await scene.send(1);
    const message = await next(messages);
    await scene.client.leave(scene.group);
    if (isProcessed) await message.processed();
    await scene.client.suspend();
    await scene.endSession();
    void scene.read(await WAYS.join(scene, options));
    await scene.send(2);
    await scene.logged(2);
    assert.equal(scene.log.includes("gap"), !isProcessed);
  });
}

test('a group that a listener of "connected" opens again causes one warning', async (t) => {
  const scene = await sceneOf(t);
  const warn = t.mock.method(console, "warn", () => {});
  const client = await scene.start();
  client.on("connected", () => client.group(scene.group));
  for (const count of [0, 1, 1]) {
    await scene.offline();
    assert.equal(warn.mock.callCount(), count);
  }
  assert.match(warn.mock.calls[0].arguments[0], /"connected".*twice/);
});

for (const [name, [counts, listenerOf]] of Object.entries({
  "at once causes one warning": [
    [0, 1, 1],
    (client) => () => void client.messages().next(),
  ],
  "after an await causes one warning": [
    [0, 1, 1],
    (client) => async () => {
      await Promise.resolve();
      await client.messages().next();
    },
  ],
  "in place of the last causes no warning": [
    [0, 0, 0],
    (client, loop) => () => {
      void loop?.return();
      loop = client.messages();
      void loop.next();
    },
  ],
})) {
  test(`a loop that a listener of "connected" starts ${name}`, async (t) => {
    const scene = await sceneOf(t);
    const warn = t.mock.method(console, "warn", () => {});
    const client = await scene.start();
    client.on("connected", listenerOf(client));
    for (const count of counts) {
      await scene.offline();
      assert.equal(warn.mock.callCount(), count);
    }
    // Two loops are fine if no listener starts them.
    void client.messages().next();
    assert.equal(warn.mock.callCount(), counts.at(-1));
    for (const { arguments: texts } of warn.mock.calls) {
      assert.match(texts[0], /"connected".*messages\(\).*twice/);
    }
  });
}

for (const way of ["handle", "join", "consumer"]) {
  for (const cause of ["a refresh", "a new session"]) {
    test(`no leave follows a permission that ${cause} has lost: ${way}`, async (t) => {
      const scene = await sceneOf(t);
      scene.read(await WAYS[way](scene)).catch(() => {});
      scene.claims.roles = [SEND];
      if (cause === "a refresh") await hub.revokeTokens(scene.user);
      else await scene.loseSession();
      await scene.logged("out");
      if (way === "handle") {
        await assert.rejects(scene.client.group(scene.group).ready);
        await assert.rejects(scene.client.watch(`room.${scene.user}`));
      } else {
        await scene.client.leave(scene.group);
      }
      await scene.offline();
      assert.ok(!scene.sent.includes("leaveGroup"));
    });
  }
}

test("a reloaded tab has a gap in a group that it opens again without a rewind", async (t) => {
  const scene = await sceneOf(t, "kept");
  // Like a `sessionStore`, it is not on disk.
  const store = memoryStore();
  const first = await scene.start({ store });
  await first.group(scene.group).ready;
  await first.suspend();
  await scene.send(1);
  const handle = (await scene.start({ store })).group(scene.group);
  void scene.read(handle);
  await handle.ready;
  await scene.send(2);
  await scene.logged(2);
  assert.deepEqual([scene.log, handle.gaps], [["gap", 2], 1]);
});

for (const mayJoin of [true, false]) {
  test(`a handle that ${mayJoin ? "is closed" : "is refused"} does not disturb a loop in a group that the server has added`, async (t) => {
    const scene = await sceneOf(t);
    if (!mayJoin) scene.claims.roles = [SEND];
    void scene.read(await WAYS.server(scene));
    await scene.send(1);
    await scene.logged(1);
    const handle = scene.client.group(scene.group);
    const outcome = await handle.ready.then(
      () => "joined",
      ({ code }) => code,
    );
    assert.equal(outcome, mayJoin ? "joined" : "Forbidden");
    handle.close();
    await scene.send(2);
    await scene.offline();
    await scene.send(3);
    await scene.logged(3);
    assert.deepEqual(scene.log, [1, 2, 3]);
    assert.ok(!scene.sent.includes("leaveGroup"));
  });
}

test("a handle that was closed after a removal leaves the gap of the return to the next one", async (t) => {
  const scene = await sceneOf(t);
  const first = await WAYS.handle(scene);
  await scene.remove();
  await scene.logged("out");
  first.close();
  await scene.send(1);
  await scene.add();
  const second = scene.client.group(scene.group);
  void scene.read(second);
  await second.ready;
  await scene.send(2);
  await scene.logged(2);
  assert.deepEqual([scene.log, second.gaps], [["out", "gap", 2], 1]);
});

test("a slow handle has its gap at once, and again after the earlier messages", async (t) => {
  const scene = await sceneOf(t);
  const handle = await WAYS.handle(scene);
  await scene.send(1);
  await scene.send(2);
  await scene.offline();
  await scene.loseSession();
  await scene.logged("gap");
  void scene.read(handle);
  await scene.send(3);
  await scene.logged(3);
  assert.deepEqual([scene.log, handle.gaps], [["gap", 1, 2, "gap", 3], 1]);
});

test("with a fileStore, the next loop gets the message at which a loop has ended, unless that was processed", async (t) => {
  const scene = await sceneOf(t);
  const store = fileStore(await temporaryDirectory(t));
  const client = await scene.start({ store });
  for (const json of [1, 2]) await scene.sendDirect(json);
  const got = [];
  for (const isDone of [false, true, true]) {
    const loop = client.messages();
    const message = await next(loop);
    got.push([message.data.json, message.redelivered]);
    if (isDone) await message.processed();
    await loop.return();
  }
  const expected = [
    [1, undefined],
    [1, true],
    [2, undefined],
  ];
  assert.deepEqual([got, scene.log], [expected, []]);
});

test("a handle's rewind does not cancel the gap that a restart owes messages()", async (t) => {
  const scene = await sceneOf(t, "kept");
  const store = memoryStore();
  void scene.read(await WAYS.token(scene, { store }));
  await scene.client.close();
  await scene.send(1);
  const client = await scene.start({ store });
  await client.group(scene.group, { rewind: 1 }).ready;
  void scene.read(client.messages());
  await scene.send(2);
  await scene.logged(2);
  assert.deepEqual(scene.log.toSorted(), [2, "direct", "gap"]);
});

test("after a restart, an early handle of a token's group gets no message of the previous run", async (t) => {
  const scene = await sceneOf(t, "kept");
  scene.claims.groups = [scene.group];
  const store = memoryStore();
  for (const number of [1, 2]) {
    const getUrl = () => hub.clientUrl(scene.claims);
    const client = new OncewireClient({ getUrl, store });
    client.on("gap", () => scene.log.push("gap"));
    const handle = client.group(scene.group);
    void scene.read(handle);
    await within("the start", client.start());
    await handle.ready;
    await scene.send(number);
    await scene.logged(number);
    await client.suspend();
  }
  assert.deepEqual(scene.log, [1, "gap", 2]);
});

test("two handles get their own rewinds, also if the later join is answered first", async (t) => {
  const scene = await sceneOf(t, "kept");
  const { relay, group } = scene;
  for (const json of [1, 2, 3]) await scene.send(json);
  const client = await scene.start();
  const lost = [];
  relay.down = (frame) => void lost.push(frame);
  const first = client.group(group, { rewind: 1 });
  await until("the lost ack", () => lost.some(({ type }) => type === "ack"));
  let duplicate;
  relay.down = (frame, pass) => {
    if (frame.error?.name === "Duplicate") return void (duplicate = frame);
    if (frame.type !== "ack") return frame;
    pass(frame);
    return duplicate;
  };
  relay.cut();
  const second = client.group(group, { rewind: 2 });
  await within("the joins", Promise.all([first.ready, second.ready]));
  await scene.send(4);
  for (const [handle, expected] of [
    [first, [3, 4]],
    [second, [2, 3, 4]],
  ]) {
    scene.log = [];
    void scene.read(handle);
    await scene.logged(4);
    assert.deepEqual(scene.log, expected);
  }
});
