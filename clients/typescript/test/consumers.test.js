/** A consumer keeps its places while its rights change, gets no processed message again, and is told if its store is new. */
import assert from "node:assert/strict";
import { after, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { memoryStore } from "oncewire-client";
import { Hub } from "oncewire-client/server";

import { Gateway } from "../../../tests/support/js/gateway.js";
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
  /** Of all its clients: the gaps with an error, and those without. */
  losses = [];
  gaps = [];
  /** While this is set, it takes no further message. */
  isStuck = false;
  /** It is appended to the client URL. */
  query = "";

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
      if (error) this.losses.push(group);
      else this.gaps.push(group);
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

describe("a consumer's rewind", CONCURRENT, () => {
  const REWIND = { rewind: 100 };

  for (const way of ["suspend", "close", "expire"]) {
    test(`counts only at the first join, after ${way}`, async (t) => {
      const consumer = await Consumer.create(t);
      await consumer.send(1, 2);
      await consumer.start();
      assert.equal((await consumer.join(REWIND)).rewound, 2);
      await consumer.send(3);
      await consumer.assertOrders(numbers(3));
      await consumer.stop(way);
      await consumer.send(4);
      await consumer.start();
      await consumer.join(REWIND);
      await consumer.send(5);
      await consumer.assertOrders(numbers(5));
      assert.deepEqual(consumer.gaps, []);
    });
  }

  test("counts once if two joins are under way", async (t) => {
    const consumer = await Consumer.create(t);
    await consumer.send(1, 2);
    await consumer.start();
    await Promise.all([consumer.join(REWIND), consumer.join(REWIND)]);
    await consumer.send(3);
    await consumer.assertOrders(numbers(3));
    assert.deepEqual(consumer.gaps, []);
  });

  test("still counts after a join that was refused", async (t) => {
    const consumer = await Consumer.create(t);
    await consumer.send(1, 2);
    consumer.allowed = [consumer.other];
    await consumer.start();
    await assert.rejects(consumer.join(REWIND), FORBIDDEN);
    await consumer.allow([consumer.group]);
    await consumer.join(REWIND);
    await consumer.assertOrders([1, 2]);
  });

  test("repeats nothing after a leave, and reports what it leaves out", async (t) => {
    const consumer = await afterTwoOrders(t);
    await consumer.client.leave(consumer.group);
    await consumer.stop();
    await consumer.send(3);
    await consumer.start();
    const { rewound, complete } = await consumer.join(REWIND);
    await consumer.send(4);
    await consumer.assertOrders([1, 2, 4]);
    assert.deepEqual([rewound, complete], [0, false]);
  });

  test("repeats nothing that the token's group has brought", async (t) => {
    const consumer = await afterTwoOrders(t, { how: "the token" });
    await consumer.stop();
    consumer.how = "both";
    await consumer.start();
    await consumer.join(REWIND);
    await consumer.send(3);
    await consumer.assertOrders(numbers(3));
  });

  /** Joins a token's group. The gateway gets that join after `send`, whose last order is 3. */
  async function joinAfter(consumer, options, send) {
    await consumer.start();
    let isSent = false;
    consumer.relay.up = (frame) => {
      if (frame.type !== "joinGroup") return frame;
      isSent = true;
    };
    const joined = consumer.join(options);
    await until("the join's frame", () => isSent);
    await send();
    await until("the order 3", () => consumer.hasReceived(3));
    consumer.relay.mend();
    consumer.relay.cut();
    await joined;
  }

  test("is not overtaken by a live message of the token's group", async (t) => {
    const consumer = await Consumer.create(t, { how: "both" });
    await consumer.send(1, 2);
    await joinAfter(consumer, REWIND, () => consumer.send(3));
    await consumer.send(4);
    await consumer.assertOrders(numbers(4));
    assert.deepEqual(consumer.gaps, []);
  });

  for (const rewind of [100, 3, "15m"]) {
    test(`of ${rewind} is no gap if it begins with the first live message of the token's group`, async (t) => {
      const consumer = await Consumer.create(t, { how: "both" });
      await joinAfter(consumer, { rewind }, () => consumer.send(1, 2, 3));
      await consumer.send(4);
      await consumer.assertOrders(numbers(4));
      assert.deepEqual(consumer.gaps, []);
    });
  }

  for (const isTransaction of [false, true]) {
    test(`is a gap if it lacks a live message of the token's group${isTransaction ? ", also within a transaction" : ""}`, async (t) => {
      const consumer = await Consumer.create(t, { how: "both" });
      const { group } = consumer;
      const messages = numbers(3).map((json) => ({ group, data: { json } }));
      await joinAfter(consumer, { rewind: 2 }, () =>
        isTransaction ? hub.transaction(messages) : consumer.send(1, 2, 3),
      );
      await consumer.send(4);
      await consumer.assertOrders([2, 3, 4]);
      assert.deepEqual(consumer.gaps, [group]);
    });
  }

  test("repeats nothing if the client stops before its store has the first commit", async (t) => {
    const consumer = await Consumer.create(t);
    await consumer.send(1, 2);
    const { store } = consumer;
    const afterKill = memoryStore();
    const write = store.write;
    store.write = async (changes) => {
      await sleep(50);
      if (consumer.orders.length === 0) await afterKill.write(changes);
      await write(changes);
    };
    await consumer.start();
    await consumer.join(REWIND);
    await consumer.assertOrders([1, 2]);
    await consumer.stop("expire");

    consumer.store = afterKill;
    await consumer.start();
    await consumer.join(REWIND);
    await consumer.send(3);
    await consumer.assertOrders(numbers(3));
    assert.deepEqual(consumer.gaps, []);
  });

  test("is a gap in every group once the store has read 10,000 groups", async (t) => {
    for (const [groupCount, rewound] of [
      [9_999, 1],
      [10_000, 0],
    ]) {
      const consumer = await afterTwoOrders(t);
      await consumer.client.leave(consumer.group);
      await consumer.stop();
      const keys = numbers(groupCount - 1).map((number) => `begun/${number}`);
      await consumer.store.write(new Map(keys.map((key) => [key, "true"])));
      await hub.publish(consumer.other, { json: 3 });
      await consumer.start();
      const first = await consumer.join(REWIND, consumer.other);
      assert.equal(first.rewound, rewound);
      const again = await consumer.join(REWIND);
      assert.deepEqual([again.rewound, again.complete], [0, false]);
    }
  });

  test("in its URL counts only for the first store", async (t) => {
    const consumer = await Consumer.create(t, { how: "the token" });
    consumer.query = "&oncewire_rewind=100";
    await consumer.send(1, 2);
    await consumer.start();
    await consumer.assertOrders([1, 2]);
    await consumer.stop("close");
    consumer.store = memoryStore();
    await consumer.start();
    await consumer.send(3);
    await consumer.assertOrders(numbers(3));
    assert.ok(consumer.gaps.includes(consumer.group));
  });

  test("repeats nothing that was processed with a lost store", async (t) => {
    const consumer = await afterTwoOrders(t);
    await consumer.stop("close");
    consumer.store = memoryStore();
    await consumer.start();
    assert.equal((await consumer.join(REWIND)).complete, false);
    await consumer.send(3);
    await consumer.assertOrders(numbers(3));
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
