/** Rights that change while a client runs. */
import assert from "node:assert/strict";
import { after, describe, test } from "node:test";

import { memoryStore } from "oncewire-client";
import { Hub } from "oncewire-client/server";

import {
  accept,
  Application,
  Gate,
  refuse,
} from "../../../tests/tools/js/application.js";
import { Gateway } from "../../../tests/tools/js/gateway.js";
import { ProxyProcess } from "../../../tests/tools/js/proxy.js";
import {
  clientOf,
  collect,
  CONFIG,
  connect,
  DOWN,
  next,
  numbers,
  PROTOCOLS,
  publishAll,
  unplug,
  until,
  within,
} from "./support/scene.js";

const SEND = "webpubsub.sendToGroup";
const JOIN = "webpubsub.joinLeaveGroup";
const FORBIDDEN = { code: "Forbidden" };
const DENIED = { name: "AccessDeniedError" };

/** These hubs have a `connect` handler. Each belongs to one test. */
const HANDLED = ["roles", "slow", "down", "cookie", "restart"];
const application = await Application.start(...HANDLED);
const toml = CONFIG + HANDLED.map((name) => application.toml(name)).join("");
const gateway = await Gateway.start({ after }, { toml });
after(() => application.stop());
const proxies = ProxyProcess.start({ after });

const hubOf = (name) =>
  new Hub(name, gateway.connectionString, { retrySeconds: 240 });
const hub = hubOf("chat");

let users = 0;

/**
 * Starts a client of a new user. A test can change `client.claims`, or set `client.answer` to replace `getUrl`.
 * `client.asked` has the times of its calls.
 */
async function signIn(
  t,
  claims,
  { hub = hubOf("chat"), isAnonymous = false, ...options } = {},
) {
  const client = clientOf(t, undefined, {
    getUrl() {
      client.asked.push(performance.now());
      return client.answer ? client.answer() : client.sign();
    },
    ...options,
  });
  client.asked = [];
  client.claims = { user: `user-${++users}`, ...claims };
  if (isAnonymous) delete client.claims.user;
  client.sign = () => hub.clientUrl(client.claims);
  client.renewals = () =>
    client.frames("system").filter(({ event }) => event === "renewed").length;
  /** Changes the claims, revokes the old token, and waits for the renewal. */
  client.change = async (claims) => {
    const before = client.renewals();
    Object.assign(client.claims, claims);
    await hub.revokeTokens(client.userId);
    await until("the renewal", () => client.renewals() > before);
  };
  client.started = await within("the start", client.start());
  return client;
}

async function open(client, group, options) {
  const handle = client.group(group, options);
  await within("the join", handle.ready);
  return handle[Symbol.asyncIterator]();
}

async function assertReceives(reader, group, via = hub) {
  await via.publish(group, { text: "marker" });
  assert.equal((await next(reader)).data.text, "marker");
}

const joinsOf = (client) => client.frames("joinGroup").length;

