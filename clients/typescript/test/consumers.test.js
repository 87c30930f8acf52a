/** A consumer keeps its places while its rights change, gets no processed message again, and is told if its store is new. */
import assert from "node:assert/strict";
import { after, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { memoryStore } from "oncewire-client";
import { Hub } from "oncewire-client/server";

import { Gateway } from "../../../tests/tools/js/gateway.js";
import { fetchRest } from "../../../tests/tools/js/service.js";
import { Relay } from "./support/relay.js";
import {
  clientOf,
  CONFIG,
  numbers,
  serviceOf,
  until,
  within,
} from "./support/scene.js";

const CONCURRENT = { concurrency: 4 };
const FORBIDDEN = { code: "Forbidden" };

const gateway = await Gateway.start({ after }, { toml: CONFIG });
const hub = new Hub("chat", gateway.connectionString, { retrySeconds: 240 });

/** The claims by which a token gives groups. */
const ACCESS = {
  "a role": (groups) => ({ roles: rolesFor(groups) }),
  "the token": (groups) => ({ groups }),
  both: (groups) => ({ roles: rolesFor(groups), groups }),
};
const WAYS = ["a role", "the token"];

function rolesFor(groups) {
  return groups.map((group) => `webpubsub.joinLeaveGroup.${group}`);
}

let count = 0;

/** The guide's consumer, with a store and a database that outlast its clients. */
class Consumer {
  store = memoryStore();
  /** The database. */
  orders = [];
  watermark;
  /** Of all its clients: the groups' gaps with an error, and those without. */
  losses = [];
  gaps = [];
  /** While this is set, it takes no further message. */
  isStuck = false;
  /** It is appended to the client URL. */
  query = "";
  /** If set, the listener of `gap` returns its result. */
  reload;

  static async create(t, { how = "a role", prefix = "kept" } = {}) {
    const consumer = new Consumer();
    consumer.t = t;
    consumer.how = how;
    consumer.user = `consumer-${++count}`;
    consumer.group = `${prefix}.orders-${count}`;
    consumer.other = `${prefix}.refunds-${count}`;
    consumer.allowed = [consumer.group, consumer.other];
    consumer.relay = await Relay.start(t, [gateway]);
    return consumer;
  }

  async start() {
    const { user, relay } = this;
    const claims = () => ACCESS[this.how](this.allowed);
    const client = clientOf(this.t, undefined, {
      getUrl: async () => {
        const { endpoint } = relay;
        const url = await hub.clientUrl({ user, endpoint, ...claims() });
        return url + this.query;
      },
      store: this.store,
      acknowledge: "processed",
      watermark: () => this.watermark,
    });
    client.on("gap", ({ group, error }) => {
      if (group === undefined) return;
      if (error) this.losses.push(group);
      else this.gaps.push(group);
      return this.reload?.(error);
    });
    this.client = client;
    this.isStuck = false;
    await within("the start", client.start());
    void this.#read(client);
  }

  /** Starts a client, and joins unless the token does that. */
  async deploy() {
    await this.start();
    if (this.how === "a role") return this.join();
  }

  join(options, group = this.group) {
    return within("the join", this.client.join(group, options));
  }

  async send(...values) {
    for (const json of values) await hub.publish(this.group, { json });
  }

  /** Gives the running client a token with these groups. */
  async allow(groups) {
    const renewals = () =>
      this.client.frames("system").filter(({ event }) => event === "renewed");
    const before = renewals().length;
    this.allowed = groups;
    await hub.revokeTokens(this.user);
    await until("the renewal", () => renewals().length > before);
  }

  /** Stops the client as `suspend` or `close` do. `expire` also ends the session, but the store still names it. */
  async stop(way = "suspend") {
    const { connectionId } = this.client;
    if (way === "close") return this.client.close();
    await this.client.suspend();
    if (way === "suspend") return;
    const service = serviceOf(gateway);
    await service.closeConnection(connectionId);
    await until(
      "the end of the session",
      async () => !(await service.connectionExists(connectionId)),
    );
  }

  async assertOrders(expected) {
    const last = expected.at(-1);
    await until(`the order ${last}`, () => this.orders.includes(last));
    assert.deepEqual(this.orders, expected);
  }

  hasReceived(json) {
    return this.client.frames("message").some(({ data }) => data === json);
  }

  async #read(client) {
    for await (const message of client.messages()) {
      if (this.isStuck) return;
      this.orders.push(message.data.json);
      this.watermark = message.watermark;
      void message.processed();
    }
  }
}

async function entriesOf(store) {
  const entries = new Map(await store.open());
  await store.close();
  return entries;
}

