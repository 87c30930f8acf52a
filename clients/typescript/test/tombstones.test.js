/** A publish takes effect once and in order, also if its session is lost. */
import assert from "node:assert/strict";
import { after, describe, test } from "node:test";

import { memoryStore, RefusedError } from "oncewire-client";
import { Hub } from "oncewire-client/server";

import { Gate } from "../../../tests/tools/js/application.js";
import { Gateway } from "../../../tests/tools/js/gateway.js";
import { Relay } from "./support/relay.js";
import {
  collect,
  CONFIG,
  connect,
  next,
  numbers,
  observe,
  onEachDeployment,
  PROTOCOLS,
  run,
  serviceOf,
  subscriptionsOf,
  temporaryDirectory,
  until,
  urlOf,
  within,
} from "./support/scene.js";

const LOST = "SessionLostError";
const OUTBOX_BYTES = 100_000;

const gateway = await Gateway.start(
  { after },
  { toml: `outbox_bytes_max = ${OUTBOX_BYTES}\n${CONFIG}` },
);
/** Its sessions expire soon. */
const brief = await Gateway.start(
  { after },
  { toml: "session_retention_seconds = 1" },
);

const subscriptions = subscriptionsOf(gateway);

const nothing = () => undefined;
const exceptAcks = (frame) => frame.type !== "ack" && frame;

/** Returns `new`, `duplicate`, `dropped`, or the code or name of the error. */
async function outcomeOf(call) {
  try {
    const { duplicate, dropped } = (await call) ?? {};
    if (dropped) return "dropped";
    return duplicate ? "duplicate" : "new";
  } catch (error) {
    return error.code ?? error.name;
  }
}

const ended = (gateway, connectionId) =>
  until(
    "the end of the session",
    async () => !(await serviceOf(gateway).connectionExists(connectionId)),
  );

let groups = 0;

/** A client behind a relay, and a member of a group of the test's own. */
class Scene {
  group = `group-${++groups}`;
  calls = [];

  static async start(t, { gateways = [gateway], claims, ...options } = {}) {
    const scene = new Scene();
    scene.gateway = gateways[0];
    scene.relay = await Relay.start(t, gateways);
    scene.received = await observe(t, scene.gateway, scene.group);
    scene.sign = (more) => urlOf(scene.relay, { ...claims, ...more });
    scene.getUrl = scene.sign;
    scene.options = { getUrl: () => scene.getUrl(), ...options };
    scene.client = await connect(t, undefined, scene.options);
    return scene;
  }

  /** Adds a call to those of `outcomes`. */
  track(call) {
    this.calls.push(outcomeOf(call));
  }

  publish(json, options) {
    this.track(this.client.publish(this.group, { json }, options));
  }

  outcomes() {
    return within("the outcomes", Promise.all(this.calls));
  }

  arrived(json) {
    return until(`the arrival of ${json}`, () =>
      this.received.messages.some(({ data }) => data.json === json),
    );
  }

  /** Calls `send`, and loses the client's messages from now on. Waits for `count` of them. */
  async swallow(count, send) {
    let swallowed = 0;
    this.relay.up = ({ type }) => {
      if (type !== "ping" && type !== "sequenceAck") swallowed++;
    };
    send();
    await until("the lost requests", () => swallowed >= count);
  }

  /** Leaves four publishes unanswered, of which the gateway has executed 1 and 2. */
  async leaveInDoubt(down = exceptAcks) {
    this.relay.down = down;
    this.publish(1);
    this.publish(2);
    await this.arrived(2);
    await this.swallow(2, () => [this.publish(3), this.publish(4)]);
  }

  async assertRecovered() {
    assert.deepEqual(await this.outcomes(), [
      "duplicate",
      "duplicate",
      "new",
      "new",
    ]);
    assert.deepEqual(await this.received(), numbers(4));
  }

  unplug() {
    this.relay.refusal = "reset";
    this.relay.cut();
  }

  async closeSession() {
    const { connectionId } = this.client;
    await serviceOf(this.gateway).closeConnection(connectionId);
    await ended(this.gateway, connectionId);
  }

  /** Ends the session behind the client's back, and then lets it through again. */
  async loseSession() {
    this.unplug();
    await this.closeSession();
    this.relay.mend();
  }

  /** Passes everything from the client's next socket on. */
  mendOnDisconnect() {
    this.client.on("disconnected", () => this.relay.mend());
  }

