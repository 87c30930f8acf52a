/**
 * Large messages on slow links. Except at full size, the links and the client's timeouts are 20 times as fast as the
 * titles say. `tests/browser` has the same for Chromium.
 */
import assert from "node:assert/strict";
import { test } from "node:test";

import { Hub } from "oncewire-client/server";

import { Gateway } from "../../../tests/tools/js/gateway.js";
import { Link } from "../../../tests/tools/js/link.js";
import {
  collect,
  CONFIG,
  connect,
  IS_FULL_SIZE,
  numbers,
  PROTOCOLS,
  until,
  within,
} from "./support/scene.js";

const SPEED = IS_FULL_SIZE ? 1 : 20;
const responseTimeoutMs = 5_000 / SPEED;
const bytesPerSecond = 20_000 * SPEED;
const ROLES = ["webpubsub.joinLeaveGroup", "webpubsub.sendToGroup"];
const LARGE = "x".repeat(1024 * 1024 - 200);

/** The sockets that the client itself has given up after they had opened. */
const dropsOf = (client) =>
  client.events.disconnected.filter(({ reason }) =>
    /did not (answer|acknowledge)/.test(reason),
  ).length;

/** Runs `transfer`, which may cost one socket for each doubling of the time after which a dead one is dropped. */
async function assertFewDrops(t, client, transfer) {
  const [before, startedAt] = [dropsOf(client), performance.now()];
  await within("the transfer", transfer());
  const elapsedMs = Math.round(performance.now() - startedAt);
  const drops = dropsOf(client) - before;
  t.diagnostic(`${drops} drops in ${elapsedMs} ms`);
  // Each drop doubles the wait for the next, so a slow machine adds no drop without adding its time.
  const doublings = Math.log2(1 + elapsedMs / responseTimeoutMs);
  assert.ok(drops <= doublings, `${drops} drops`);
  assert.deepEqual(client.events.sessionLost, []);
}

/** A busy machine can cost a socket at any time, and a stall would then keep the next one from opening. */
function untilCaughtUp(client) {
  const isCaughtUp = () =>
    client.status === "connected" && client.unansweredPings === 0;
  return until("the answers to all pings", isCaughtUp);
}

/** Stalls the link until the client drops its socket. It pings once in each timeout, so the pings measure its wait. */
async function assertNoticesDeadLink(client, link) {
  await untilCaughtUp(client);
  const [drops, pings] = [dropsOf(client), client.frames("ping").length];
  link.set({ isStalled: true });
  const published = client.publish("other", { text: "word" });
  await until("the drop", () => dropsOf(client) > drops);
  // One more may be that of the next socket.
  assert.ok(client.frames("ping").length - pings <= 2);
  return async () => {
    link.mend();
    await within("the ack", published);
  };
}

