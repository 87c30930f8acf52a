/** Each feature in both encodings, against real gateways. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { memoryStore } from "oncewire-client";

import {
  Application,
  Gate,
  reply,
} from "../../../tests/tools/js/application.js";
import { DEPLOYMENTS } from "../../../tests/tools/js/deployment.js";
import {
  clientOf,
  collect,
  CONFIG,
  connect,
  Deployment,
  DOWN,
  next,
  numbers,
  PROTOCOLS,
  publishAll,
  serviceOf,
  unplug,
  until,
  within,
} from "./support/scene.js";

for (const [where, count] of Object.entries(DEPLOYMENTS)) {
  test(`features ${where}`, async (t) => {
    const application = await Application.start("chat");
    const toml = `${CONFIG}\n[[hubs."chat".event_handlers]]\nurl_template = "${application.url}"\nuser_event_pattern = "quote"`;
    const deployment = await Deployment.start(t, count, { toml }).finally(() =>
      t.after(() => application.stop()),
    );
    for (const protocol of PROTOCOLS)
      await t.test(protocol, (t) =>
        features(t, deployment, application, protocol),
      );
  });
}

async function features(t, deployment, application, protocol) {
  const [first, last] = [deployment.gateways[0], deployment.gateways.at(-1)];
  const open = (t, via = first, options) =>
    connect(t, via, { protocol, ...options });

  await t.test(
    "all kinds of payload reach clients of both encodings",
    async (t) => {
      const any = Uint8Array.of(10, 1, 97, 18, 1, 7);
      const payloads = [
        { text: "\ufeffä😀" },
        { text: "" },
        { json: { a: [1, null] } },
        { json: false },
        { protobuf: any },
        { binary: new Uint8Array() },
      ];
      payloads.push({
        binary: Uint8Array.from({ length: 70_000 }, (_, index) => index),
      });
      const [producer, group] = [await open(t), `payloads-${protocol}`];
      const consumers = await Promise.all(
        PROTOCOLS.map((protocol) =>
          open(t, last, { protocol, claims: { groups: [group] } }),
        ),
      );
      for (const data of payloads)
        await producer.publish(group, data, {
          metadata: { key: "value", empty: "" },
          ttlSeconds: 300,
        });
      for (const messages of consumers.map(collect)) {
        await until("all payloads", () => messages.length === payloads.length);
        assert.deepEqual(
          messages.map(({ data }) => data),
          payloads,
        );
        assert.deepEqual(
          [messages[0].group, messages[0].metadata],
          [group, { key: "value", empty: "" }],
        );
      }
    },
  );

  await t.test("noEcho, leave, and a message from the server", async (t) => {
    const client = await open(t);
    await client.join("echo");
    await client.publish("echo", { text: "not echoed" }, { noEcho: true });
    await client.leave("echo");
    await client.publish("echo", { text: "after leaving" });
    await serviceOf(first).sendToConnection(client.connectionId, {
      from: "server",
    });
    const { group, data } = await next(client.messages());
    assert.deepEqual([group, data], [undefined, { json: { from: "server" } }]);
  });

  await t.test("a message id is published once across sessions", async (t) => {
    const [one, other, id] = [
      await open(t),
      await open(t, last),
      `id-${protocol}`,
    ];
    await one.join("ids");
    assert.deepEqual(await one.publish("ids", { text: "a" }, { id }), {
      duplicate: false,
    });
    assert.deepEqual(await other.publish("ids", { text: "a" }, { id }), {
      duplicate: true,
    });
    await assert.rejects(other.publish("ids", { text: "b" }, { id }), {
      name: "RefusedError",
      code: "PayloadMismatch",
    });
    assert.equal((await next(one.messages())).id, id);
    const forwarded = {
      id: `other-${id}`,
      metadata: { "Oncewire-Message-Id": id },
    };
    assert.deepEqual(await other.publish("ids", { text: "a" }, forwarded), {
      duplicate: false,
    });
  });

  await t.test(
    "a transaction leaves out a message with a known id",
    async (t) => {
      const [client, group] = [await open(t), `transaction-ids-${protocol}`];
      await client.join(group);
      const commit = (texts) =>
        client.transaction((transaction) => {
          for (const [id, text] of Object.entries(texts))
            transaction.publish(group, { text }, { id: `${group}-${id}` });
        });
      await commit({ a: "1" });
      await assert.rejects(commit({ a: "other", b: "never" }), {
        code: "PayloadMismatch",
      });
      await commit({ a: "1", b: "2" });
      const messages = collect(client);
      await until("two messages", () => messages.length >= 2);
      assert.deepEqual(
        messages.map(({ id, data }) => [id, data.text]),
        [
          [`${group}-a`, "1"],
          [`${group}-b`, "2"],
        ],
      );
    },
  );

  await t.test(
    "protobuf data that is not an Any is refused, and the session lives on",
    async (t) => {
      const client = await open(t);
      for (const bytes of [
        [255, 255, 1],
        [8, 7],
        [16, 7],
        [10, 1, 255],
        [10, 2, 97],
      ]) {
        await assert.rejects(
          client.publish("any", { protobuf: Uint8Array.from(bytes) }),
          { code: "BadRequest" },
        );
      }
      await client.publish("any", { protobuf: new Uint8Array() });
      assert.deepEqual(client.events.sessionLost, []);
    },
  );

  await t.test("a rewind by count and by position", async (t) => {
    const [client, later, group] = [
      await open(t),
      await open(t, last),
      `kept.${protocol}`,
    ];
    const [{ position: oldest }] = await publishAll(client, group, numbers(25));
    const { rewound, complete } = await client.join(group, { rewind: "3" });
    const { data, position } = await next(client.messages());
    assert.deepEqual([rewound, complete, data.json], [3, true, 23]);
    // This makes the other gateway catch up. While it lags, it accepts the rewind and reports it as incomplete.
    await later.publish("any", { text: "" });
    await assert.rejects(
      later.join(group, { rewind: oldest }),
      (error) => error.code === "Compacted" && error.position.includes("."),
    );
    assert.equal((await later.join(group, { rewind: position })).rewound, 2);
    assert.equal((await next(later.messages())).data.json, 24);
  });

  await t.test(
    "presence follows joins and leaves, also after a restart of the watcher",
    async (t) => {
      const [group, store] = [`room.${protocol}`, memoryStore()];
      const [ada, bob, watcher] = [
        await open(t, last, { claims: { userId: "ada" } }),
        await open(t, last),
        await open(t, first, { store }),
      ];
      await ada.join(group);
      let users;
      const onChange = ({ members }) =>
        (users = JSON.stringify(
          members.map(({ userId }) => userId ?? "?").sort(),
        ));
      const lists = (...names) =>
        until(`the members ${names}`, () => users === JSON.stringify(names));
      await watcher.watch(group, onChange);
      await lists("ada");
      await watcher.suspend();
      await bob.join(group);
      const restarted = await open(t, first, { store });
      const messages = collect(restarted);
      const presence = await restarted.watch(group, onChange);
      await lists("?", "ada");
      await ada.close();
      await lists("?");
      await presence.close();
      assert.deepEqual(messages, []);
    },
  );

  await t.test(
    "a stream continues after a lost ack and a restart of its publisher",
    async (t) => {
      const [route, store, group] = [
        await deployment.route(),
        memoryStore(),
        `stream-${protocol}`,
      ];
      const [publisher, member] = [
        await open(t, route, { store }),
        await open(t, last, { claims: { groups: [group] } }),
      ];
      const messages = collect(member);
      const stream = await publisher.openStream(group);
      await stream.write({ json: 1 });
      stream.keepAlive();
      await route.proxy.stall(DOWN);
      void stream.write({ json: 2 });
      await until("the second part", () => messages.length === 2);
      const plug = await unplug(route, publisher);
      void stream.write({ json: 3 });
      await publisher.suspend();
      await route.proxy.resume(DOWN);
      await plug();
      const [continued] = (await open(t, route, { store })).started.streams;
      await continued.write({ json: continued.nextPart });
      await continued.end();
      await assert.rejects(continued.write({ json: 5 }), {
        name: "ClosedError",
      });
      await until("the end", () => messages.at(-1).stream.endOfStream);
      assert.deepEqual(
        messages.map(({ data }) => data),
        [...numbers(4).map((json) => ({ json })), { text: "" }],
      );
      assert.equal(messages.at(-1).stream.error, undefined);
    },
  );

  await t.test(
    "each stream under a reused id arrives once, wherever the socket drops",
    async (t) => {
      const [route, store, group] = [
        await deployment.route(),
        memoryStore(),
        `reused-${protocol}`,
      ];
      let publisher = await open(t, route, { store });
      const messages = collect(
        await open(t, last, { claims: { groups: [group] } }),
      );
      const start = () => publisher.openStream(group, { id: "answer" });
      const finish = (stream, json) =>
        within(
          "the stream",
          Promise.all([stream.write({ json }), stream.end()]),
        );
      await finish(await start(), 1);

      // The start is made without a socket, and follows the repeated report of the previous end.
      let plug = await unplug(route, publisher);
      let starting = start();
      await plug();
      await finish(await starting, 2);

      // The ack of the start is lost.
      await route.proxy.stall(DOWN);
      const sent = publisher.frames("sendToGroup").length;
      starting = start();
      await until(
        "the start",
        () => publisher.frames("sendToGroup").length > sent,
      );
      plug = await unplug(route, publisher);
      await route.proxy.resume(DOWN);
      await plug();
      await finish(await starting, 3);

      // The start is left to the next client.
      plug = await unplug(route, publisher);
      const rejected = assert.rejects(start(), { name: "ClosedError" });
      await until("the stored start", () => publisher.outstanding === 1);
      await Promise.all([rejected, publisher.suspend()]);
      await plug();
      publisher = await open(t, route, { store });
      await finish(publisher.started.streams[0], 4);

      // The start is made on the new socket.
      await (
        await unplug(route, publisher)
      )();
      await until("the resume", () => publisher.events.connected.length === 2);
      await finish(await start(), 5);

      await publisher.publish(group, { text: "last" });
      await until(
        "the last message",
        () => messages.at(-1)?.data.text === "last",
      );
      assert.deepEqual(
        messages
          .slice(0, -1)
          .map(({ data, stream }) => data.json ?? stream.error ?? "end"),
        numbers(5).flatMap((json) => [json, "end"]),
      );
    },
  );

  await t.test(
    "a stream is aborted, refused, or ended by an invalid part",
    async (t) => {
      const [client, forbidden] = [
        await open(t),
        await open(t, first, { claims: { roles: [] } }),
      ];
      await client.join("aborted");
      await (
        await client.openStream("aborted")
      ).abort({ message: "enough", userErrorCode: "7" });
      assert.deepEqual((await next(client.messages())).stream.error, {
        name: "UserError",
        message: "enough",
        userErrorCode: "7",
      });
      await assert.rejects(forbidden.openStream("aborted"), {
        code: "Forbidden",
      });
      const stream = await client.openStream("aborted");
      void stream.write({ json: null });
      await assert.rejects(stream.end(), { code: "UserError" });
    },
  );

  await t.test(
    "an invocation runs once although its response is lost, and can be cancelled",
    async (t) => {
      application.forget();
      application.answer("chat", "user", ({ data }) =>
        reply(`${data}: 7`, "text"),
      );
      const route = await deployment.route();
      const client = await open(t, route);
      assert.deepEqual(
        await client.invoke("quote", { text: "A" }, { id: "a" }),
        { data: { text: "A: 7" }, metadata: {}, duplicate: false },
      );
      await route.proxy.stall(DOWN);
      const repeated = client.invoke("quote", { text: "A" }, { id: "a" });
      await until("the invocation", () => client.frames("invoke").length === 2);
      const plug = await unplug(route, client);
      await route.proxy.resume(DOWN);
      await plug();
      assert.deepEqual(
        [await repeated, application.events.length],
        [{ data: { text: "A: 7" }, metadata: {}, duplicate: true }, 1],
      );
      await assert.rejects(client.invoke("quote", { text: "B" }, { id: "a" }), {
        code: "PayloadMismatch",
      });
      await assert.rejects(client.invoke("unhandled", { text: "A" }), {
        code: "BadRequest",
      });

      await client.sendEvent("quote", { text: "C" });
      assert.deepEqual((await next(client.messages())).data, { text: "C: 7" });

      const [gate, abort] = [new Gate(), new AbortController()];
      application.answer("chat", "user", () => gate.pass().then(() => reply()));
      const cancelled = client.invoke(
        "quote",
        { text: "D" },
        { signal: abort.signal },
      );
      await until("the handler", () => gate.waiting > 0);
      abort.abort();
      await assert.rejects(cancelled, { name: "AbortError" });
      await until(
        "the cancel",
        () => client.frames("cancelInvocation").length === 1,
      );
      gate.open();
    },
  );

  await t.test(
    "only messages up to the first unprocessed one are acknowledged",
    async (t) => {
      const [store, group] = [memoryStore(), `order-${protocol}`];
      const options = {
        store,
        acknowledge: "processed",
        claims: { groups: [group] },
      };
      const client = await open(t, first, options);
      const messages = collect(client);
      await publishAll(client, group, numbers(3));
      await until("the messages", () => messages.length === 3);
      await messages[2].processed({ state: "third" });
      await messages[0].processed({ state: "first" });
      await until(
        "the sequence ack",
        () => client.frames("sequenceAck").length > 0,
      );
      await client.suspend();
      assert.deepEqual(
        [
          ...new Set(
            client.frames("sequenceAck").map(({ sequenceId }) => sequenceId),
          ),
        ],
        [messages[0].sequenceId],
      );
      const restarted = await open(t, last, options);
      assert.deepEqual(
        [restarted.started.state, (await next(restarted.messages())).data.json],
        ["first", 2],
      );
    },
  );

  await t.test(
    "a transaction waits for earlier inputs, and a refused one acknowledges nothing",
    async (t) => {
      const group = `inputs-${protocol}`;
      const claims = {
        groups: [group],
        roles: [
          `webpubsub.sendToGroup.${group}`,
          "webpubsub.sendToGroup.allowed",
        ],
      };
      const client = await open(t, first, { acknowledge: "processed", claims });
      const messages = collect(client);
      await publishAll(client, group, numbers(2));
      await until("the inputs", () => messages.length === 2);
      const transform = (message, to) =>
        client.transaction((transaction) => [
          transaction.publish(to, message.data),
          transaction.processed(message),
        ]);
      const second = transform(messages[1], "allowed");
      await assert.rejects(transform(messages[0], "forbidden"), {
        code: "Forbidden",
      });
      assert.deepEqual(
        [client.frames("transaction").length, client.frames("sequenceAck")],
        [1, []],
      );
      assert.deepEqual(
        await Promise.all([transform(messages[0], "allowed"), second]),
        [{ duplicate: false }, { duplicate: false }],
      );
      const sent = client
        .frames("transaction")
        .map(({ ackId, sequenceId }) => [ackId - 2 ** 52, sequenceId]);
      assert.deepEqual(sent, [
        [1, 1],
        [1, 1],
        [2, 2],
      ]);
    },
  );

  await t.test(
    "invalid requests are refused, and the session goes on",
    async (t) => {
      const client = await open(t);
      const nested = (depth) =>
        JSON.parse("[".repeat(depth) + "]".repeat(depth));
      const text = { text: "x" };
      const invalid = [
        ["", text],
        [" \u0085", text],
        ["g".repeat(1_025), text],
        ["\ud800", text],
        [7, text],
        ["g", "text"],
        ["g", null],
        ["g", { json: null }],
        ["g", { json: NaN }],
        ["g", { text: 1 }],
        ["g", { text: "a", json: 1 }],
        ["g", { json: nested(64) }],
        ["g", { text: "x".repeat(1024 * 1024) }],
        ["g", text, { ttlSeconds: 301 }],
        ["g", text, { ttlSeconds: 0.5 }],
        ["g", text, { noEcho: "yes" }],
        ["g", text, { id: "ä" }],
        ["g", text, { metadata: { "a b": "" } }],
        ["g", text, { metadata: { a: 1 } }],
        ["g", text, { metadata: { a: "x".repeat(1_025) } }],
        [
          "g",
          text,
          {
            metadata: Object.fromEntries(
              numbers(8).map((key) => [key, "x".repeat(1_024)]),
            ),
          },
        ],
      ];
      for (const call of invalid)
        await assert.rejects(
          client.publish(...call),
          { code: "BadRequest" },
          JSON.stringify(call).slice(0, 80),
        );
      await assert.rejects(client.publish("g", text, { id: "" }), {
        code: "BadRequest",
      });
      await assert.rejects(client.invoke("no spaces", text), {
        code: "BadRequest",
      });
      for (const call of [
        () => client.invoke("quote", { json: nested(64) }),
        () => client.invoke("quote", { protobuf: Uint8Array.of(8, 7) }),
        () => client.invoke("quote", text, { metadata: { "a b": "" } }),
      ])
        await assert.rejects(call, { code: "BadRequest" }, String(call));
      await assert.rejects(client.invoke("quote", text, { id: "" }), {
        code: "BadRequest",
      });
      await assert.rejects(
        client.transaction(() => {}),
        { code: "BadRequest" },
      );
      await client.publish(
        "g".repeat(1_024),
        { json: nested(63) },
        { metadata: { a: "x".repeat(1_024) } },
      );
      await client.transaction((one) => one.publish("g", { json: nested(63) }));
      await client.publish("g", { json: "\ud800" });
      await client.publish("g", { text: "x".repeat(1024 * 1024 - 100) });
      assert.deepEqual(client.events.sessionLost, []);
    },
  );

  await t.test("a stored session is resumed at a new address", async (t) => {
    const [route, store] = [await deployment.route(), memoryStore()];
    await (await open(t, route, { store })).suspend();
    await route.proxy.refuse();
    assert.ok((await open(t, last, { store })).started.resumed);
  });

  await t.test(
    "start rejects a refused token, and close ends the session",
    async (t) => {
      const refused = clientOf(t, first, {
        protocol,
        getUrl: () => `${first.endpoint}/client/hubs/chat?access_token=wrong`,
      });
      await assert.rejects(refused.start(), {
        name: "HandshakeError",
        status: 401,
        message: /status 401: .*token/,
      });
      const store = memoryStore();
      const client = await open(t, first, { store });
      const { connectionId } = client;
      await client.close();
      await assert.rejects(client.publish("g", { text: "late" }), {
        name: "ClosedError",
      });
      await until(
        "the end of the session",
        async () => !(await serviceOf(first).connectionExists(connectionId)),
      );
      const successor = await open(t, first, { store });
      assert.deepEqual(
        [successor.started.resumed, successor.events.sessionLost],
        [false, []],
      );
    },
  );
}
