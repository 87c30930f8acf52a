/** Sockets that are cut, sockets that are dead without saying so, and sessions that are gone. */
import assert from "node:assert/strict";
import { cp, rename, rm } from "node:fs/promises";
import { test } from "node:test";

import { fileStore, memoryStore, SessionLostError } from "oncewire-client";

import { Gateway } from "../../../tests/tools/js/gateway.js";
import { ProxyProcess } from "../../../tests/tools/js/proxy.js";
import { fetchRest } from "../../../tests/tools/js/service.js";
import { Relay } from "./support/relay.js";
import {
  clientOf,
  collect,
  CONFIG,
  connect,
  Deployment,
  DOWN,
  numbers,
  observe,
  onEachDeployment,
  PROTOCOLS,
  publishAll,
} from "./support/scene.js";
import {
  serviceOf,
  temporaryDirectory,
  unplug,
  until,
  within,
} from "./support/scene.js";

const responseTimeoutMs = 1_000;

const noticed = (client) =>
  until("the end of the socket", () =>
    client.events.disconnected.find(({ reason }) =>
      /did not answer a ping/.test(reason),
    ),
  );

onEachDeployment("broken sockets", async (t, deployment) => {
  for (const protocol of PROTOCOLS) {
    await t.test(
      `random cuts while 1,000 messages are published and received in ${protocol}`,
      async (t) => {
        const routes = [await deployment.route(), await deployment.route()];
        for (const [seed, route] of routes.entries())
          await route.cutAtRandom(seed, protocol === "json" ? 24_000 : 8_000);
        const [producer, consumer] = [
          await connect(t, routes[0], { protocol }),
          await connect(t, routes[1], { protocol }),
        ];
        await consumer.join(protocol);
        const messages = collect(consumer);
        await publishAll(producer, protocol, numbers(1_001));
        await until(
          "the last message",
          () => messages.at(-1)?.data.json === 1_001,
        );
        assert.deepEqual(
          messages.map(({ data }) => data.json),
          numbers(1_001),
        );
        for (const route of routes) assert.ok((await route.cuts()) > 0);
      },
    );
  }

  await t.test(
    "a proxy that swallows all bytes while 1,000 messages are published",
    async (t) => {
      const route = await deployment.route();
      const [all, client] = [
        await observe(t, await deployment.route(), "zombie"),
        await connect(t, route, { responseTimeoutMs }),
      ];
      await publishAll(client, "zombie", numbers(300));
      await route.proxy.strike("server_dies");
      await publishAll(client, "zombie", numbers(1_000).slice(300));
      await noticed(client);
      assert.deepEqual(await all(), numbers(1_000));
      assert.deepEqual(client.events.sessionLost, []);
    },
  );

  await t.test(
    "an idle client notices a dead socket, and gets what it has missed",
    async (t) => {
      const route = await deployment.route();
      const [client, producer] = [
        await connect(t, route, { responseTimeoutMs }),
        await connect(t, await deployment.route()),
      ];
      await client.join("idle");
      const messages = collect(client);
      await route.proxy.strike("server_dies");
      await producer.publish("idle", { text: "missed" });
      await noticed(client);
      await until("the message", () => messages.length === 1);
    },
  );

  await t.test(
    "a frozen gateway while 1,000 messages are published",
    async (t) => {
      const route = await deployment.route();
      const client = await connect(t, route, { responseTimeoutMs });
      await client.join("frozen");
      const messages = collect(client);
      await publishAll(client, "frozen", numbers(300));
      const { gateway } = route;
      const isAlone = deployment.gateways.length === 1;
      deployment.down.add(gateway);
      gateway.process.child.kill("SIGSTOP");
      try {
        const published = publishAll(
          client,
          "frozen",
          numbers(1_001).slice(300),
        );
        await until("a redial", () => client.events.disconnected.length > 0);
        if (isAlone) gateway.process.child.kill("SIGCONT");
        await published;
      } finally {
        await deployment.crash(gateway);
      }
      await until(
        "the last message",
        () => messages.at(-1)?.data.json === 1_001,
      );
      assert.deepEqual(
        messages.map(({ data }) => data.json),
        numbers(1_001),
      );
      assert.deepEqual(client.events.sessionLost, []);
    },
  );
});