  /** Makes the gateway close the live socket with 1008. */
  overflow() {
    const { connectionId } = this.client;
    const text = "x".repeat(OUTBOX_BYTES + 1);
    return serviceOf(this.gateway).sendToConnection(connectionId, text);
  }
}

onEachDeployment("a lost session", async (t, { gateways }) => {
  for (const protocol of PROTOCOLS) {
    await t.test(
      `what was executed resolves, and the rest follows the rejoins and precedes all else, in ${protocol}`,
      async (t) => {
        const options = { gateways, protocol, maxOutstanding: 5 };
        const scene = await Scene.start(t, options);
        const { client, relay } = scene;
        await client.join(scene.group);
        const echoes = collect(client);
        await scene.leaveInDoubt(nothing);
        scene.unplug();
        await until("the cut", () => client.status === "reconnecting");
        scene.publish(5);
        scene.publish(6);
        await scene.closeSession();
        client.on("frame", ({ frame }) => {
          if (frame.event === "ended") scene.publish(7);
        });
        relay.mend();

        await scene.arrived(7);
        assert.deepEqual(await scene.outcomes(), [
          ...["duplicate", "duplicate"],
          ...["new", "new", "new", "new", "new"],
        ]);
        assert.deepEqual(await scene.received(), numbers(7));
        await until("the echoes", () => echoes.length >= 5);
        assert.deepEqual(
          echoes.slice(0, 5).map(({ data }) => data.json),
          [3, 4, 5, 6, 7],
        );
        assert.deepEqual(
          client.events.connected.map(({ resumed }) => resumed),
          [false, false],
        );
        assert.deepEqual(client.events.sessionLost[0].unknown, []);
      },
    );
  }
});