describe("a renewal", { concurrency: true }, () => {
  for (const protocol of PROTOCOLS) {
    test(`loses, repeats and reorders nothing in ${protocol}`, async (t) => {
      const group = `traffic.${protocol}`;
      const client = await signIn(
        t,
        { roles: [JOIN, SEND], minutes: 1 / 60 },
        { protocol },
      );
      await client.join(group);
      const messages = collect(client);
      let count = 0;
      const send = () =>
        publishAll(
          client,
          group,
          numbers(10).map(() => ++count),
        );
      // Each swap begins with requests under way.
      const sending = [];
      client.answer = () => client.sign().finally(() => sending.push(send()));
      await until("three renewals", () => client.renewals() >= 3);
      await client.change({ minutes: 60 });
      client.answer = undefined;
      await Promise.all([...sending, send()]);
      await until("all messages", () => messages.length >= count);
      assert.deepEqual(
        messages.map(({ data }) => data.json),
        numbers(count),
      );
      assert.deepEqual(
        [client.events.sessionLost, client.events.error],
        [[], []],
      );
    });

    test(`needs no new token if a revocation has spared the last one, in ${protocol}`, async (t) => {
      const group = `spared.${protocol}`;
      const client = await signIn(t, { roles: [JOIN, SEND] }, { protocol });
      await client.join(group);
      const messages = collect(client);
      const issuedBefore = new Date(Date.now() - 3_600_000);
      let url;
      client.answer = () => (url ??= client.sign());
      await client.change({});
      const sending = [];
      for (let round = 0; round < 3; round++) {
        const before = client.renewals();
        const batch = numbers(10).map((number) => 10 * round + number);
        sending.push(publishAll(client, group, batch));
        await hub.revokeTokens(client.userId, { issuedBefore });
        await until("the renewal", () => client.renewals() > before);
      }
      await Promise.all(sending);
      await until("all messages", () => messages.length >= 30);
      assert.deepEqual(
        messages.map(({ data }) => data.json),
        numbers(30),
      );
      assert.deepEqual(
        [client.events.sessionLost, client.events.error],
        [[], []],
      );
    });

    test(`ends the readers of lost groups, and no others, in ${protocol}`, async (t) => {
      const [stays, handled, joined, named, added] = [
        "stays",
        "handled",
        "joined",
        "named",
        "added",
      ].map((name) => `room.${name}.${protocol}`);
      const client = await signIn(
        t,
        { roles: [JOIN], groups: [named] },
        { protocol },
      );
      const [staying, lost] = [
        await open(client, stays),
        await open(client, handled),
      ];
      await client.join(joined);
      const [watch, lostWatch] = [
        await client.watch(stays),
        await client.watch(handled),
      ];
      await until("the list", () => lostWatch.members.length === 1);
      const messages = client.messages();

      await client.change({
        roles: [`${JOIN}.${stays}`, `${JOIN}.${stays}!presence`],
        groups: [added],
      });
      await assert.rejects(next(lost), FORBIDDEN);
      const losses = client.events.gap.filter(
        ({ error }) => error?.code === "Forbidden",
      );
      assert.deepEqual(losses.map(({ group }) => group).sort(), [
        handled,
        `${handled}!presence`,
        joined,
        named,
      ]);
      assert.deepEqual(
        [lostWatch.error.code, lostWatch.members, watch.error],
        ["Forbidden", [], undefined],
      );
      await assertReceives(staying, stays);
      await assertReceives(messages, added);
      await assertReceives(await open(client, added), added);

      await hub.request("DELETE", `connections/${client.connectionId}`);
      await until("the rejoins", () => client.rejoined.length === 2);
      assert.deepEqual(client.events.sessionLost[0].groups.sort(), [
        added,
        stays,
      ]);

      client.claims.roles = [JOIN];
      await assertReceives(await open(client, handled), handled);
    });
  }

  for (const offset of [-200_000, 200_000]) {
    test(`follows the token's life, if the clock is wrong by ${offset} ms`, async (t) => {
      const issuedAt = new Date(Date.now() + offset);
      const client = await signIn(t, { issuedAt, minutes: 3 / 60 });
      client.claims.issuedAt = new Date(Date.now() + offset + 1);
      await until("a renewal", () => client.renewals() > 0);
      const [first, second] = client.asked;
      assert.ok(second - first >= 1_990, `after ${second - first} ms`);
      assert.ok(second - first < 200_000);
    });
  }

  test("is reported only if it takes more than 2 s", async (t) => {
    const client = await signIn(t);
    const revoked = performance.now();
    let reported;
    client.on("status", () => (reported ??= performance.now()));
    const gate = new Gate();
    client.answer = () => gate.pass().then(client.sign);
    const changed = client.change();
    await until("the report", () => reported);
    gate.open();
    await changed;
    assert.ok(reported - revoked >= 1_990);
    assert.equal(client.events.disconnected[0].code, 4001);
    assert.deepEqual(client.events.status, [
      "connecting",
      "connected",
      "reconnecting",
      "connected",
    ]);

    const reports = () =>
      JSON.stringify([
        client.events.status,
        client.events.connected,
        client.events.disconnected,
      ]);
    // On a busy machine, not every renewal is quick enough to go unreported.
    await until("a renewal that takes less than 2 s", async () => {
      const began = performance.now();
      const before = reports();
      await client.change();
      if (performance.now() - began >= 2_000) return false;
      assert.equal(reports(), before);
      return true;
    });
  });

  test("waits for a getUrl that fails, or has cached the revoked token", async (t) => {
    const client = await signIn(t, { roles: [JOIN] });
    const reader = await open(client, "cached");
    const cached = await client.sign();
    const answers = [
      () => new Response(null, { status: 500 }),
      () => Promise.reject(new Error("down")),
    ];
    client.answer = () => answers.shift()?.() ?? cached;
    const changed = client.change();
    await until("more attempts", () => client.asked.length > 6);
    await hub.publish("cached", { text: "waiting" });
    client.answer = undefined;
    await changed;
    assert.equal((await next(reader)).data.text, "waiting");
    assert.ok(client.asked[6] - client.asked[1] > 1_000, "it backs off");
    assert.equal(client.events.error.at(-1).name, "HandshakeError");
    const reports = client.events.error.map(({ stack }) => stack).join();
    assert.ok(!reports.includes(cached.split("access_token=")[1]));
  });

  test("that is refused, or has no new token, leaves the socket alone", async (t) => {
    const client = await signIn(t, { roles: [JOIN], minutes: 3 / 60 });
    const forged = `${await client.sign()}x`;
    client.answer = () => forged;
    const reader = await open(client, "refused");
    await until("the error", () => client.events.error.length > 0);
    await assertReceives(reader, "refused");
    assert.deepEqual(
      [client.events.error[0].status, client.events.disconnected],
      [401, []],
    );

    const url = await hub.clientUrl({ minutes: 1 / 60 });
    const times = [];
    const getUrl = () => times.push(performance.now()) && url;
    const fixed = await connect(t, undefined, { getUrl });
    await until("more calls", () => times.length > 4);
    assert.ok(times[4] - times[1] > 1_000, "it backs off");
    assert.deepEqual(
      [fixed.frames("system").length, fixed.events.error],
      [1, []],
    );
  });

  test("uses the old socket while a connect handler is slow, and close ends the session", async (t) => {
    const hub = hubOf("slow");
    const gate = new Gate();
    t.after(gate.open);
    application.answer("slow", "connect", async () => {
      if (application.of("slow", "connect").length > 1) await gate.pass();
      return accept();
    });
    const client = await signIn(t, { roles: [JOIN], minutes: 1 / 60 }, { hub });
    await until("the renewal's connect", () => gate.waiting > 0);
    await assertReceives(await open(client, "meanwhile"), "meanwhile", hub);
    await client.close();
    await application.seen("slow", 1, "disconnected");
  });

  test("that a connect handler fails does not keep the session from resuming", async (t) => {
    const hub = hubOf("down");
    const proxy = await proxies.open(gateway);
    const claims = { roles: [JOIN], minutes: 1 / 60, endpoint: proxy.endpoint };
    const client = await signIn(t, claims, { hub });
    const reader = await open(client, "usable");
    application.answer("down", "connect", refuse(429));
    await until("a failed renewal", () => client.events.error.length > 0);
    const plug = await unplug({ proxy }, client);
    await plug();
    await assertReceives(reader, "usable", hub);

    const before = client.renewals();
    application.answer("down", "connect", accept());
    await until("the renewal", () => client.renewals() > before);
    assert.deepEqual(client.events.sessionLost, []);
  });

  test("takes a group away that was lost offline, or whose join has lost its ack", async (t) => {
    const proxy = await proxies.open(gateway);
    const client = await signIn(t, { roles: [JOIN], endpoint: proxy.endpoint });
    const reader = await open(client, "offline");
    await proxy.stall(DOWN);
    const unanswered = client.group("unanswered");
    await until(
      "the join",
      async () =>
        (await hub.request("GET", "groups/unanswered/connections")).value
          .length,
    );
    const plug = await unplug({ proxy }, client);
    await proxy.resume(DOWN);
    client.claims.roles = [SEND];
    await hub.revokeTokens(client.userId);
    await plug();
    await assert.rejects(next(reader), FORBIDDEN);
    await assert.rejects(within("the refusal", unanswered.ready), FORBIDDEN);
    assert.deepEqual(client.events.sessionLost, []);
  });

  test("gives a stored session the rights of the new URL", async (t) => {
    const store = memoryStore();
    const first = await signIn(t, { roles: [JOIN] }, { store });
    await first.join("stored");
    await first.suspend();
    await hub.revokeTokens(first.userId);
    const second = await signIn(
      t,
      { user: first.userId, roles: [SEND] },
      { store },
    );
    await second.publish("stored", { text: "allowed" });
    assert.deepEqual(
      [second.started.resumed, second.frames("message")],
      [true, []],
    );
  });

  for (const keepsRole of [true, false]) {
    test(`during a leased stream, ${keepsRole ? "with" : "without"} the role`, async (t) => {
      const name = `queue-${keepsRole}`;
      const group = `answers.${keepsRole}`;
      await hub.putSubscription(name, [name], { ackWaitSeconds: 3_600 });
      await hub.publish(name, { text: "question" });
      const answers = (await connect(t, gateway)).group(group);
      await answers.ready;
      const worker = await signIn(t, { roles: [SEND, "oncewire.subscribe"] });
      const jobs = worker.subscribe(name)[Symbol.asyncIterator]();
      const job = await next(jobs);
      const stream = await worker.openStream(group, { job });
      await stream.write({ text: "one " });

      const changed = worker.change(keepsRole ? {} : { roles: [SEND] });
      stream.write({ text: "two " });
      await changed;
      stream.write({ text: "three" });
      const failure = await within(
        "the end",
        stream.end().catch((error) => error),
      );
      let answer;
      for await (answer of answers.streams())
        if (answer.status !== "open") break;
      const { completed } = await hub.getSubscription(name);
      if (keepsRole) {
        assert.deepEqual(
          [failure, answer.text, answer.status, completed],
          [undefined, "one two three", "complete", 1],
        );
        await hub.publish(name, { text: "next" });
        assert.equal((await next(jobs)).data.text, "next");
      } else {
        assert.deepEqual(
          [failure.code, answer.status, completed],
          ["Forbidden", "failed", 0],
        );
        assert.ok(!answer.text.includes("three"));
        await assert.rejects(next(jobs), FORBIDDEN);
        assert.ok(job.signal.aborted);
      }
    });
  }

  test("follows a Forbidden join, and only if the rights differ", async (t) => {
    const client = await signIn(t, { roles: [SEND] });
    await Promise.all(
      numbers(5).map((n) => assert.rejects(client.join(`no.${n}`), FORBIDDEN)),
    );
    assert.deepEqual(
      [client.asked.length, joinsOf(client), client.renewals()],
      [2, 5, 0],
    );

    client.claims.roles = [`${JOIN}.granted`, `${JOIN}.undone`];
    const [reader] = await Promise.all([
      open(client, "granted"),
      assert.rejects(client.join("never"), FORBIDDEN),
      assert.rejects(client.join("undone"), FORBIDDEN),
      client.leave("undone").catch(() => {}),
    ]);
    await assertReceives(reader, "granted");
    assert.deepEqual([client.asked.length, joinsOf(client)], [3, 10]);
  });

  for (const [kind, publish] of Object.entries({
    publish: (client) => client.publish("granted", { text: "" }),
    transaction: (client) =>
      client.transaction((one) => one.publish("granted", { text: "" })),
  })) {
    test(`follows a Forbidden ${kind}, which does not wait for it`, async (t) => {
      const client = await signIn(t, { roles: [JOIN] });
      const gate = new Gate();
      client.answer = () => gate.pass().then(client.sign);
      client.claims.roles = [JOIN, SEND];
      await within(
        "the refusals",
        Promise.all(
          numbers(5).map(() => assert.rejects(publish(client), FORBIDDEN)),
        ),
      );
      await until("the call", () => gate.waiting > 0);
      gate.open();
      await until("the renewal", () => client.renewals() > 0);
      await within("the next try", publish(client));
      assert.equal(client.asked.length, 2);
    });
  }

  test("gets the roles that a connect handler gives, and ends the session if that refuses", async (t) => {
    const hub = hubOf("roles");
    const client = await signIn(t, {}, { hub });
    application.answer("roles", "connect", accept({ roles: [JOIN] }));
    await assertReceives(await open(client, "given"), "given", hub);
    application.answer("roles", "connect", refuse(401));
    await hub.revokeTokens(client.userId);
    await until("the loss", () => client.events.sessionLost.length > 0);
  });

  const DENIALS = {
    null: () => null,
    "a 403": async () => new Response("no", { status: 403 }),
    "JSON's null": () => Response.json(null),
  };
  for (const [name, answer] of Object.entries(DENIALS)) {
    test(`stops the client after ${name}`, async (t) => {
      const store = memoryStore();
      await (await connect(t, gateway, { store })).suspend();
      for (const options of [{}, { store }]) {
        const starting = clientOf(t, undefined, { getUrl: answer, ...options });
        await assert.rejects(within("the start", starting.start()), DENIED);
      }

      const client = await signIn(t, { roles: [JOIN, "oncewire.subscribe"] });
      const gate = new Gate();
      client.answer = () => gate.pass().then(answer);
      await hub.putSubscription("idle", ["idle"]);
      const waits = [
        (await open(client, "denied")).next(),
        client.messages().next(),
        client.work("idle", () => {}),
      ];
      await hub.revokeTokens(client.userId);
      await until("the call", () => gate.waiting > 0);
      waits.push(client.publish("denied", { text: "" }));
      gate.open();
      await within(
        "the ends",
        Promise.all(waits.map((wait) => assert.rejects(wait, DENIED))),
      );
      await assert.rejects(client.join("denied"), DENIED);
      await assert.rejects(client.group("denied").ready, DENIED);
      await assert.rejects(client.watch("denied"), DENIED);
      assert.deepEqual(
        [client.status, client.events.error.at(-1).name],
        ["closed", DENIED.name],
      );
    });
  }

  for (const cause of ["revocation", "lost session", "connect handler"]) {
    test(`for another user sends none of the waiting requests, after a ${cause}`, async (t) => {
      const isChosen = cause === "connect handler";
      const hub = hubOf(isChosen ? "cookie" : "chat");
      const choose = (userId) =>
        application.answer("cookie", "connect", accept({ userId }));
      if (isChosen) choose("ann");
      const client = await signIn(t, { roles: [JOIN, SEND] }, { hub });
      const gate = new Gate();
      client.answer = () => gate.pass().then(client.sign);
      if (cause === "revocation") await hub.revokeTokens(client.userId);
      else await hub.request("DELETE", `connections/${client.connectionId}`);
      await until("the call", () => gate.waiting > 0);

      const waiting = [
        client.publish("private", { text: "secret" }),
        client.join("private"),
        client.group("mine").ready,
      ];
      if (isChosen) choose("bob");
      else client.claims.user = "bob";
      gate.open();
      const lost = { name: "SessionLostError" };
      await within(
        "the ends",
        Promise.all(waiting.map((request) => assert.rejects(request, lost))),
      );
      await client.publish("public", { text: "hello" });
      assert.deepEqual(
        [client.userId, client.frames("sendToGroup").length, joinsOf(client)],
        ["bob", 1, 0],
      );
    });
  }

  test("for another user sends none of the stored requests, after a restart between two sessions", async (t) => {
    const hub = hubOf("restart");
    const choose = (userId) =>
      application.answer("restart", "connect", accept({ userId }));
    const claims = { roles: [SEND] };
    const options = { hub, isAnonymous: true, store: memoryStore() };
    choose("ann");
    let client = await signIn(t, claims, options);

    for (const userId of ["ann", "bob"]) {
      client.answer = () => Promise.reject(new Error("signed out"));
      const losses = client.events.sessionLost.length;
      await hub.request("DELETE", `connections/${client.connectionId}`);
      await until("the loss", () => client.events.sessionLost.length > losses);
      client.publish("private", { text: "secret" }).catch(() => {});
      await client.suspend();

      choose(userId);
      client = await signIn(t, claims, options);
      const result = within("the outcome", client.started.pending[0].result);
      if (userId === "ann") await result;
      else await assert.rejects(result, { name: "SessionLostError" });
    }
    assert.deepEqual(client.frames("sendToGroup"), []);
  });
});
