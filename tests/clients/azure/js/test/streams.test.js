/**
 * The official client 1.1.0 sends and receives streams while sockets are cut and gateways are killed. Each part must
 * arrive once and in order, followed by one terminal message.
 */
import assert from "node:assert/strict";
import { describe, test } from "node:test";

import { Client, clientUrl } from "../../../../tools/js/client.js";
import {
  Deployment,
  DEPLOYMENTS,
  IS_FULL_SIZE,
} from "../../../../tools/js/deployment.js";
import { Gateway } from "../../../../tools/js/gateway.js";
import { CUTS, DOWN, UP } from "../../../../tools/js/proxy.js";
import { callRest, serviceOf } from "../../../../tools/js/service.js";
import { VERSIONS } from "../../../../tools/js/versions.js";
import { inParallel, sleep, until } from "../../../../tools/js/waiting.js";

const Sdk = VERSIONS["1.1.0"];
/** The smallest frame of a stream has about 40 bytes, so the small size cuts in each of them. */
const { BYTES_BETWEEN_CUTS, KILLS, PARTS_PER_KILL } = IS_FULL_SIZE
  ? { BYTES_BETWEEN_CUTS: 1, KILLS: 20, PARTS_PER_KILL: 500 }
  : { BYTES_BETWEEN_CUTS: 35, KILLS: 2, PARTS_PER_KILL: 80 };
const HISTORY =
  '[[hubs."chat".history]]\ngroups = "answers"\nmessages_max = 1000\nseconds = 3600';

const numbers = (count) =>
  Array.from({ length: count }, (_, index) => `${index + 1}`);

/** Starts a client that reads each stream into `client.streams`, and counts its `connected` frames. */
async function receiver(t, via, options) {
  const client = Object.assign(Client.create(t, via, { Sdk, ...options }), {
    streams: [],
    connectedFrames: 0,
  });
  const parse = client.sdk._protocol.parseMessages.bind(client.sdk._protocol);
  client.sdk._protocol.parseMessages = (frame) => {
    const message = parse(frame);
    client.connectedFrames += message?.kind === "connected";
    return message;
  };
  const read = async (stream) => {
    const seen = { id: stream.streamId, parts: [] };
    client.streams.push(seen);
    try {
      for await (const { data } of stream) seen.parts.push(data);
      seen.end = "complete";
    } catch (error) {
      seen.end = error;
    }
  };
  client.sdk.onGroupStream(read, { handleFromStart: true });
  client.ended = (count) =>
    until(
      `${count} ends`,
      () => client.streams.filter(({ end }) => end).length >= count,
    );
  await client.start();
  return client;
}

/** Opens a stream. The SDK gives up a start whose socket drops, so this repeats it under the same id. */
async function open(publisher, streamId) {
  const attempt = () =>
    publisher.sdk
      .openGroupStream("answers", { streamId })
      .catch(() => undefined);
  const stream = await until(`the start of ${streamId}`, attempt);
  const errors = [];
  stream.onError((error) => errors.push(error));
  const finish = async () => {
    await stream.end();
    // The SDK has no event for a good `streamClosed`.
    await until(
      `streamClosed for ${streamId}`,
      () => !publisher.sdk._outboundStreams.has(streamId),
    );
    assert.deepEqual(errors, []);
  };
  return { ...stream, finish };
}

/** Checks that the subscriber has exactly these streams, each complete, and nothing after their ends. */
async function expectStreams(deployment, subscriber, ids, partCount) {
  await subscriber.ended(ids.length);
  await serviceOf(deployment.gateways[0]).group("end").sendToAll("end");
  await subscriber.received("end", 1);
  const byId = (one, other) => one.id.localeCompare(other.id);
  const expected = ids.map((id) => ({
    id,
    parts: numbers(partCount),
    end: "complete",
  }));
  assert.deepEqual(subscriber.streams.toSorted(byId), expected.sort(byId));
  assert.equal(
    subscriber.texts("answers").length,
    ids.length * (partCount + 1),
  );
  assert.equal(
    subscriber.connectedFrames,
    1,
    "a client without streams of its own got `connected` again",
  );
  for (const gateway of deployment.gateways)
    assert.equal((await callRest(gateway, "GET", "chat/audit")).balanced, true);
}