test("slow links", { concurrency: true }, async (t) => {
  const gateway = await Gateway.start(t, { toml: CONFIG });
  const peer = await connect(t, gateway);
  const hub = new Hub("chat", gateway.connectionString);
  const cases = [];

  /** Adds a case whose client is in `group`, behind a link of its own. */
  function slowly(title, { claims, ...options }, body) {
    const group = `slow-${cases.length}`;
    const running = t.test(title, async (t) => {
      const link = await Link.start(t, gateway.address);
      const getUrl = () =>
        hub.clientUrl({ roles: ROLES, endpoint: link.endpoint, ...claims });
      const client = await connect(t, link, {
        getUrl,
        responseTimeoutMs,
        ...options,
      });
      client.unansweredPings = 0;
      client.on("disconnected", () => (client.unansweredPings = 0));
      client.on("frame", ({ frame }) => {
        if (frame.type === "ping") client.unansweredPings++;
        if (frame.type === "pong") client.unansweredPings--;
      });
      await client.join(group);
      link.set({ bytesPerSecond });
      await body(t, { client, link, group, messages: collect(client) });
    });
    cases.push(running);
  }

  for (const protocol of PROTOCOLS) {
    slowly(
      `1 MiB goes up at 20 kB/s in ${protocol}, and a dead link is then noticed as before`,
      { protocol },
      async (t, { client, link, group, messages }) => {
        link.down.bytesPerSecond = Infinity;
        await assertFewDrops(t, client, () =>
          client.publish(group, { text: LARGE }),
        );
        await client.publish(group, { text: "last" });
        await until(
          "the last message",
          () => messages.at(-1)?.data.text === "last",
        );
        assert.deepEqual(
          messages.map(({ data }) => data.text.length),
          [LARGE.length, 4],
        );
        const mend = await assertNoticesDeadLink(client, link);
        await mend();
      },
    );
  }

  slowly(
    "1 MiB comes down at 20 kB/s while an ack waits behind it",
    {},
    async (t, { client, group, messages }) => {
      await peer.publish(group, { text: LARGE });
      await assertFewDrops(t, client, () =>
        client.publish("other", { text: "word" }),
      );
      await until("the message", () => messages.length === 1);
      assert.ok(
        !client.events.disconnected.some(({ reason }) =>
          /acknowledge/.test(reason),
        ),
      );
    },
  );

  slowly(
    "acks are not late while 100 messages of 10 kB go up at 20 kB/s",
    {},
    async (t, { client }) => {
      const text = "x".repeat(10_000);
      await assertFewDrops(t, client, () =>
        Promise.all(numbers(100).map(() => client.publish("other", { text }))),
      );
      assert.ok(
        !client.events.disconnected.some(({ reason }) =>
          /acknowledge/.test(reason),
        ),
      );
    },
  );

  slowly(
    "a large upload keeps its socket for longer, so that a job's result can arrive within its lease",
    {},
    async (t, { client, link }) => {
      await untilCaughtUp(client);
      link.set({ isStalled: true });
      let unansweredPings = 0;
      client.on("frame", () => {
        unansweredPings = Math.max(unansweredPings, client.unansweredPings);
      });
      const drops = dropsOf(client);
      const published = client.publish("other", { text: "x".repeat(400_000) });
      await until("the drop", () => dropsOf(client) > drops);
      link.mend();
      // It pings once in each timeout.
      assert.ok([5, 6].includes(unansweredPings), `${unansweredPings} pings`);
      await within("the ack", published);
    },
  );

  let tokens = 0;
  // Tokens from the future are soon due for renewal, but don't expire on a busy machine.
  const claims = {
    minutes: 2 / 3 / SPEED,
    get issuedAt() {
      return new Date(Date.now() + 3_600_000 + 1_000 * tokens++);
    },
  };
  slowly(
    "1 MiB comes down at 20 kB/s although tokens live for 40 s",
    { claims },
    async (t, { client, group, messages }) => {
      await peer.publish(group, { text: LARGE });
      await until("the message", () => messages.length === 1);
      await within(
        "the next renewal",
        new Promise((resolve) => client.on("renewed", resolve)),
      );
    },
  );

  slowly(
    "an outage does not delay the notice of the next one",
    {},
    async (t, { client, link }) => {
      for (const _ of numbers(3)) {
        const mend = await assertNoticesDeadLink(client, link);
        const attempts = link.accepted;
        await until("a failed attempt", () => link.accepted > attempts + 1);
        await mend();
      }
    },
  );

  await Promise.all(cases);
});

test(
  "a Hub's large request and response outlast the time for an attempt",
  { concurrency: true },
  async (t) => {
    const gateway = await Gateway.start(t, { toml: CONFIG });
    // An attempt has 5 s, and the text needs 7 s.
    const text = "x".repeat(140_000);
    const direct = new Hub("chat", gateway.connectionString, {
      retrySeconds: 240,
    });
    const read = async (hub, group) => {
      const { value } = await hub.history(group);
      return value.map(({ data }) => data.length);
    };
    async function slowHub(t) {
      const link = await Link.start(t, gateway.address);
      link.set({ bytesPerSecond: 20_000 });
      return new Hub(
        "chat",
        gateway.connectionString.replace(gateway.address, link.address),
      );
    }

    await Promise.all([
      t.test("up", async (t) => {
        await (await slowHub(t)).publish("kept.up", { text });
        assert.deepEqual(await read(direct, "kept.up"), [text.length]);
      }),
      t.test("down", async (t) => {
        await direct.publish("kept.down", { text });
        assert.deepEqual(await read(await slowHub(t), "kept.down"), [
          text.length,
        ]);
      }),
    ]);
  },
);