describe("the client asks for the tombstone", { concurrency: true }, () => {
  test("after the server has closed its live socket", async (t) => {
    const scene = await Scene.start(t);
    await scene.leaveInDoubt();
    scene.mendOnDisconnect();
    await scene.closeSession();
    await scene.assertRecovered();
    assert.equal(scene.client.events.disconnected[0].code, 1000);
  });

  test("after its live socket has got 1008", async (t) => {
    const scene = await Scene.start(t);
    await scene.leaveInDoubt();
    scene.mendOnDisconnect();
    await scene.overflow();
    await scene.assertRecovered();
    assert.equal(scene.client.events.disconnected[0].code, 1008);
  });

  test("if the session ends before a resume's first frame", async (t) => {
    const scene = await Scene.start(t);
    const { client, relay } = scene;
    await scene.leaveInDoubt();
    let isResumed = false;
    relay.down = (frame) => {
      isResumed ||= frame.event === "renewed";
    };
    relay.cut();
    await until("the resume", () => isResumed);
    scene.mendOnDisconnect();
    await scene.overflow();
    await scene.assertRecovered();
    assert.equal(client.events.connected.length, 2);
  });

  test("and goes on if the session has not ended after all", async (t) => {
    const scene = await Scene.start(t);
    await scene.leaveInDoubt();
    scene.mendOnDisconnect();
    scene.relay.cut(1008);
    await scene.assertRecovered();
    assert.deepEqual(scene.client.events.sessionLost, []);
  });

  test("through 503, network errors and a getUrl that fails", async (t) => {
    const scene = await Scene.start(t);
    const { client, relay } = scene;
    await scene.leaveInDoubt();
    relay.refusal = 503;
    scene.getUrl = () => Promise.reject(new Error("down"));
    await scene.overflow();
    await until("more attempts", () => relay.refused >= 2);
    relay.refusal = "reset";
    await until("the call of getUrl", () => client.events.error.length > 0);
    assert.deepEqual([client.events.sessionLost, client.outstanding], [[], 4]);
    relay.mend();
    await within("the first outcome", scene.calls[0]);
    scene.getUrl = scene.sign;
    await scene.assertRecovered();
  });

  test("after a revocation that outlasts the session", async (t) => {
    const claims = { userId: "revoked" };
    const scene = await Scene.start(t, { gateways: [brief], claims });
    const { client } = scene;
    const { connectionId } = client;
    await scene.leaveInDoubt();
    scene.mendOnDisconnect();
    const gate = new Gate();
    const hub = new Hub("chat", brief.connectionString, { retrySeconds: 240 });
    scene.getUrl = () => gate.pass().then(scene.sign);
    await hub.revokeTokens("revoked");
    await ended(brief, connectionId);
    await until("the report", () => client.events.disconnected.length > 0);
    gate.open();
    await scene.assertRecovered();
    assert.equal(client.events.disconnected[0].code, 4001);
  });

  test("in start, and stores the outcomes no later than the new session", async (t) => {
    const store = memoryStore();
    const scene = await Scene.start(t, { gateways: [brief], store });
    const { connectionId } = scene.client;
    await scene.leaveInDoubt();
    scene.unplug();
    await scene.client.suspend();
    await ended(brief, connectionId);
    scene.relay.mend();

    const writes = [];
    const { write } = store;
    store.write = (changes) => writes.push(new Map(changes)) && write(changes);
    const { started } = await connect(t, undefined, scene.options);
    scene.calls = started.pending.map(({ result }) => outcomeOf(result));
    await scene.assertRecovered();
    assert.equal(started.resumed, false);
    const last = writes.findIndex((changes) => changes.has("session"));
    const forgotten = writes
      .slice(0, last + 1)
      .flatMap((changes) => [...changes])
      .filter(([key, value]) => key.startsWith("request/") && !value)
      .map(([key]) => key);
    assert.deepEqual(forgotten, ["request/1", "request/2"]);
  });

  test("again if the next session is lost too", async (t) => {
    const scene = await Scene.start(t);
    const { client, relay } = scene;
    await scene.leaveInDoubt();
    scene.unplug();
    await scene.closeSession();
    relay.mend();
    relay.up = (frame) => frame.data !== 4 && frame;
    relay.down = exceptAcks;
    await scene.arrived(3);
    await scene.loseSession();
    assert.deepEqual(await scene.outcomes(), [
      "duplicate",
      "duplicate",
      "duplicate",
      "new",
    ]);
    assert.deepEqual(await scene.received(), numbers(4));
    assert.equal(client.events.sessionLost.length, 2);
  });

  for (const method of ["close", "suspend"]) {
    test(`until ${method}`, async (t) => {
      const scene = await Scene.start(t, { store: memoryStore() });
      await scene.leaveInDoubt();
      scene.relay.refusal = 503;
      await scene.overflow();
      await until("the question", () => scene.relay.refused > 0);
      await within("the stop", scene.client[method]());
      assert.deepEqual(await scene.outcomes(), Array(4).fill("ClosedError"));

      scene.relay.mend();
      const { started } = await connect(t, undefined, scene.options);
      scene.calls = started.pending.map(({ result }) => outcomeOf(result));
      if (method === "suspend") return scene.assertRecovered();
      assert.deepEqual([scene.calls, await scene.received()], [[], [1, 2]]);
    });
  }

  for (const isAnswered of [false, true]) {
    test(`and sends nothing as another user, who signs in ${isAnswered ? "after" : "before"} the answer`, async (t) => {
      const scene = await Scene.start(t, { claims: { userId: "ann" } });
      await scene.leaveInDoubt();
      scene.getUrl = () => scene.sign({ userId: "bob" });
      if (isAnswered) scene.mendOnDisconnect();
      else scene.relay.refusal = 503;
      await scene.overflow();
      const outcomes = await scene.outcomes();
      assert.deepEqual(outcomes.slice(2), [LOST, LOST]);
      scene.relay.mend();
      await until("the new session", () => scene.client.userId === "bob");
      await within("the ack", scene.client.publish(scene.group, { json: 9 }));
      assert.deepEqual(await scene.received(), [1, 2, 9]);
    });
  }
});

