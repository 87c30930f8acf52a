/** Group handles, several readers, and the stream reader. What needs a page is in tests/browser/test/client_in_page.test.js. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import { fileStore, memoryStore, StreamReader } from "oncewire-client";
import { WebSocket, WebSocketServer } from "ws";

import { fetchRest } from "../../../tests/tools/js/service.js";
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
  temporaryDirectory,
  unplug,
  until,
  urlOf,
  within,
} from "./support/scene.js";

const read = (handle) => collect({ messages: () => handle });

/** Waits for the last of `expected`, and compares the JSON of all messages. */
async function assertValues(messages, expected) {
  await until(
    `the message ${expected.at(-1)}`,
    () => messages.at(-1)?.data.json === expected.at(-1),
  );
  assert.deepEqual(
    messages.map(({ data }) => data.json),
    expected,
  );
}

/** A way to the gateway that drops the messages of its first socket, and passes everything else. */
async function withoutMessagesAtFirst(t, route) {
  const server = new WebSocketServer({ host: "127.0.0.1", port: 0 });
  t.after(() => server.close());
  let count = 0;
  server.on("connection", (client, { url }) => {
    const isFirst = count++ === 0;
    const gateway = new WebSocket(route.endpoint + url, client.protocol, {
      headers: { host: `127.0.0.1:${server.address().port}` },
    });
    client.pause();
    gateway.on("open", () => client.resume());
    client.on("message", (data) => gateway.send(String(data)));
    gateway.on(
      "message",
      (data) =>
        (isFirst && JSON.parse(data).type === "message") ||
        client.send(String(data)),
    );
    gateway.on("error", () => client.terminate());
    gateway.on("close", (code) =>
      code === 1006 ? client.terminate() : client.close(code),
    );
    client.on("close", () => gateway.terminate());
  });
  await once(server, "listening");
  return { endpoint: `http://127.0.0.1:${server.address().port}` };
}