onEachDeployment("lost sessions", async (t, deployment) => {
  const service = serviceOf(deployment.gateways[0]);

  /** Ends a client's session while it has no socket, after calling `meanwhile`. */
  async function endSession(route, client, meanwhile) {
    const plug = await unplug(route, client);
    await service.closeConnection(client.connectionId);
    await meanwhile();
    await plug();
    await until("the rejoin", () => client.rejoined.length > 0);
  }

  await t.test(
    "history fills the gap, and repeats no message of a transaction",
    async (t) => {
      const route = await deployment.route();
      const [client, producer] = [
        await connect(t, route),
        await connect(t, deployment.gateways[0]),
      ];
      await client.join("kept.gap");
      const messages = collect(client);
      await producer.transaction((transaction) =>
        numbers(3).forEach((json) => transaction.publish("kept.gap", { json })),
      );
      await until("the transaction", () => messages.length === 3);
      await endSession(route, client, () =>
        publishAll(producer, "kept.gap", [4, 5]),
      );
      await publishAll(producer, "kept.gap", [6]);
      await until("the last message", () => messages.at(-1).data.json === 6);
      assert.deepEqual(
        messages.map(({ data }) => data.json),
        numbers(6),
      );
      assert.deepEqual(client.events.gap, []);
    },
  );

  await t.test(
    "a gap that is longer than the history is reported, and filled as far as possible",
    async (t) => {
      const route = await deployment.route();
      const [client, producer] = [
        await connect(t, route),
        await connect(t, deployment.gateways[0]),
      ];
      await client.join("kept.long");
      const messages = collect(client);
      await endSession(route, client, () =>
        publishAll(producer, "kept.long", numbers(30)),
      );
      await until("the last message", () => messages.at(-1)?.data.json === 30);
      assert.deepEqual(
        messages.map(({ data }) => data.json),
        numbers(30).slice(10),
      );
      assert.deepEqual(client.events.gap, [
        { group: "kept.long", reason: "session" },
      ]);
    },
  );

  await t.test(
    "the rejoin of a group in the token fills the gap",
    async (t) => {
      const route = await deployment.route();
      const [client, producer] = [
        await connect(t, route, { claims: { groups: ["kept.token"] } }),
        await connect(t, deployment.gateways[0]),
      ];
      await client.join("kept.token");
      await endSession(route, client, () =>
        publishAll(producer, "kept.token", [1]),
      );
      assert.deepEqual(client.events.gap, []);
      const messages = collect(client);
      await publishAll(producer, "kept.token", [2]);
      await until("the last message", () => messages.at(-1)?.data.json === 2);
      assert.deepEqual(
        messages.map(({ data }) => data.json),
        [1, 2],
      );
    },
  );

  for (const isJoined of [false, true]) {
    await t.test(
      `a new session repeats nothing in a token's group that is ${isJoined ? "also" : "not"} joined`,
      async (t) => {
        const [route, group] = [await deployment.route(), `lobby.${isJoined}`];
        const [client, producer] = [
          await connect(t, route, { claims: { groups: [group] } }),
          await connect(t, deployment.gateways[0]),
        ];
        await client.join(isJoined ? group : "other");
        const messages = collect(client);
        await publishAll(producer, group, [1, 2, 3]);
        await until("the messages", () => messages.length === 3);
        await endSession(route, client, () => publishAll(producer, group, [4]));
        await publishAll(producer, group, [5]);
        await until("the last message", () => messages.at(-1).data.json === 5);
        assert.deepEqual(
          messages.map(({ data }) => data.json),
          numbers(5),
        );
      },
    );
  }

  await t.test(
    "the server's rewind of a new session brings only what follows the lost one's messages",
    async (t) => {
      const [route, group] = [await deployment.route(), "kept.older"];
      const [client, producer] = [
        await connect(t, route, { claims: { groups: ["lobby.older"] } }),
        await connect(t, deployment.gateways[0]),
      ];
      await client.join("other");
      const messages = collect(client);
      const add = (rewind) =>
        fetchRest(
          deployment.gateways[0],
          "PUT",
          `chat/groups/${group}/connections/${client.connectionId}?rewind=${rewind}`,
        );
      await publishAll(producer, group, [1, 2, 3]);
      await add(1);
      await until("the newest message", () => messages.length === 1);
      await endSession(route, client, () => {});
      await add(3);
      await publishAll(producer, group, [4]);
      await until("the last message", () => messages.at(-1).data.json === 4);
      assert.deepEqual(
        messages.map(({ data }) => data.json),
        [3, 4],
      );
    },
  );

  await t.test(
    "a rejoin brings neither the echoed nor the unechoed message of a transaction",
    async (t) => {
      const [route, group] = [await deployment.route(), "kept.echo"];
      const [client, producer] = [
        await connect(t, route),
        await connect(t, deployment.gateways[0]),
      ];
      await client.join(group);
      const messages = collect(client);
      await client.transaction((transaction) =>
        numbers(2).forEach((json) =>
          transaction.publish(group, { json }, { noEcho: json === 1 }),
        ),
      );
      await until("the echo", () => messages.length === 1);
      await endSession(route, client, () => publishAll(producer, group, [3]));
      await until("the last message", () => messages.at(-1).data.json === 3);
      assert.deepEqual(
        messages.map(({ data }) => data.json),
        [2, 3],
      );
    },
  );

  for (const hasLater of [false, true]) {
    await t.test(
      `after a restart within a transaction, a rejoin repeats nothing, ${hasLater ? "with" : "without"} a later message`,
      async (t) => {
        const [route, group, options] = [
          await deployment.route(),
          `kept.restart-${hasLater}`,
          { store: memoryStore(), acknowledge: "processed" },
        ];
        const [first, producer] = [
          await connect(t, route, options),
          await connect(t, deployment.gateways[0]),
        ];
        await first.join(group);
        const before = collect(first);
        await producer.transaction((transaction) =>
          numbers(3).forEach((json) => transaction.publish(group, { json })),
        );
        await until("the transaction", () => before.length === 3);
        await before[0].processed();
        await first.suspend();
        const client = await connect(t, route, options);
        const messages = collect(client);
        if (hasLater) await publishAll(producer, group, [4]);
        await until("the rest", () => messages.length === (hasLater ? 3 : 2));
        await endSession(route, client, () =>
          publishAll(producer, group, hasLater ? [5] : [4, 5]),
        );
        await until("the last message", () => messages.at(-1).data.json === 5);
        assert.deepEqual(
          [messages.map(({ data }) => data.json), client.events.gap],
          [[2, 3, 4, 5], []],
        );
      },
    );
  }

  for (const isProcessed of [false, true]) {
    await t.test(
      `a restart after a rejoin ${isProcessed ? "repeats nothing" : "brings the lost session's unprocessed message again"}`,
      async (t) => {
        const [route, group, options] = [
          await deployment.route(),
          `kept.orphan-${isProcessed}`,
          { store: memoryStore(), acknowledge: "processed" },
        ];
        const [first, producer] = [
          await connect(t, route, options),
          await connect(t, deployment.gateways[0]),
        ];
        await first.join(group);
        const before = collect(first);
        await publishAll(producer, group, [1]);
        await until("the message", () => before.length === 1);
        await endSession(route, first, () => publishAll(producer, group, [2]));
        if (isProcessed) await before[0].processed();
        await first.suspend();
        const client = await connect(t, route, options);
        const messages = collect(client);
        await publishAll(client, group, [3]);
        await until(
          "all acks and messages",
          () => client.outstanding === 0 && messages.at(-1)?.data.json === 3,
        );
        assert.deepEqual(
          [messages.map(({ data }) => data.json), client.events.gap],
          isProcessed ? [[2, 3], []] : [[1, 2, 3], []],
        );
      },
    );
  }

  await t.test(
    "the input of a lost session acknowledges nothing in the next one",
    async (t) => {
      const route = await deployment.route();
      const [outputs, client] = [
        await observe(t, deployment.gateways[0], "out"),
        await connect(t, route, { acknowledge: "processed" }),
      ];
      await client.join("in");
      const messages = collect(client);
      await publishAll(client, "in", [1]);
      await until("the input", () => messages.length === 1);
      const transform = (message) =>
        client.transaction((transaction) => [
          transaction.publish("out", message.data),
          transaction.processed(message),
        ]);
      let unsent;
      await endSession(
        route,
        client,
        () => void (unsent = transform(messages[0])),
      );
      await unsent;
      await publishAll(client, "in", [2]);
      await until("the next input", () => messages.length === 2);
      assert.equal(messages[1].sequenceId, messages[0].sequenceId);
      await transform(messages[1]);
      assert.deepEqual(await outputs(), [1, 2]);
    },
  );

  await t.test(
    "after a wipe, sessionLost lists exactly the unknown requests",
    async (t) => {
      const [route, directory] = [
        await deployment.route(),
        await temporaryDirectory(t),
      ];
      const [all, client] = [
        await observe(t, deployment.gateways[0], "wiped"),
        await connect(t, route),
      ];
      const stopped = await connect(t, route, { store: fileStore(directory) });
      await Promise.all([client.join("wiped"), stopped.join("wiped")]);
      await publishAll(client, "wiped", [1, 2]);
      await route.proxy.stall(DOWN);
      const unknown = [3, 4].map((json) =>
        assert.rejects(
          client.publish("wiped", { json }, { id: `id-${json}` }),
          SessionLostError,
        ),
      );
      const interrupted = assert.rejects(
        stopped.publish("other", { text: "stored" }),
        { name: "ClosedError" },
      );
      await until(
        "the messages whose acks are lost",
        () => all.messages.length === 4,
      );
      const plug = await unplug(route, client);
      await Promise.all([stopped.suspend(), interrupted]);
      const neverSent = publishAll(client, "wiped", [5, 6]);

      // The route now leads to gateways that have never seen the hub.
      const [before, empty] = [
        deployment.gateways,
        await Deployment.start(t, deployment.gateways.length, { toml: CONFIG }),
      ];
      deployment.gateways = empty.gateways;
      const allAfter = await observe(t, empty.gateways[0], "wiped");
      await route.proxy.resume(DOWN);
      await plug();
      await Promise.all([...unknown, neverSent]);
      assert.equal(client.events.sessionLost.length, 1);
      const [lost] = client.events.sessionLost;
      assert.deepEqual(
        lost.unknown.map(({ type, group, data, id }) => [
          type,
          group,
          data.json,
          id,
        ]),
        [3, 4].map((n) => ["publish", "wiped", n, `id-${n}`]),
      );
      collect(client);
      // The gap comes again behind the unread messages.
      await until("the gap", () => client.events.gap.length > 1);
      const gap = { group: "wiped", reason: "doubt" };
      assert.deepEqual(
        [lost.groups, client.events.gap],
        [["wiped"], [gap, gap]],
      );
      assert.deepEqual(await allAfter(), [5, 6]);

      const restarted = clientOf(t, route, { store: fileStore(directory) });
      const { resumed, pending } = await within("the start", restarted.start());
      await assert.rejects(pending[0].result, SessionLostError);
      assert.deepEqual(
        [
          resumed,
          restarted.events.sessionLost[0].unknown.map(({ data }) => data),
        ],
        [false, [{ text: "stored" }]],
      );
      await Promise.all([client.close(), restarted.close()]);
      deployment.gateways = before;
    },
  );
});

