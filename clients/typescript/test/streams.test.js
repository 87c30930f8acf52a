/** Writing a whole source to a stream, split characters, and a Stop that comes first. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { memoryStore } from "oncewire-client";
import { Hub, streamTexts } from "oncewire-client/server";

import { fetchRest } from "../../../tests/tools/js/service.js";
import {
  collect,
  CONFIG,
  connect,
  Deployment,
  DOWN,
  next,
  PROTOCOLS,
  publishAll,
  subscriptionsOf,
  unplug,
  until,
  within,
} from "./support/scene.js";

test("streams", async (t) => {
  const deployment = await Deployment.start(t, 1, { toml: CONFIG });
  const [gateway] = deployment.gateways;
  const { create, status } = subscriptionsOf(gateway);
  let count = 0;

  /** Joins a new group. `ended` resolves to the data of its stream, and the name of that stream's error. */
  async function listen(t) {
    const [group, reader] = [`answers-${++count}`, await connect(t, gateway)];
    await reader.join(group);
    const messages = collect(reader);
    const ended = async () => {
      await until("the end", () => messages.at(-1)?.stream.endOfStream);
      const parts = messages.slice(0, -1).map(({ data }) => data);
      return { parts, error: messages.at(-1).stream.error?.name };
    };
    const text = async () =>
      (await ended()).parts.map(({ text }) => text ?? "").join("");
    const cancel = async () =>
      (
        await fetchRest(
          gateway,
          "POST",
          `chat/groups/${group}/streams/a/:cancel?pendingSeconds=60`,
        )
      ).status;
    return { group, messages, ended, text, cancel };
  }

  async function jobOf(client) {
    const name = await create();
    await client.publish(name, { json: 1 });
    return next(client.subscribe(name)[Symbol.asyncIterator]());
  }

  for (const protocol of PROTOCOLS) {
    await t.test(
      `a character that a write splits arrives whole, also across a restart, in ${protocol}`,
      async (t) => {
        const [{ group, text }, store] = [await listen(t), memoryStore()];
        const client = await connect(t, gateway, { protocol, store });
        const stream = await client.openStream(group);
        for (const text of ["a\ud83d", "\ude00b", "\ud83d", "", "\ude01\ud83d"])
          void stream.write({ text });
        await stream.write({ json: 1 });
        await client.suspend();
        const [continued] = (await connect(t, gateway, { protocol, store }))
          .started.streams;
        void continued.write({ text: "\ude02\ud83d" });
        await continued.end();
        assert.equal(await text(), "a😀b😁😂\ufffd");
      },
    );

    await t.test(
      `a stream that was stopped before it began does not call its function, in ${protocol}`,
      async (t) => {
        const { group, ended, cancel } = await listen(t);
        const client = await connect(t, gateway, { protocol });
        const job = await jobOf(client);
        assert.equal(await cancel(), 202);
        const source = t.mock.fn(() => ["asked"]);
        assert.equal(
          await client.stream(group, source, { id: "a", job }),
          false,
        );
        assert.equal(source.mock.callCount(), 0);
        assert.deepEqual(await ended(), { parts: [], error: "Cancelled" });
        assert.equal(job.signal.reason.code, "Cancelled");
        assert.equal((await status(job.subscription)).completed, 1);
      },
    );
  }

  await t.test("nor does it if the gateway's answer is lost", async (t) => {
    const [{ group, ended, cancel }, route] = [
      await listen(t),
      await deployment.route(),
    ];
    const client = await connect(t, route);
    await cancel();
    await route.proxy.stall(DOWN);
    const result = client.stream(group, () => assert.fail("it was called"), {
      id: "a",
    });
    await ended();
    const plug = await unplug(route, client);
    await route.proxy.resume(DOWN);
    await plug();
    assert.equal(await within("the result", result), false);
  });

  await t.test("each kind of source and of chunk", async (t) => {
    const client = await connect(t, gateway);
    const chunks = ["a\ud83d", "", null, "\ude00", { b: 1 }, Uint8Array.of(2)];
    const generate = async function* () {
      yield* chunks;
    };
    for (const source of [
      chunks,
      generate,
      async () => ReadableStream.from(chunks),
    ]) {
      const { group, ended } = await listen(t);
      assert.equal(await client.stream(group, source), true);
      assert.deepEqual(await ended(), {
        parts: [
          { text: "a" },
          { text: "😀" },
          { json: { b: 1 } },
          { binary: Uint8Array.of(2) },
        ],
        error: undefined,
      });
    }
    for (const source of ["text", { text: "a" }, undefined])
      await assert.rejects(client.stream("g", source), TypeError);
  });

  await t.test(
    "the AI SDK's text deltas are sent as text, each to its own part",
    async (t) => {
      const [{ group, ended }, client] = [
        await listen(t),
        await connect(t, gateway),
      ];
      const start = (id) => ({ type: "text-start", id });
      const delta = (id, delta) => ({ type: "text-delta", id, delta });
      await client.stream(group, [
        start("1"),
        delta("1", "a\ud83d"),
        start("2"),
        delta("2", "b"),
        delta("1", "\ude00"),
      ]);
      assert.deepEqual(
        (await ended()).parts.map(({ json, text }) => json ?? text),
        [start("1"), "a", start("2"), "b", delta("1", ""), "😀"],
      );
    },
  );

  await t.test(
    "Stop closes a silent source, and aborts its signal",
    async (t) => {
      const [{ group, messages, cancel }, client] = [
        await listen(t),
        await connect(t, gateway),
      ];
      const seen = {};
      const source = (signal) => {
        seen.signal = signal;
        return new ReadableStream({
          start: (controller) => controller.enqueue("a"),
          cancel: () => void (seen.isClosed = true),
        });
      };
      const result = client.stream(group, source, { id: "a" });
      await until("the part", () => messages.length === 1);
      assert.equal(await cancel(), 204);
      assert.equal(await within("the result", result), false);
      assert.ok(seen.signal.aborted);
      await until("the source's end", () => seen.isClosed);
    },
  );

  await t.test(
    "a source that fails, or has an invalid chunk, aborts the stream",
    async (t) => {
      const client = await connect(t, gateway);
      const fail = async function* () {
        yield "a";
        throw new Error("the key is secret");
      };
      for (const [source, error] of [
        [fail, /secret/],
        [["a", "x".repeat(2_000_000)], /BadRequest/],
      ]) {
        const { group, messages, ended } = await listen(t);
        await assert.rejects(client.stream(group, source), error);
        assert.deepEqual(await ended(), {
          parts: [{ text: "a" }],
          error: "UserError",
        });
        assert.doesNotMatch(JSON.stringify(messages), /secret/);
      }
    },
  );

  await t.test("a source can give its job back", async (t) => {
    const client = await connect(t, gateway);
    const sources = [
      (job) => job.release(),
      async function* (job) {
        yield "half";
        void job.abandon();
        yield "ignored";
      },
      (job) => client.transaction((one) => one.deadLetter(job)),
    ];
    for (const source of sources) {
      const { group, ended } = await listen(t);
      const job = await jobOf(client);
      const result = await client.stream(group, () => source(job), { job });
      assert.equal(result, false);
      assert.equal((await ended()).error, "Stale");
    }

    const job = await jobOf(client);
    const complete = async function* () {
      yield await job.complete();
    };
    await assert.rejects(client.stream("g", complete, { job }), {
      code: "Stale",
    });
  });

  await t.test("a release after a failed stream is explained", async (t) => {
    const client = await connect(t, gateway);
    const job = await jobOf(client);
    const source = () => Promise.reject(new Error("429"));
    await assert.rejects(client.stream("g", source, { job }), /429/);
    await assert.rejects(job.release(), {
      code: "Stale",
      message: /release it inside the stream's source/,
    });
  });

  await t.test("each subscription has its own default id", async (t) => {
    const client = await connect(t, gateway);
    const first = await create();
    const second = await create({ groups: [first] });
    await client.publish(first, { json: 1 });
    for (const name of [first, second]) {
      const job = await next(client.subscribe(name)[Symbol.asyncIterator]());
      const writer = await client.openStream("g", { job });
      assert.equal(writer.id, `${name}.${job.key}`);
    }
  });

  await t.test("two jobs with one id never make one whole text", async (t) => {
    const [client, group] = [await connect(t, gateway), "lobby.shared"];
    const hub = new Hub("chat", gateway.connectionString);
    const subscription = await create();
    await publishAll(client, subscription, [1, 2]);
    const pull = `chat/subscriptions/${subscription}/:pull?max=2`;
    const [a, b] = (await fetchRest(gateway, "POST", pull)).body.value;
    const append = ({ delivery }, from, data, end = false) =>
      hub.request("POST", `groups/${group}/streams/same/:append`, {
        subscription,
        delivery: delivery.id,
        from,
        parts: [{ dataType: "text", data }],
        end,
      });
    const streams = (await client.group(group)).streams();

    await append(a, 1, "a1");
    await append(b, 1, "b1");
    await append(a, 2, "a2", true);
    let last;
    for await (last of streams) if (last.status === "complete") break;
    assert.deepEqual([last.text, last.truncated], ["a2", true]);
    const { value } = await hub.history(group);
    assert.equal(streamTexts(value).get("same"), "b1");
  });

  await t.test("a job's stream waits while 64 others are open", async (t) => {
    const client = await connect(t, gateway);
    const open = () => client.openStream("g");
    const writers = await Promise.all(Array.from({ length: 64 }, open));
    const [first, second] = [await jobOf(client), await jobOf(client)];
    const result = client.stream("g", ["a"], { job: first });
    await assert.rejects(open(), { code: "BadRequest" });
    await writers[0].end();
    assert.equal(await within("the stream", result), true);

    await open();
    const waiting = assert.rejects(client.stream("g", [], { job: second }), {
      name: "ClosedError",
    });
    await client.close({ graceSeconds: 0 });
    await within("the rejection", waiting);
  });

  await t.test(
    "an answer that ends early because its worker stops is not complete",
    async (t) => {
      const [{ group, ended }, client] = [
        await listen(t),
        await connect(t, gateway),
      ];
      const [name, stop] = [await create(), new AbortController()];
      await client.publish(name, { json: 1 });
      const source = async function* (signal) {
        yield "a";
        stop.abort();
        await until("the cancellation", () => signal.aborted);
      };
      const handler = (job) => client.stream(group, source, { job });
      await within(
        "the worker's end",
        client.work(name, handler, { graceSeconds: 0, signal: stop.signal }),
      );
      assert.equal((await ended()).error, "Stale");
      assert.deepEqual(client.events.error, []);
    },
  );
});