test("group handles", async (t) => {
  const toml = `${CONFIG}\n[[hubs."chat".history]]\ngroups = "long.**"\nmessages_max = 2000`;
  const deployment = await Deployment.start(t, 1, { toml });
  const [gateway] = deployment.gateways;
  const producer = await connect(t, gateway);

  async function loseSession(route, client, meanwhile) {
    const [plug, before] = [
      await unplug(route, client),
      client.rejoined.length,
    ];
    await serviceOf(gateway).closeConnection(client.connectionId);
    await meanwhile();
    await plug();
    await until("the rejoin", () => client.rejoined.length > before);
  }

  for (const protocol of PROTOCOLS) {
    await t.test(
      `each handle gets its own rewind, also if the ack is lost, and continues in a new session, in ${protocol}`,
      async (t) => {
        const [route, group] = [
          await deployment.route(),
          `kept.own-${protocol}`,
        ];
        const client = clientOf(t, route, { protocol });
        await publishAll(producer, group, numbers(3));
        const early = read(client.group(group, { rewind: "1" }));
        await client.start();
        await assertValues(early, [3]);
        const live = client.group(group);
        await live.ready;
        const joined = read(live);

        await route.proxy.stall(DOWN);
        await publishAll(producer, group, [4]);
        const late = client.group(group, { rewind: "3" });
        await until("the join", () => client.frames("joinGroup").length === 3);
        const plug = await unplug(route, client);
        await publishAll(producer, group, [5]);
        await route.proxy.resume(DOWN);
        await plug();
        await late.ready;
        await loseSession(route, client, () =>
          publishAll(producer, group, [6]),
        );
        await publishAll(producer, group, [7]);
        await assertValues(early, [3, 4, 5, 6, 7]);
        await assertValues(joined, [4, 5, 6, 7]);
        const messages = read(late);
        await until(
          "the late handle's messages",
          () => messages.at(-1)?.data.json === 7,
        );
        // The gateway may have got the join before or after the cut.
        assert.match(
          messages.map(({ data }) => data.json).join(""),
          /^2?34567$/,
        );
        assert.deepEqual([late.gaps, client.events.gap], [0, []]);
        const { body } = await fetchRest(
          gateway,
          "GET",
          `chat/groups/${group}/messages?last=1&before=${early[0].position}`,
        );
        assert.deepEqual(
          body.value.map(({ data }) => data),
          [2],
        );
      },
    );
  }

  await t.test(
    "a handle that replaces another gets its own rewind without leaving",
    async (t) => {
      const [client, group] = [await connect(t, gateway), "lobby.replaced"];
      await publishAll(producer, group, numbers(2));
      let handle = client.group(group);
      for (const [options, expected] of [
        [{ rewind: "1" }, [2]],
        [{ rewind: "2" }, [1, 2]],
      ]) {
        await handle.ready;
        handle.close();
        handle = client.group(group, options);
        await assertValues(read(handle), expected);
        assert.equal(client.frames("leaveGroup").length, 0);
      }
    },
  );

  await t.test(
    "a gap of more than 1,000 messages is filled, and one beyond the history is reported",
    async (t) => {
      const route = await deployment.route();
      const client = await connect(t, route);
      const [long, short] = [
        client.group("long.gap"),
        client.group("kept.gap"),
      ];
      await Promise.all([long.ready, short.ready]);
      await loseSession(route, client, () =>
        Promise.all([
          publishAll(producer, long.name, numbers(1_100)),
          publishAll(producer, short.name, numbers(30)),
        ]),
      );
      await assertValues(read(long), numbers(1_100));
      await assertValues(read(short), numbers(30).slice(10));
      assert.deepEqual([long.gaps, short.gaps], [0, 1]);
    },
  );

  await t.test(
    "each gap counts once, and only when the handle is in its group again",
    async (t) => {
      for (const claims of [{}, { groups: ["counted"], roles: [] }]) {
        const route = await deployment.route();
        const client = await connect(t, route, { claims });
        const handle = client.group("counted");
        await handle.ready;
        const counts = [];
        client.on("connected", () => counts.push(handle.gaps));
        client.on("gap", () => counts.push(handle.gaps));
        for (const _ of numbers(3)) await loseSession(route, client, () => {});
        assert.deepEqual(counts, [0, 1, 1, 2, 2, 3]);
      }
    },
  );

  await t.test(
    "a stream's text continues across lost sessions, also in a group that only the token allows",
    async (t) => {
      for (const claims of [{}, { groups: ["kept.text"], roles: [] }]) {
        const route = await deployment.route();
        const client = await connect(t, route, { claims });
        const handle = client.group("kept.text");
        await handle.ready;
        const [states, stream] = [
          read(handle.streams()),
          await producer.openStream(handle.name),
        ];
        for (const [before, during] of ["ab", "cd", "ef"]) {
          await stream.write({ text: before });
          await until("the part", () => states.at(-1)?.text.endsWith(before));
          await loseSession(route, client, () =>
            stream.write({ text: during }),
          );
        }
        await stream.end();
        await until("the end", () => states.at(-1).status === "complete");
        const { text, truncated, attempt } = states.at(-1);
        assert.deepEqual(
          [text, truncated, attempt, handle.gaps],
          ["abcdef", false, 1, 0],
        );
      }
    },
  );

  await t.test(
    "after a restart, a token's group that has had no message continues at the start of the session",
    async (t) => {
      const [route, groups] = [
        await deployment.route(),
        ["kept.quiet", "lobby.busy"],
      ];
      await publishAll(producer, "kept.quiet", [1]);
      const store = fileStore(await temporaryDirectory(t));
      const options = { store, claims: { groups, roles: [] } };
      const first = await connect(t, route, options);
      await publishAll(producer, "lobby.busy", [2, 3]);
      await assertValues(collect(first), [2, 3]);
      await first.suspend();

      const client = await connect(t, route, options);
      const messages = collect(client);
      await loseSession(route, client, () =>
        publishAll(producer, "kept.quiet", [4]),
      );
      await assertValues(messages, [4]);
      await until("the rejoins", () => client.rejoined.length === 2);
      assert.deepEqual(client.events.gap, []);
    },
  );

  await t.test(
    "a token's group without history costs no refused handshake, and its gap is reported",
    async (t) => {
      const route = await deployment.route();
      const getUrl = t.mock.fn(() => urlOf(route, { groups: ["plain"] }));
      const client = await connect(t, route, { getUrl });
      collect(client);
      await serviceOf(gateway).closeConnection(client.connectionId);
      await until("the rejoin", () => client.rejoined.length > 0);
      assert.deepEqual(
        [client.events.gap, getUrl.mock.callCount()],
        [[{ group: "plain", reason: "session" }], 2],
      );
    },
  );

  await t.test(
    "a token's group without history has a gap, even if another one of its groups is complete",
    async (t) => {
      const route = await deployment.route();
      const client = await connect(t, route, {
        getUrl: () => urlOf(route, { groups: ["kept.mixed", "mixed"] }),
      });
      const messages = collect(client);
      await publishAll(producer, "kept.mixed", [1]);
      await assertValues(messages, [1]);
      await loseSession(route, client, () =>
        publishAll(producer, "mixed", [2]),
      );
      await until("the rejoins", () => client.rejoined.length === 2);
      assert.deepEqual(client.events.gap, [
        { group: "mixed", reason: "session" },
      ]);
    },
  );

  for (const protocol of PROTOCOLS) {
    await t.test(
      `a token's group that has never had a message has no gap if it has history, in ${protocol}`,
      async (t) => {
        const route = await deployment.route();
        const [busy, silent, plain] = [
          "kept.talkative",
          "kept.silent",
          "unkept",
        ].map((name) => `${name}-${protocol}`);
        const client = await connect(t, route, {
          protocol,
          claims: { groups: [busy, silent, plain] },
        });
        const messages = collect(client);
        await loseSession(route, client, () => publishAll(producer, busy, [1]));
        await assertValues(messages, [1]);
        await until("the rejoins", () => client.rejoined.length === 3);
        assert.deepEqual(client.events.gap, [
          { group: plain, reason: "session" },
        ]);
      },
    );
  }

  await t.test(
    "a handle whose session is lost before its rewind arrives does not skip messages in silence",
    async (t) => {
      for (const missed of [1, 5]) {
        const [route, group] = [
          await deployment.route(),
          `kept.unrewound-${missed}`,
        ];
        await publishAll(producer, group, [-1, 0]);
        // The gateway sends the ack and the rewind together, so the network can't be cut between them.
        const client = await connect(t, await withoutMessagesAtFirst(t, route));
        const handle = client.group(group, { rewind: "2" });
        await handle.ready;
        await loseSession(route, client, () =>
          publishAll(producer, group, numbers(missed)),
        );
        await assertValues(read(handle), [missed - 1, missed]);
        assert.equal(handle.gaps, 1);
      }
    },
  );

  await t.test(
    "a handle that is opened between two sessions has no gap in a token's group",
    async (t) => {
      const [route, group] = [await deployment.route(), "kept.between"];
      const client = await connect(t, route, { claims: { groups: [group] } });
      let handle;
      await loseSession(route, client, () => (handle = client.group(group)));
      await handle.ready;
      assert.deepEqual([handle.gaps, client.events.gap], [0, []]);
    },
  );

  await t.test(
    "two users' streams with one id are not mixed, live or in a rewind",
    async (t) => {
      const [ada, eve] = [
        await connect(t, gateway, { claims: { userId: "ada" } }),
        await connect(t, gateway, { claims: { userId: "eve" } }),
      ];
      const live = producer.group("kept.same-id");
      await live.ready;
      const writers = [
        await ada.openStream(live.name, { id: "s" }),
        await eve.openStream(live.name, { id: "s" }),
      ];
      for (const texts of ["ax", "by", "cz"]) {
        for (const [index, writer] of writers.entries())
          await writer.write({ text: texts[index] });
      }
      await writers[0].end();
      await eve.close();
      for (const handle of [live, producer.group(live.name, { rewind: "2" })]) {
        const states = read(handle.streams());
        const ended = () => states.filter(({ status }) => status !== "open");
        await until("both ends", () => ended().length === 2);
        const results = ended().map(
          ({ fromUserId, text, status, truncated, attempt }) => [
            fromUserId,
            text,
            status,
            truncated,
            attempt,
          ],
        );
        assert.deepEqual(results, [
          ["ada", "abc", "complete", false, 1],
          ["eve", "xyz", "failed", false, 2],
        ]);
      }
    },
  );

  await t.test(
    "metadata reaches all watchers, and survives a lost session",
    async (t) => {
      const [route, group] = [await deployment.route(), "room.state"];
      const client = await connect(t, route);
      const handle = client.group(group, { metadata: { name: "Ada" } });
      const first = await client.watch(group);
      await until("the name", () => first.members[0]?.metadata.name === "Ada");
      let members;
      await client.watch(group, (presence) => (members = presence.members));
      assert.equal(members, first.members);
      await handle.setMetadata({ name: "Bob" });
      await loseSession(route, client, () => {});
      await until(
        "the new session",
        () => members[0]?.connectionId === client.connectionId,
      );
      assert.deepEqual(
        members.map(({ metadata }) => metadata),
        [{ name: "Bob" }],
      );
    },
  );

  await t.test(
    "a refusal ends the iteration, and misuse is an error",
    async (t) => {
      const client = await connect(t, gateway, { claims: { roles: [] } });
      const handle = client.group("forbidden");
      await assert.rejects(next(handle[Symbol.asyncIterator]()), {
        code: "Forbidden",
      });
      assert.throws(() => handle.streams(), /one iteration/);
      assert.throws(() => client.group(7), { code: "BadRequest" });
      assert.throws(
        () => clientOf(t, gateway, { acknowledge: "processed" }).group("g"),
        TypeError,
      );
      await client.close();
      await assert.rejects(client.group("late").ready, { name: "ClosedError" });
    },
  );

  await t.test(
    "every iteration of messages() gets every message",
    async (t) => {
      const client = await connect(t, gateway);
      await client.join("shared");
      await publishAll(client, "shared", numbers(10));
      const readers = [collect(client), collect(client)];
      await publishAll(client, "shared", numbers(20).slice(10));
      for (const messages of readers) await assertValues(messages, numbers(20));
    },
  );

  await t.test(
    "a store's session is not resumed for another hub",
    async (t) => {
      const store = memoryStore();
      await (await connect(t, gateway, { store })).suspend();
      const getUrl = () =>
        `${gateway.endpoint}/client/hubs/other?access_token=wrong`;
      await assert.rejects(
        within("the start", clientOf(t, gateway, { store, getUrl }).start()),
        { name: "HandshakeError" },
      );
    },
  );
});