/** Returns a consumer that has processed the orders 1 and 2. */
async function afterTwoOrders(t, options) {
  const consumer = await Consumer.create(t, options);
  await consumer.deploy();
  await consumer.send(1, 2);
  await consumer.assertOrders([1, 2]);
  return consumer;
}

for (const how of WAYS) {
  describe(`a right by ${how} that comes back`, CONCURRENT, () => {
    /** Runs one deployment without the group, during which 3 and 4 are sent. */
    async function deployWithoutRight(consumer, way) {
      const { allowed, group } = consumer;
      await consumer.stop(way);
      consumer.allowed = [consumer.other];
      await consumer.start();
      await assert.rejects(consumer.join(), FORBIDDEN);
      await until("the loss", () => consumer.losses.includes(group));
      await consumer.send(3, 4);
      await consumer.stop(way);
      consumer.allowed = allowed;
    }

    for (const way of ["suspend", "close", "expire"]) {
      test(`continues in the next deployment, after ${way}`, async (t) => {
        const consumer = await afterTwoOrders(t, { how });
        await deployWithoutRight(consumer, way);
        await consumer.deploy();
        await consumer.send(5, 6);
        await consumer.assertOrders(numbers(6));
        assert.deepEqual(consumer.gaps, []);
      });

      test(`is a gap without history, after ${way}`, async (t) => {
        const consumer = await afterTwoOrders(t, { how, prefix: "plain" });
        const { group, gaps } = consumer;
        await deployWithoutRight(consumer, way);
        const joined = await consumer.deploy();
        if (joined) assert.equal(joined.complete, false);
        await until("the gap", () => gaps.includes(group));
        await consumer.send(5);
        await consumer.assertOrders([1, 2, 5]);
      });
    }

    test("continues if it comes back in the other way", async (t) => {
      const consumer = await afterTwoOrders(t, { how });
      await deployWithoutRight(consumer, "suspend");
      consumer.how = WAYS.find((other) => other !== how);
      await consumer.deploy();
      await consumer.send(5);
      await consumer.assertOrders(numbers(5));
    });

    test("continues in a client that keeps running", async (t) => {
      const consumer = await afterTwoOrders(t, { how });
      const { allowed, group } = consumer;
      await consumer.allow([consumer.other]);
      await until("the loss", () => consumer.losses.includes(group));
      await consumer.send(3, 4);
      await consumer.allow(allowed);
      await consumer.send(5);
      await consumer.assertOrders(numbers(5));
      assert.deepEqual(consumer.gaps, []);
    });

    test("brings the unprocessed messages that the renewal has skipped, after a restart", async (t) => {
      const consumer = await afterTwoOrders(t, { how });
      const { allowed } = consumer;
      consumer.isStuck = true;
      await consumer.send(3);
      await until("the order 3", () => consumer.hasReceived(3));
      await consumer.allow([consumer.other]);
      await consumer.send(4);
      await consumer.allow(allowed);
      await until("the order 4", () => consumer.hasReceived(4));
      await consumer.stop();
      await consumer.deploy();
      await consumer.send(5);
      await consumer.assertOrders(numbers(5));
    });

    test("continues if the client has missed the renewal that took it away", async (t) => {
      const consumer = await afterTwoOrders(t, { how });
      const { allowed, relay } = consumer;
      relay.down = (frame) => {
        if (frame.event !== "renewed") return frame;
        relay.refusal = "reset";
        relay.cut();
      };
      consumer.allowed = [consumer.other];
      await hub.revokeTokens(consumer.user);
      await until("the lost renewal", () => relay.refusal);
      await consumer.stop();
      await consumer.send(3);
      consumer.allowed = allowed;
      relay.mend();
      await consumer.deploy();
      await consumer.send(4);
      await consumer.assertOrders(numbers(4));
      assert.deepEqual(consumer.gaps, []);
    });

    test("starts anew after a leave", async (t) => {
      const consumer = await afterTwoOrders(t, { how });
      const { allowed, group } = consumer;
      await consumer.allow([consumer.other]);
      await until("the loss", () => consumer.losses.includes(group));
      await consumer.client.leave(group).catch(() => {});
      await consumer.send(3);
      await consumer.allow(allowed);
      if (how === "a role") await consumer.join();
      await consumer.send(4);
      await consumer.assertOrders([1, 2, 4]);
    });
  });
}