describe("streams", { concurrency: 3 }, () => {
  for (const [where, gatewayCount] of Object.entries(DEPLOYMENTS)) {
    test(`a cut at each step of a stream, ${where}`, async (t) => {
      const deployment = await Deployment.start(t, gatewayCount);
      const route = await deployment.route();
      const subscriber = await receiver(t, route, {
        token: { groups: ["answers", "end"] },
      });
      // The SDK acknowledges once a second. A socket must outlast the redelivery of a second's messages.
      await route.cutAtRandom(0, IS_FULL_SIZE ? 60_000 : 4_000);
      await route.proxy.strike("cut_rst");
      // A stream of three parts has more than this many bytes in each direction.
      const cuts = Object.entries({ [UP]: 420, [DOWN]: 280 }).flatMap(
        ([direction, bytes]) =>
          Array.from({ length: bytes / BYTES_BETWEEN_CUTS }, (_, index) => [
            direction,
            1 + index * BYTES_BETWEEN_CUTS,
          ]),
      );
      const idOf = (index) => `${index}`.padStart(8, "0");
      await inParallel(
        [...cuts.entries()],
        8,
        async ([index, [direction, bytes]]) => {
          const route = await deployment.route();
          const publisher = await Client.connect(t, route, { Sdk });
          await route.proxy.faultAfter(
            direction,
            bytes,
            CUTS[index % CUTS.length],
          );
          const stream = await open(publisher, idOf(index));
          for (const part of numbers(3)) {
            await stream.write(part, "text");
            await until(
              "the ack",
              () =>
                publisher.sdk._outboundStreams.get(stream.streamId)._queue
                  .size === 0,
            );
          }
          await stream.finish();
          assert.equal(
            await route.cuts(),
            1,
            `no cut after ${bytes} bytes ${direction}`,
          );
          assert.equal(publisher.connections.length, 1);
          await publisher.stop();
        },
      );
      await expectStreams(
        deployment,
        subscriber,
        cuts.map((_, index) => idOf(index)),
        3,
      );
    });

    test(`streams under random cuts and kills, ${where}`, async (t) => {
      const deployment = await Deployment.start(t, gatewayCount);
      const routes = [await deployment.route(), await deployment.route()];
      const subscriber = await receiver(t, routes[0], {
        token: { groups: ["answers", "end"] },
      });
      const publisher = await Client.connect(t, routes[1], { Sdk });
      const ids = ["a", "b", "c"];
      const streams = await Promise.all(ids.map((id) => open(publisher, id)));
      for (const [seed, route] of routes.entries()) {
        await route.cutAtRandom(seed, IS_FULL_SIZE ? 200_000 : 30_000);
        await route.proxy.strike("cut_rst");
      }
      const partCount = KILLS * PARTS_PER_KILL;
      let crash;
      for (const part of numbers(partCount)) {
        await Promise.all(streams.map((stream) => stream.write(part, "text")));
        if (part % PARTS_PER_KILL === PARTS_PER_KILL / 2) {
          await crash;
          crash = deployment.crash(routes[1].gateway);
        }
        await sleep(1);
      }
      await Promise.all([crash, ...streams.map((stream) => stream.finish())]);
      await expectStreams(deployment, subscriber, ids, partCount);
      assert.equal(publisher.connections.length, 1);
      t.diagnostic(
        `${ids.length} streams of ${partCount} parts, ${KILLS} kills, ${await routes[1].cuts()} cuts of the publisher`,
      );
    });

    test(`a page that is reloaded in the middle of 800 parts gets all of them, ${where}`, async (t) => {
      const deployment = await Deployment.start(t, gatewayCount, {
        toml: HISTORY,
      });
      const page = async () => {
        const url = await clientUrl((await deployment.route()).endpoint, {
          groups: ["answers", "end"],
        });
        return receiver(t, undefined, { url: `${url}&oncewire_rewind=1000` });
      };
      const [before, route] = [await page(), await deployment.route()];
      const stream = await open(
        await Client.connect(t, route, { Sdk }),
        "answer",
      );
      let reloaded;
      for (const part of numbers(800)) {
        await stream.write(part, "text");
        if (part === "300") await deployment.crash(route.gateway);
        if (part === "400")
          reloaded = before
            .received("answers", 400)
            .then(() => before.stop())
            .then(page);
        if (part === "700") await reloaded;
        if (part > 400) await sleep(1);
      }
      await stream.finish();
      // A rewind joins the parts, so only the text is the same for every page.
      const text = numbers(800).join("");
      for (const reader of [await reloaded, await page()]) {
        await reader.ended(1);
        const streams = reader.streams.map(({ parts, ...stream }) => ({
          ...stream,
          text: parts.join(""),
        }));
        assert.deepEqual(streams, [{ id: "answer", text, end: "complete" }]);
      }
      const { value } = await callRest(
        deployment.gateways[0],
        "GET",
        "chat/groups/answers/messages",
      );
      assert.deepEqual(value[0].stream, {
        streamId: "answer",
        streamSequenceId: 1,
        parts: 800,
      });
      assert.equal(value[0].data, text);
    });
  }

  test("both sides learn why a stream ended, and the ends are counted", async (t) => {
    const gateway = await Gateway.start(t, { toml: "metrics = true" });
    const subscriber = await receiver(t, gateway, {
      token: { groups: ["answers"] },
    });
    const publisher = await Client.connect(t, gateway, {
      Sdk,
      token: { roles: ["webpubsub.sendToGroup.answers"] },
    });
    const metrics = async () =>
      (await fetch(`${gateway.endpoint}/metrics`)).text();
    const untilMetric = (line) =>
      until(line, async () => (await metrics()).includes(`oncewire_${line}\n`));
    await assert.rejects(publisher.sdk.openGroupStream("other"), {
      name: "Forbidden",
    });
    const aborted = await open(publisher, "aborted");
    await aborted.write({ text: "so far" }, "json");
    await aborted.abort({ message: "the model failed", userErrorCode: "E7" });
    const errors = [];
    (
      await publisher.sdk.openGroupStream("answers", { idleTimeoutInMs: 1_000 })
    ).onError(({ name }) => errors.push(name));
    await until("the idle timeout", () => errors.length > 0);
    await open(publisher, "cancelled");
    await untilMetric("streams_open 1");
    await serviceOf(gateway).closeConnection(publisher.connectionId);
    await subscriber.ended(3);
    const error = {
      name: "UserError",
      message: "the model failed",
      userErrorCode: "E7",
    };
    assert.deepEqual(subscriber.streams[0], {
      id: "aborted",
      parts: [{ text: "so far" }],
      end: error,
    });
    assert.deepEqual(
      [...errors, ...subscriber.streams.slice(1).map(({ end }) => end.name)],
      ["IdleTimeout", "IdleTimeout", "Cancelled"],
    );
    const ends = ["aborted", "timed_out", "cancelled"].map(
      (result) => `streams_ended_total{result="${result}"} 1`,
    );
    for (const line of [
      "streams_open 0",
      "streams_started_total 3",
      "stream_parts_total 1",
      ...ends,
    ])
      await untilMetric(line);
  });
});