test("the stream reader starts anew at part 1, and reports missing parts", () => {
  const reader = new StreamReader();
  const part = (streamSequenceId, text, more) => {
    const state = reader.read({
      group: "g",
      data: { text },
      metadata: {},
      stream: { streamId: "s", streamSequenceId, ...more },
    });
    return (
      state && [
        state.attempt,
        state.text,
        state.truncated,
        state.error?.name ?? state.status,
      ]
    );
  };
  assert.deepEqual(part(7, "g"), [1, "g", true, "open"]);
  assert.deepEqual(part(1, "ab", { parts: 2 }), [2, "ab", false, "open"]);
  assert.deepEqual(part(2, "b"), undefined);
  assert.deepEqual(
    part(3, "", { endOfStream: true, error: { name: "Stale" } }),
    [2, "ab", false, "Stale"],
  );
  assert.deepEqual(part(1, "x"), [3, "x", false, "open"]);
  assert.deepEqual(part(3, "", { endOfStream: true }), [
    3,
    "x",
    true,
    "complete",
  ]);
});

test("the stream reader remembers 1,000 streams and 32 Mi characters", () => {
  const reader = new StreamReader();
  const isTruncated = (id, streamSequenceId, text = "") =>
    reader.read({
      data: { text },
      stream: { streamId: `${id}`, streamSequenceId },
    }).truncated;
  for (const id of numbers(1_001)) isTruncated(id, 1);
  assert.deepEqual([isTruncated(2, 2), isTruncated(1, 2)], [false, true]);
  isTruncated("large", 1, "x".repeat(32 * 1024 * 1024));
  assert.deepEqual(
    [isTruncated("large", 2, "x"), isTruncated("large", 3)],
    [false, true],
  );
});