test("a token's group keeps its place although a join is refused in a new session", async (t) => {
  const consumer = await afterTwoOrders(t, { how: "the token" });
  const { allowed, group, relay } = consumer;
  relay.up = (frame) => frame.type !== "joinGroup" && frame;
  const unanswered = assert.rejects(consumer.join());
  await consumer.stop("expire");
  await unanswered;
  relay.mend();

  consumer.allowed = [consumer.other];
  await consumer.start();
  await until("the loss", () => consumer.losses.includes(group));
  await until("the refusal", () => consumer.client.outstanding === 0);
  await consumer.send(3, 4);
  await consumer.allow(allowed);
  await consumer.send(5);
  await consumer.assertOrders(numbers(5));
  assert.deepEqual(consumer.gaps, []);
});

test("a consumer that is killed as soon as its join returns continues from there", async (t) => {
  const consumer = await Consumer.create(t);
  const { store } = consumer;
  const afterKill = memoryStore();
  const write = store.write;
  let isKilled = false;
  store.write = async (changes) => {
    await sleep(50);
    if (!isKilled) await afterKill.write(changes);
    await write(changes);
  };
  await consumer.deploy();
  isKilled = true;
  await consumer.stop("expire");
  await consumer.send(1);

  consumer.store = afterKill;
  await consumer.deploy();
  await consumer.send(2);
  await consumer.assertOrders([1, 2]);
});

for (const [calls, callAfterLeave] of Object.entries({
  "a leave": () => {},
  "a leave and a join": (consumer) => consumer.join(),
  "two leaves": ({ client, group }) => client.leave(group),
})) {
  test(`a restart after ${calls} is a gap while the catching up is unprocessed`, async (t) => {
    const consumer = await afterTwoOrders(t, { how: "both" });
    const { group, relay } = consumer;
    await consumer.stop("expire");
    await consumer.send(3);
    let passRejoin;
    relay.up = (frame, pass) => {
      if (frame.group !== group) return frame;
      passRejoin = () => pass(frame);
    };
    await consumer.start();
    await until("the rejoin", () => passRejoin);
    // While this message is unprocessed, the client acknowledges no later one.
    consumer.isStuck = true;
    await serviceOf(gateway).sendToUser(consumer.user, 0);
    await consumer.send(4);
    relay.mend();
    passRejoin();
    await until("the order 3", () => consumer.hasReceived(3));
    await within("the leave", consumer.client.leave(group));
    await within(calls, callAfterLeave(consumer));
    await consumer.stop();

    await consumer.start();
    await until("the order 4", () => consumer.orders.includes(4));
    assert.deepEqual(consumer.gaps, [group]);
  });
}

describe("a consumer's rewind", CONCURRENT, () => {
  const REFUSAL = {
    name: "TypeError",
    message: /can't rewind.*durable subscription.*hub\.history/,
  };

  test("is refused in a join, which is not sent", async (t) => {
    const consumer = await Consumer.create(t);
    await consumer.send(1);
    await consumer.start();
    for (const rewind of [100, 0, "15m", "epoch"]) {
      await assert.rejects(consumer.join({ rewind }), REFUSAL);
    }
    assert.deepEqual(consumer.client.frames("ack"), []);
    await consumer.join({ rewind: undefined });
    await consumer.send(2);
    await consumer.assertOrders([2]);
  });

  test("is refused in the URL, with a new store and with a used one", async (t) => {
    const consumer = await Consumer.create(t, { how: "the token" });
    for (const order of [1, 2]) {
      for (const name of ["oncewire_rewind", "Oncewire_Rewind"]) {
        consumer.query = `&${name}=100`;
        await assert.rejects(consumer.start(), REFUSAL);
      }
      consumer.query = "";
      await consumer.start();
      await consumer.send(order);
      await consumer.assertOrders(numbers(order));
      await consumer.stop();
    }
    assert.deepEqual(consumer.gaps, []);
  });

  for (const isStoreLost of [false, true]) {
    test(`from the server repeats nothing, with ${isStoreLost ? "a new" : "the same"} store`, async (t) => {
      const consumer = await Consumer.create(t);
      const { group } = consumer;
      const startAndAdd = async () => {
        await consumer.start();
        const path = `groups/${group}/connections/${consumer.client.connectionId}`;
        await fetchRest(gateway, "PUT", `chat/${path}?rewind=100`);
      };
      await consumer.send(1, 2);
      await startAndAdd();
      await consumer.assertOrders([1, 2]);
      await consumer.stop("expire");
      await consumer.send(3);
      if (isStoreLost) consumer.store = memoryStore();
      await startAndAdd();
      await consumer.send(4);
      await consumer.assertOrders(isStoreLost ? [1, 2, 4] : numbers(4));
      assert.deepEqual(consumer.gaps, [group]);
    });
  }

  test("that a store has yet to send repeats nothing, and is a gap", async (t) => {
    const consumer = await afterTwoOrders(t);
    await consumer.stop();
    const { store, group } = consumer;
    const frame = { type: "joinGroup", group, rewind: "100", ackId: 9 };
    await store.write(new Map([["request/9", JSON.stringify({ frame })]]));
    await consumer.send(3);
    await consumer.start();
    await until("the gap", () => consumer.gaps.includes(group));
    await consumer.send(4);
    await consumer.assertOrders(numbers(4));
  });

  test("that an earlier version has begun is not overtaken by a live message", async (t) => {
    const consumer = await Consumer.create(t, { how: "the token" });
    await consumer.send(1, 2);
    await consumer.start();
    await until("no request", () => consumer.client.outstanding === 0);
    await consumer.stop();
    await consumer.send(3);
    // That version has stored such a place at the ack of `join`.
    const key = `place/${consumer.group}`;
    const place = JSON.parse((await entriesOf(consumer.store)).get(key));
    const begun = { ...place, rewind: "100", seen: place.revision };
    const messages = { state: "reading", skipThrough: 0 };
    const membership = {
      joinedFor: "nobody",
      isNamed: true,
      messages,
      rewinds: [],
    };
    await consumer.store.write(
      new Map([
        ["version", "5"],
        [`membership/${consumer.other}`, undefined],
        [key, JSON.stringify(begun)],
        [`membership/${consumer.group}`, JSON.stringify(membership)],
      ]),
    );
    await consumer.start();
    await consumer.send(4);
    await consumer.assertOrders(numbers(4));
  });
});

