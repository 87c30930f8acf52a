/** Permissions for one room at a time: first openings, `refreshToken`, and long URLs. */
import assert from "node:assert/strict";
import { after, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Hub } from "oncewire-client/server";

import { Gate } from "../../../tests/tools/js/application.js";
import { Gateway } from "../../../tests/tools/js/gateway.js";
import { stopClock } from "./support/clock.js";
import { Relay } from "./support/relay.js";
import { clientOf, CONFIG, numbers, until, within } from "./support/scene.js";

const FORBIDDEN = { code: "Forbidden" };
const SEND = "webpubsub.sendToGroup";

const gateway = await Gateway.start({ after }, { toml: CONFIG });
const hub = new Hub("chat", gateway.connectionString, { retrySeconds: 240 });

const roleFor = (group) => `webpubsub.joinLeaveGroup.${group}`;
let users = 0;

/** A test can change `client.roles`, or set `client.answer` to replace `getUrl`. */
function userOf(t, endpoint) {
  const user = `user-${++users}`;
  const client = clientOf(t, undefined, {
    // Each window of refused joins can cost two tokens, and a stopped clock allows 20.
    maxOutstanding: 512,
    getUrl() {
      client.fetches++;
      return client.answer ? client.answer() : client.sign();
    },
  });
  client.fetches = 0;
  client.roles = [roleFor("lobby")];
  client.sign = () => hub.clientUrl({ user, roles: client.roles, endpoint });
  client.refuse = (group) =>
    assert.rejects(within("the refusal", client.join(group)), FORBIDDEN);
  client.refresh = () => within("the refresh", client.refreshToken());
  client.renewals = () =>
    client.frames("system").filter(({ event }) => event === "renewed").length;
  return client;
}

async function signIn(t, endpoint) {
  const client = userOf(t, endpoint);
  await within("the start", client.start());
  return client;
}

/** Joins a forbidden group, and shows that no token is fetched until `advance` runs. */
async function assertWaits(client, group, advance) {
  const { fetches } = client;
  const acks = client.frames("ack").length;
  const refused = client.refuse(group);
  await until("the ack", () => client.frames("ack").length > acks);
  await sleep(100);
  assert.equal(client.fetches, fetches);
  advance();
  await refused;
  assert.equal(client.fetches, fetches + 1);
}

test("five tickets open while the clock stands still, with one token each", async (t) => {
  stopClock(t);
  const client = await signIn(t);
  // The last opening is of a ticket that has dropped out of the token.
  for (const ticket of [1, 2, 3, 4, 5, 1]) {
    client.roles = [roleFor(`ticket.${ticket}`)];
    await within("the join", client.group(`ticket.${ticket}`).ready);
  }
  assert.equal(client.fetches, 7);
});

test("a group that was refused waits 5 s for its next token, and holds up no other", async (t) => {
  const advance = stopClock(t);
  const client = await signIn(t);
  await client.refuse("closed");
  await client.refuse("other");
  assert.equal(client.fetches, 3);
  for (const _ of numbers(2)) {
    advance(4.8);
    await assertWaits(client, "closed", () => advance(0.2));
  }
});

test("the client fetches a burst of 20 tokens, and then two a second", async (t) => {
  const advance = stopClock(t);
  const client = await signIn(t);
  for (const number of numbers(20)) await client.refuse(`burst.${number}`);
  assert.equal(client.fetches, 21);
  for (const number of numbers(2)) {
    advance(0.4);
    await assertWaits(client, `later.${number}`, () => advance(0.1));
  }
});

test("the client remembers 1,000 refused groups", async (t) => {
  const advance = stopClock(t);
  const client = await signIn(t);
  await client.refuse("oldest");
  await client.refuse("kept");
  await Promise.all(numbers(999).map((n) => client.refuse(`many.${n}`)));
  advance(4.8);
  await assertWaits(client, "kept", () => advance(0.2));
});