describe("an unanswered request", { concurrency: true }, () => {
  /** Starts a client that may publish only to the test's group. */
  async function startRestricted(t, options) {
    const roles = ["webpubsub.sendToGroups.group-*"];
    const scene = await Scene.start(t, { claims: { roles }, ...options });
    scene.publishForbidden = () =>
      scene.track(scene.client.publish("forbidden", { json: 0 }));
    return scene;
  }

  test("that is a transaction is treated as a publish", async (t) => {
    const scene = await Scene.start(t);
    const commit = (...values) =>
      scene.track(
        scene.client.transaction((transaction) => {
          for (const json of values) transaction.publish(scene.group, { json });
        }),
      );
    scene.relay.down = exceptAcks;
    commit(1, 2);
    await scene.arrived(2);
    await scene.swallow(1, () => commit(3, 4));
    await scene.loseSession();
    assert.deepEqual(await scene.outcomes(), ["duplicate", "new"]);
    assert.deepEqual(await scene.received(), numbers(4));
  });

  test("with latest resolves if it was executed, and otherwise gives way to a newer value", async (t) => {
    const scene = await Scene.start(t);
    const latest = true;
    scene.relay.down = exceptAcks;
    scene.publish(1, { latest });
    await scene.arrived(1);
    await scene.loseSession();
    await scene.outcomes();
    await scene.swallow(1, () => scene.publish(2, { latest }));
    scene.publish(3, { latest });
    scene.publish(4);
    await scene.loseSession();
    assert.deepEqual(await scene.outcomes(), [
      "duplicate",
      "dropped",
      "new",
      "new",
    ]);
    assert.deepEqual(await scene.received(), [1, 3, 4]);
  });

  test("rejects if a later publish was executed", async (t) => {
    const scene = await startRestricted(t);
    scene.relay.down = exceptAcks;
    scene.publishForbidden();
    scene.publish(1);
    await scene.arrived(1);
    await scene.swallow(1, () => scene.publish(2));
    await scene.loseSession();
    assert.deepEqual(await scene.outcomes(), [LOST, "duplicate", "new"]);
    assert.deepEqual(
      scene.client.events.sessionLost[0].unknown.map(({ group }) => group),
      ["forbidden"],
    );
  });

  test("rejects if a later publish was answered, also after a restart", async (t) => {
    const scene = await Scene.start(t, { store: memoryStore() });
    scene.relay.up = (frame) => frame.data !== 1 && frame;
    scene.publish(1);
    scene.publish(2);
    await within("the later ack", scene.calls[1]);
    scene.unplug();
    await scene.closeSession();
    await scene.client.suspend();
    scene.relay.mend();
    const { started } = await connect(t, undefined, scene.options);
    assert.equal(await outcomeOf(started.pending[0].result), LOST);
    assert.deepEqual(await scene.received(), [2]);
  });

  test("is sent again if only a later join or latest value was executed", async (t) => {
    const scene = await Scene.start(t);
    scene.relay.up = (frame) => frame.data !== 2 && frame;
    scene.relay.down = exceptAcks;
    scene.publish(2);
    scene.track(scene.client.join("joined"));
    scene.publish(1, { latest: true });
    await scene.arrived(1);
    await scene.loseSession();
    assert.deepEqual(await scene.outcomes(), ["new", "new", "duplicate"]);
  });

  test("rejects if it is older than the tombstone's ranges", async (t) => {
    const scene = await startRestricted(t);
    scene.relay.down = exceptAcks;
    scene.publish(1);
    // These make 16 more ranges, and with `latest` they overtake nothing.
    for (const json of numbers(16)) {
      for (const prefix of ["forbidden", scene.group]) {
        const group = `${prefix}-${json}`;
        scene.client.publish(group, { json }, { latest: true }).catch(nothing);
      }
    }
    scene.publish(2, { latest: true });
    await scene.arrived(2);
    await scene.loseSession();
    assert.deepEqual(await scene.outcomes(), [LOST, "duplicate"]);
    assert.deepEqual(await scene.received(), [1, 2]);
  });

  test("is not pushed out of the next tombstone by the gaps that others leave", async (t) => {
    const scene = await Scene.start(t);
    await scene.swallow(40, () => {
      for (const json of numbers(20)) {
        scene.publish(json);
        scene.client.sendEvent("gap", { json }).catch(nothing);
      }
    });
    await scene.loseSession();
    scene.relay.down = exceptAcks;
    await scene.arrived(20);
    await scene.loseSession();
    assert.deepEqual(await scene.outcomes(), Array(20).fill("duplicate"));
    assert.deepEqual(await scene.received(), numbers(20));
  });

  test("that waits for a retry keeps its place", async (t) => {
    for (const name of ["InternalServerError", "TooManyRequests"]) {
      const scene = await Scene.start(t);
      const { client, relay } = scene;
      // The pong of a ping that takes the publish's place becomes its refusal.
      const ackIds = [];
      relay.up = ({ ackId }) => ackId && ackIds.push(ackId) && { type: "ping" };
      relay.down = ({ type }) =>
        type === "pong" && {
          type: "ack",
          ackId: ackIds.shift(),
          error: { name },
        };
      numbers(3).forEach((json) => scene.publish(json));
      await until("the refusals", () => client.frames("ack").length >= 3);
      scene.publish(4);
      await scene.loseSession();
      assert.deepEqual(await scene.outcomes(), Array(4).fill("new"));
      assert.deepEqual(await scene.received(), numbers(4));
    }
  });

  test("that settles a job resolves or is refused", async (t) => {
    const scene = await Scene.start(t);
    const { client } = scene;
    const { create, status } = subscriptions;
    const name = await create();
    const jobs = client.subscribe(name, { credit: 4 })[Symbol.asyncIterator]();
    const held = [];
    for (const json of numbers(4)) {
      await client.publish(name, { json });
      held.push(await next(jobs));
    }
    const commit = (job) =>
      client.transaction((transaction) => {
        transaction.publish(scene.group, job.data);
        transaction.complete(job);
      });
    scene.relay.down = exceptAcks;
    scene.track(held[0].complete());
    scene.track(commit(held[1]));
    await until("both", async () => (await status(name)).completed === 2);
    let refused;
    await scene.swallow(2, () => {
      scene.track(held[2].complete());
      refused = commit(held[3]);
      scene.track(refused);
    });
    await scene.loseSession();
    assert.deepEqual(await scene.outcomes(), [
      "new",
      "duplicate",
      "Stale",
      "Stale",
    ]);
    await assert.rejects(refused, RefusedError);
    assert.deepEqual(
      [await scene.received(), (await status(name)).completed],
      [[2], 2],
    );
  });

  test("that is an event, an invocation, a stream or a transaction with an input rejects", async (t) => {
    const scene = await Scene.start(t, { acknowledge: "processed" });
    const { client, group } = scene;
    await serviceOf(gateway).sendToConnection(client.connectionId, "input");
    const input = await next(client.messages());
    await scene.swallow(5, () => {
      scene.track(client.sendEvent("event", { json: 0 }));
      scene.track(client.invoke("event", { json: 0 }));
      scene.track(client.openStream(group));
      scene.track(
        client.transaction((transaction) => {
          transaction.publish(group, { json: 0 });
          transaction.processed(input);
        }),
      );
      scene.publish(1);
    });
    await scene.loseSession();
    assert.deepEqual(await scene.outcomes(), [LOST, LOST, LOST, LOST, "new"]);
    assert.deepEqual(await scene.received(), [1]);
  });

  test("rejects if the resume gets no tombstone", async (t) => {
    const scene = await Scene.start(t);
    await scene.leaveInDoubt();
    await scene.loseSession();
    scene.relay.down = (frame) => frame.event !== "ended" && frame;
    assert.deepEqual(await scene.outcomes(), Array(4).fill(LOST));
    assert.deepEqual(await scene.received(), [1, 2]);
  });

  test("outlasts any number of sessions that end while it is in flight", async (t) => {
    const scene = await Scene.start(t);
    let copies = 0;
    scene.relay.up = (frame) => (frame.data === 1 ? void copies++ : frame);
    scene.publish(1);
    for (const count of numbers(6)) {
      await until("the next copy", () => copies === count);
      if (count === 6) scene.relay.mend();
      await (count % 2 === 0 ? scene.overflow() : scene.closeSession());
    }
    assert.deepEqual(await scene.outcomes(), ["new"]);
    assert.deepEqual(await scene.received(), [1]);
  });
});