describe("a new store remembers the loss", CONCURRENT, () => {
  /** Returns a consumer whose new store has committed an order, and never read `other`. */
  async function afterLoss(t, how, way) {
    const consumer = await afterTwoOrders(t, { how });
    await consumer.stop("close");
    consumer.store = memoryStore();
    consumer.allowed = [consumer.group];
    await consumer.deploy();
    await consumer.send(3);
    await consumer.assertOrders(numbers(3));
    await consumer.stop(way);
    consumer.allowed.push(consumer.other);
    return consumer;
  }

  for (const way of ["suspend", "close"]) {
    test(`for a later join, after ${way}`, async (t) => {
      const consumer = await afterLoss(t, "a role", way);
      const { group, other } = consumer;
      for (const isGap of [true, false]) {
        await consumer.deploy();
        const { complete } = await consumer.join({}, other);
        assert.equal(complete === false, isGap);
        assert.deepEqual(consumer.gaps, [group, other]);
        await consumer.stop(way);
      }
    });

    test(`for a group of a later token, after ${way}`, async (t) => {
      const consumer = await afterLoss(t, "the token", way);
      const { group, other, gaps } = consumer;
      await consumer.deploy();
      await until("the gap", () => gaps.includes(other));
      assert.deepEqual(gaps, [group, other]);
    });
  }
});

describe("two stores that share a database", CONCURRENT, () => {
  for (const how of WAYS) {
    for (const way of ["suspend", "close", "expire"]) {
      test(`repeat nothing when they take turns, by ${how}, after ${way}`, async (t) => {
        const consumer = await afterTwoOrders(t, { how });
        const stores = [memoryStore(), consumer.store];
        for (let turn = 0; turn < 4; turn++) {
          await consumer.stop(way);
          consumer.store = stores[turn % 2];
          await consumer.deploy();
          await consumer.send(turn + 3);
          await consumer.assertOrders(numbers(turn + 3));
          const gaps = consumer.gaps.filter((name) => name === consumer.group);
          assert.equal(gaps.length, turn + 1);
        }
      });
    }
  }

  test("end a session only once for one watermark", async (t) => {
    const consumer = await afterTwoOrders(t);
    const { store, client } = consumer;
    const { connectionId } = client;
    await consumer.stop();
    consumer.store = memoryStore();
    await consumer.deploy();
    await consumer.send(3);
    await consumer.assertOrders(numbers(3));
    await consumer.stop();

    consumer.store = store;
    await consumer.deploy();
    await until(
      "the end of the first session",
      async () => !(await serviceOf(gateway).connectionExists(connectionId)),
    );
    await consumer.stop();
    await consumer.send(4);
    await consumer.deploy();
    await consumer.assertOrders(numbers(4));
    assert.equal(consumer.gaps.length, 2);
  });

  test("repeat nothing if the returning one stops before it has a new session", async (t) => {
    const consumer = await afterTwoOrders(t);
    const { store, relay } = consumer;
    await consumer.stop();
    consumer.store = memoryStore();
    await consumer.deploy();
    await consumer.send(3);
    await consumer.assertOrders(numbers(3));
    await consumer.stop();

    consumer.store = store;
    relay.refusal = "reset";
    const failed = assert.rejects(consumer.start());
    await until("an attempt", () => consumer.client.events.disconnected[0]);
    await consumer.stop();
    await failed;
    relay.mend();
    await consumer.deploy();
    await consumer.send(4);
    await consumer.assertOrders(numbers(4));
    assert.equal(consumer.gaps.length, 2);
  });
});