test("the client forgets the oldest of 1,001 refused groups", async (t) => {
  stopClock(t);
  const client = await signIn(t);
  await client.refuse("oldest");
  await Promise.all(numbers(1_000).map((n) => client.refuse(`many.${n}`)));
  await client.refuse("oldest");
});

test("refreshToken applies one token for simultaneous calls, even with the same rights", async (t) => {
  const client = await signIn(t);
  await sleep(2);
  await Promise.all(numbers(5).map(client.refresh));
  assert.deepEqual([client.fetches, client.renewals()], [2, 1]);
  client.roles = [SEND];
  await client.refresh();
  await client.publish("granted", { text: "" });
  assert.deepEqual(client.events.disconnected, []);
});

test("refreshToken does not settle for a token that was fetched before the call", async (t) => {
  const client = await signIn(t);
  const gate = new Gate();
  client.answer = () => client.sign().finally(() => gate.pass());
  const first = client.refresh();
  await until("the fetch", () => gate.waiting > 0);
  client.roles = [SEND];
  const second = client.refresh();
  gate.open();
  await second;
  await client.publish("granted", { text: "" });
  await first;
});

test("refreshToken outlasts a dropped socket and a lost session", async (t) => {
  const relay = await Relay.start(t, [gateway]);
  const client = await signIn(t, relay.endpoint);
  const faults = [
    () => relay.cut(),
    () => hub.request("DELETE", `connections/${client.connectionId}`),
  ];
  for (const [index, fault] of faults.entries()) {
    client.roles = [`${SEND}.granted.${index}`];
    client.answer = async () => {
      client.answer = undefined;
      const ends = client.events.disconnected.length;
      await fault();
      await until("the end", () => client.events.disconnected.length > ends);
      return client.sign();
    };
    await client.refresh();
    await client.publish(`granted.${index}`, { text: "" });
  }
});

test("refreshToken says why it has failed, after a second try", async (t) => {
  const client = userOf(t);
  await assert.rejects(client.refresh(), { name: "ClosedError" });
  const fixed = await client.sign();
  client.answer = () => fixed;
  await client.start();
  await assert.rejects(client.refresh(), { name: "TypeError" });
  assert.equal(client.fetches, 3);

  const down = new Error("down");
  client.answer = () => Promise.reject(down);
  await assert.rejects(client.refresh(), down);
  client.answer = async () => `${await client.sign()}x`;
  await assert.rejects(client.refresh(), { name: "HandshakeError" });

  client.answer = () => {
    client.answer = undefined;
    return fixed;
  };
  await client.refresh();
  client.answer = () => null;
  await assert.rejects(client.refresh(), { name: "AccessDeniedError" });
});

test("refreshToken rejects if the client has no usable token, or closes", async (t) => {
  const client = await signIn(t);
  client.answer = async () => `${await client.sign()}x`;
  await hub.revokeTokens(client.userId);
  await until("the fetch", () => client.fetches > 1);
  await assert.rejects(client.refresh(), { name: "HandshakeError" });
  const closed = assert.rejects(client.refresh(), { name: "ClosedError" });
  await client.close();
  await closed;
});

test("a long URL that keeps failing causes one error, and a short one none", async (t) => {
  t.mock.method(console, "warn", () => {});
  const relay = await Relay.start(t, [gateway]);
  relay.refusal = "reset";
  const [long, short] = [userOf(t, relay.endpoint), userOf(t, relay.endpoint)];
  long.roles = numbers(200).map((number) => roleFor(`ticket.${number}`));
  const clients = [long, short];
  const started = Promise.all(clients.map((client) => client.start()));
  await until("five failures", () =>
    clients.every(({ events }) => events.disconnected.length >= 5),
  );
  relay.mend();
  await within("the starts", started);
  assert.deepEqual([long.events.error.length, short.events.error], [1, []]);
  const [{ message }] = long.events.error;
  assert.match(message, /URL of \d{4,5} bytes.*fewer roles/);
  assert.doesNotMatch(message, /eyJ|127\.0/);
});