test("the time to live of a publish that was not executed counts as in the queue", async (t) => {
  const scene = await Scene.start(t);
  scene.relay.down = exceptAcks;
  scene.publish(1, { ttlSeconds: 150 });
  await scene.arrived(1);
  await scene.swallow(2, () => {
    scene.publish(2, { ttlSeconds: 150 });
    scene.publish(3, { ttlSeconds: 300 });
  });
  scene.unplug();
  await scene.closeSession();
  const url = await scene.sign();
  scene.getUrl = () => url;
  const now = Date.now;
  t.mock.method(Date, "now", () => now() + 150_000);
  scene.relay.mend();
  assert.deepEqual(await scene.outcomes(), ["duplicate", "Expired", "new"]);
  assert.ok(scene.client.frames("sendToGroup").at(-1).ageSeconds >= 150);
  assert.deepEqual(await scene.received(), [1, 3]);
});

describe("a request that ends sessions", { concurrency: true }, () => {
  // The client would not send these, so the relay makes them.
  const spoilers = {
    1003: () => Buffer.from("binary"),
    1007: ({ ackId, ...frame }) => ({ ...frame, ttlSeconds: "soon" }),
    1009: (frame) => ({ ...frame, padding: "x".repeat(1024 * 1024) }),
  };
  for (const [code, spoil] of Object.entries(spoilers)) {
    test(`with ${code} fails with those that were sent and not executed`, async (t) => {
      const scene = await Scene.start(t);
      const { client, relay } = scene;
      await client.join("rejoined");
      relay.down = exceptAcks;
      scene.track(client.join("executed"));
      scene.publish(1);
      await scene.arrived(1);
      await scene.swallow(3, () => {
        scene.publish(2);
        scene.track(client.join("swallowed"));
        scene.track(client.publish("values", { json: 0 }, { latest: true }));
      });
      relay.up = (frame) => frame.data === 3 && spoil(frame);
      const stopListening = client.on("disconnected", () => {
        stopListening();
        relay.mend();
        scene.publish(4);
      });
      scene.publish(3);
      await until("the last call", () => scene.calls.length === 7);
      assert.deepEqual(await scene.outcomes(), [
        ...["new", "duplicate"],
        ...Array(4).fill("BadRequest"),
        "new",
      ]);
      assert.deepEqual(await scene.received(), [1, 4]);
      assert.equal(client.events.disconnected[0].code, Number(code));
      assert.equal(client.events.sessionLost.length, 1);
      assert.deepEqual(client.rejoined, ["rejoined"]);
    });
  }

  test("is not repeated without a tombstone, whatever its kind", async (t) => {
    const scene = await Scene.start(t);
    const { client, relay } = scene;
    await scene.swallow(2, () => {
      scene.track(client.join("swallowed"));
      scene.publish(1, { latest: true });
    });
    relay.up = (frame) => frame.data === 2 && spoilers[1007](frame);
    relay.down = (frame) => frame.event !== "ended" && frame;
    scene.track(client.publish("other", { json: 2 }));
    assert.deepEqual(await scene.outcomes(), ["BadRequest", LOST, LOST]);
    assert.equal(client.events.sessionLost.length, 1);
  });

  test("fails nothing if the session has survived that close", async (t) => {
    const scene = await Scene.start(t);
    const { client, relay } = scene;
    await scene.swallow(1, () => scene.publish(1));
    relay.cut(1009);
    await until("the resume", () => client.events.connected.length === 2);
    scene.mendOnDisconnect();
    await scene.closeSession();
    assert.deepEqual(await scene.outcomes(), ["new"]);
    assert.deepEqual(await scene.received(), [1]);
  });

  test("with its own echo is published once", async (t) => {
    const scene = await Scene.start(t);
    const { client } = scene;
    await client.join("echo");
    scene.relay.down = exceptAcks;
    scene.mendOnDisconnect();
    scene.track(client.publish("echo", { text: "x".repeat(OUTBOX_BYTES + 1) }));
    assert.deepEqual(await scene.outcomes(), ["duplicate"]);
    await until("the rejoin", () => client.rejoined.length > 0);
    assert.equal(client.frames("sendToGroup").length, 1);
  });
});