describe("a consumer's gap", CONCURRENT, () => {
  /** Returns a consumer whose listener is reloading, and the reloads' resolvers. */
  async function duringReload(t) {
    const consumer = await afterTwoOrders(t, { prefix: "plain" });
    const reloads = [];
    consumer.reload = (error) =>
      error ??
      new Promise((resolve, reject) => reloads.push({ resolve, reject }));
    await consumer.stop("expire");
    await consumer.deploy();
    await consumer.send(3);
    await consumer.assertOrders(numbers(3));
    assert.equal(reloads.length, 1);
    return { consumer, reloads };
  }

  /** Returns how many gaps the next run reports. Its listener returns at once. */
  async function gapsOfNextRun(consumer) {
    const order = consumer.orders.length + 1;
    await sleep(0);
    await consumer.stop();
    consumer.reload = undefined;
    consumer.gaps = [];
    await consumer.deploy();
    await consumer.send(order);
    await consumer.assertOrders(numbers(order));
    return consumer.gaps.length;
  }

  test("is repeated until its listener has finished", async (t) => {
    const { consumer } = await duringReload(t);
    assert.equal(await gapsOfNextRun(consumer), 1);
    assert.equal(await gapsOfNextRun(consumer), 0);
  });

  test("is not repeated after its listener's promise has resolved", async (t) => {
    const { consumer, reloads } = await duringReload(t);
    reloads[0].resolve();
    assert.equal(await gapsOfNextRun(consumer), 0);
  });

  test("is repeated after its listener has failed", async (t) => {
    const { consumer, reloads } = await duringReload(t);
    const failure = new Error("the database is down");
    reloads[0].reject(failure);
    await until("the error", () => consumer.client.events.error[0]);
    assert.deepEqual(consumer.client.events.error.splice(0), [failure]);
    assert.equal(await gapsOfNextRun(consumer), 1);
  });

  test("is not cleared by the promise of an older gap", async (t) => {
    const { consumer, reloads } = await duringReload(t);
    await serviceOf(gateway).closeConnection(consumer.client.connectionId);
    await until("the second gap", () => reloads.length === 2);
    reloads[0].resolve();
    assert.equal(await gapsOfNextRun(consumer), 1);
  });

  test("is not cleared by a later loss of the group", async (t) => {
    const consumer = await afterTwoOrders(t);
    const { allowed, group } = consumer;
    await consumer.stop();
    consumer.store = memoryStore();
    consumer.reload = (error) => error ?? new Promise(() => {});
    await consumer.deploy();
    await consumer.allow([consumer.other]);
    await until("the loss", () => consumer.losses.includes(group));
    await consumer.allow(allowed);
    assert.equal(await gapsOfNextRun(consumer), 1);
  });

  test("is not repeated if it was a loss, and the right has come back", async (t) => {
    const consumer = await afterTwoOrders(t);
    const { allowed, group } = consumer;
    // Like a listener that stops the program when it has lost its group.
    consumer.reload = () => new Promise(() => {});
    await consumer.allow([consumer.other]);
    await until("the loss", () => consumer.losses.includes(group));
    await consumer.stop();
    consumer.allowed = allowed;
    consumer.losses = [];
    await consumer.deploy();
    await consumer.send(3);
    await consumer.assertOrders(numbers(3));
    assert.deepEqual(consumer.losses, []);
  });

  test("is stored before the group's next message is given out", async (t) => {
    const consumer = await afterTwoOrders(t, { prefix: "plain" });
    const { store, group } = consumer;
    await consumer.stop("expire");
    const write = store.write;
    let ordersAtWrite;
    store.write = async (changes) => {
      if (changes.get(`gap/${group}`) && !ordersAtWrite) {
        await consumer.send(3);
        await until("the order 3", () => consumer.hasReceived(3));
        await sleep(0);
        ordersAtWrite = [...consumer.orders];
      }
      await write(changes);
    };
    consumer.reload = () => new Promise(() => {});
    await consumer.deploy();
    await consumer.assertOrders(numbers(3));
    assert.deepEqual(ordersAtWrite, [1, 2]);
  });
});
