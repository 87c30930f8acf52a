/**
 * A restart does not redeliver acknowledged messages. A client that keeps up with a high rate keeps its session
 * when the gateway is killed, although it has received many times its outbox limit.
 */
import assert from "node:assert/strict";
import { test } from "node:test";

import { ALL_GROUPS, Client, NO_RETRIES } from "../../../../tools/js/client.js";
import { Gateway } from "../../../../tools/js/gateway.js";
import { sleep, until } from "../../../../tools/js/waiting.js";

/** About 1,000 messages a second, on a machine that can. */
const PER_TICK = 20;
const TICK_MS = 20;
const BEFORE_THE_KILL = 5_000;
const MESSAGES = 7_000;
/**
 * The outbox limit. More than twice as many messages are sent before the kill. The client acknowledges every 128
 * messages, so it stays below the limit while the publisher is only a fraction of it ahead.
 */
const BOUND = 2_000;
const AHEAD = 500;

test("a kill at 1,000 messages a second loses neither acknowledged publishes nor the session", async (t) => {
  const gateway = await Gateway.start(t, {
    disk: true,
    toml: `outbox_messages_max = ${BOUND}\n`,
  });
  const publisher = await Client.connect(t, gateway, NO_RETRIES);
  const subscriber = await Client.connect(t, gateway, {
    token: { groups: ["g"], roles: ALL_GROUPS },
  });
  const received = new Set();
  subscriber.sdk.on("group-message", ({ message }) =>
    received.add(message.data),
  );

  const sends = [];
  const publishAll = async () => {
    for (; sends.length < MESSAGES; await sleep(TICK_MS)) {
      await until(
        "the subscriber",
        () =>
          sends.length - received.size < AHEAD || subscriber.disconnections > 0,
      );
      assert.equal(subscriber.disconnections, 0, "the session is lost");
      for (let number = 0; number < PER_TICK; number++) {
        sends.push(
          publisher.sendUntilDone("g", `${sends.length}`, sends.length + 1),
        );
      }
    }
  };
  const published = publishAll();
  await Promise.race([
    published,
    until("messages before the kill", () => received.size >= BEFORE_THE_KILL),
  ]);
  await gateway.kill();
  await gateway.launch();
  await published;
  await Promise.all(sends);
  await until(
    "all messages",
    () => received.size === sends.length || subscriber.disconnections > 0,
  );

  assert.equal(received.size, sends.length);
  assert.equal(
    subscriber.messages.length,
    sends.length,
    "each came to the application once",
  );
  const ids = subscriber.messages.map(({ sequenceId }) => sequenceId);
  assert.ok(
    ids.every((id, index) => index === 0 || id > ids[index - 1]),
    "ids increase",
  );
  assert.equal(subscriber.disconnections, 0);
  assert.equal(subscriber.connections.length, 1);
});