test("a producer that is killed at each step of the recovery, and outstays the retention, publishes 1,000 messages once each", async (t) => {
  const PER_STEP = 70;
  const steps = [
    "received system ended",
    "session lost",
    "received system connected",
    "before storing the session with a predecessor",
    "after storing the session with a predecessor",
    "before storing the session",
    "after storing the session",
    `sent sendToGroup ${PER_STEP * 8 + 10}`, // One of this step's resent publishes.
    "received ack",
  ];
  const relay = await Relay.start(t, [brief]);
  const received = await observe(t, brief, "killed");
  const settings = {
    url: await urlOf(relay),
    directory: await temporaryDirectory(t),
    group: "killed",
    count: 1_000,
  };
  let session;

  /** Lets the publishes up to `last` through. Returns a function that tells whether a later one was lost. */
  function limitTo(last, down) {
    let hasLost = false;
    relay.up = (frame) => {
      hasLost ||= frame.data > last;
      return !(frame.data > last) && frame;
    };
    relay.down = (frame) => {
      session = frame.connectionId ?? session;
      return down(frame);
    };
    return () => hasLost;
  }

  for (const [index, crash] of steps.entries()) {
    const last = PER_STEP * (index + 1);
    const hasLost = limitTo(last, exceptAcks);
    const producer = run(t, "producer", settings);
    await until(
      "publishes of both fates without an ack",
      () => hasLost() && received.messages.length >= last,
    );
    await producer.kill();
    await ended(brief, session);

    limitTo(last + 20, (frame) => frame);
    await run(t, "producer", { ...settings, crash }).crashed();
    await ended(brief, session);
  }
  relay.mend();
  await run(t, "producer", settings).printed("done");
  assert.deepEqual(await received(), numbers(1_000));
});