test("after a rollback that keeps the epoch, a rewound group gets every new message", async (t) => {
  const gateway = await Gateway.start(t, { disk: true, toml: CONFIG });
  const proxy = await ProxyProcess.start(t).open(gateway);
  const publish = async (values) => {
    for (const value of values)
      await serviceOf(gateway).group("lobby.rollback").sendToAll({ value });
  };
  const client = await connect(t, proxy, {
    claims: { groups: ["lobby.rollback"] },
  });
  const [messages, { connectionId }] = [collect(client), client];
  const copy = `${gateway.dataFolder}.copy`;
  await cp(gateway.dataFolder, copy, {
    recursive: true,
    filter: (name) => !name.endsWith("control"),
  });
  await publish(numbers(30));
  await until("the old messages", () => messages.length === 30);
  await gateway.kill();
  await rm(gateway.dataFolder, { recursive: true });
  await rename(copy, gateway.dataFolder);
  await gateway.launch();
  await until(
    "a new session",
    () => ![undefined, connectionId].includes(client.connectionId),
  );
  // The last of these has a higher revision than all old messages.
  await publish(numbers(70).slice(30));
  await until("the last message", () => messages.at(-1).data.json.value === 70);
  assert.deepEqual(
    messages.map(({ data }) => data.json.value),
    numbers(70),
  );
});

test("a refusal that is not the gateway's is an outage", async (t) => {
  const gateway = await Gateway.start(t, { toml: CONFIG });
  for (const status of [400, 401, 403]) {
    await t.test(`status ${status}`, async (t) => {
      const relay = await Relay.start(t, [gateway]);
      relay.refusal = status;
      const client = clientOf(t, relay);
      const mended = until("more attempts", () => relay.refused > 2).then(() =>
        relay.mend(),
      );
      await within("the start", Promise.all([client.start(), mended]));
      assert.deepEqual(client.events.error, []);
      assert.match(client.events.disconnected[0].reason, /not a gateway's/);
    });
  }
});
