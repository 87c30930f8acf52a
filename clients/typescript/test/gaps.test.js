/** The ways to miss a message that a handle must count, and the ordinary events that it must not. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { after, describe, test } from "node:test";
import { setImmediate } from "node:timers/promises";

import { memoryStore } from "oncewire-client";
import { Hub } from "oncewire-client/server";
import WebSocket from "ws";

import { accept, Application } from "../../../tests/tools/js/application.js";
import { Gateway } from "../../../tests/tools/js/gateway.js";
import { Relay } from "./support/relay.js";
import { collect, CONFIG, connect, until, within } from "./support/scene.js";
import { watchTimeline } from "./support/timeline.js";

const SEND = "webpubsub.sendToGroup";
const JOIN = "webpubsub.joinLeaveGroup";

const application = await Application.start("handled");
const toml = CONFIG + application.toml("handled");
const gateway = await Gateway.start({ after }, { toml });
after(() => application.stop());

const isRenewed = ({ event }) => event === "renewed";
const withoutJoins = (frame) => frame.type !== "joinGroup" && frame;

let users = 0;

/** A client of a new user behind a relay. A test can change `claims`. */
async function signIn(t, claims, { hubName = "chat", ...options } = {}) {
  const hub = new Hub(hubName, gateway.connectionString, { retrySeconds: 240 });
  const relay = await Relay.start(t, [gateway]);
  const user = `user-${++users}`;
  const getUrl = () =>
    hub.clientUrl({ user, endpoint: relay.endpoint, ...claims });
  const client = await connect(t, undefined, { getUrl, ...options });
  const renewals = () => client.frames("system").filter(isRenewed).length;

  /** Runs `cause`, and waits for the client's next `renewed`. */
  async function renewAfter(cause) {
    const before = renewals();
    await cause();
    await until("the renewal", () => renewals() > before);
  }

  /** Runs `cause`, and cuts the link in place of the next `renewed`, until the relay is mended. */
  async function loseRenewedAfter(cause) {
    relay.down = (frame) => {
      if (relay.refusal) return undefined;
      if (!isRenewed(frame)) return frame;
      relay.refusal = "reset";
      relay.cut();
    };
    await cause();
    await until("the lost renewal", () => relay.refusal);
  }

  /** Ends the session while the link is down. */
  async function loseSession(meanwhile) {
    const { connectionId } = client;
    relay.refusal = "reset";
    relay.cut();
    await hub.request("DELETE", `connections/${connectionId}`);
    await meanwhile?.();
    relay.refusal = undefined;
    await until(
      "the new session",
      () => client.events.connected.at(-1).connectionId !== connectionId,
    );
  }

  const revoke = () => hub.revokeTokens(user);
  const send = (group, json) => hub.publish(group, { json });
  const scene = { client, claims, getUrl, hub, relay, revoke, send };
  return { ...scene, renewAfter, loseRenewedAfter, loseSession };
}

/** Cuts the next socket in place of its greeting. */
function loseNextHandshake(relay) {
  relay.down = (frame) => {
    if (frame.event !== "connected") return frame;
    relay.mend();
    relay.cut();
  };
}

/** Keeps joins and leaves from the gateway, and returns the list that collects them. */
function holdJoinsAndLeaves(relay) {
  const held = [];
  relay.up = (frame) => {
    if (!frame.type.endsWith("Group")) return frame;
    held.push(frame);
  };
  return held;
}

/** Makes the client resend its requests, drops the joins, and waits until it has left `group`. */
async function passOnlyLeave(relay, hub, group) {
  relay.up = withoutJoins;
  relay.cut();
  await until("the empty group", async () => {
    const { value } = await hub.request("GET", `groups/${group}/connections`);
    return value.length === 0;
  });
}

/** Reads a handle. `got(last)` waits for a value, and returns all values. */
function read(handle) {
  const messages = collect({ messages: () => handle });
  const values = () => messages.map(({ data }) => data.json);
  handle.got = async (last) => {
    await until(`the message ${last}`, () => values().includes(last));
    return values();
  };
  return handle;
}

async function open(client, group, options) {
  const handle = read(client.group(group, options));
  await within("the join", handle.ready);
  return handle;
}

/** Checks that the list has 1 and 3, and knows of the gap between them. */
async function assertListHasGap(snapshot) {
  await until("the list", () => snapshot().messages.length === 2);
  const { messages, gaps, gapAfter } = snapshot();
  const isBeforeGap = messages.map(({ key }) => key <= gapAfter);
  assert.deepEqual(
    [messages.map(({ data }) => data.json), isBeforeGap, gaps],
    [[1, 3], [true, false], 1],
  );
}

describe("a lost renewed", { concurrency: true }, () => {
  /** Message 2 waits for the session when it is taken out of the group. */
  async function takeAndGiveBack(scene, group, take, giveBack) {
    const { relay, revoke, send } = scene;
    await scene.loseRenewedAfter(async () => {
      const { down } = relay;
      relay.down = (frame) => frame.type !== "message" && down(frame);
      await send(group, 2);
      take();
      await revoke();
    });
    giveBack();
    await revoke();
    await scene.renewAfter(() => relay.mend());
    await send(group, 3);
  }

  for (const [how, group, claims] of [
    ["a token names", "named", { groups: ["named"] }],
    ["has history", "kept.named", { groups: ["kept.named"] }],
    ["a role has allowed", "allowed", { roles: [JOIN] }],
  ]) {
    test(`is a gap if it has taken away a group that ${how}`, async (t) => {
      const scene = await signIn(t, claims);
      const handle = await open(scene.client, group);
      const snapshot = await watchTimeline(t, scene.client, group, 0);
      await until("the hook's join", () => !snapshot().isLoading);
      await scene.send(group, 1);
      await handle.got(1);
      await takeAndGiveBack(
        scene,
        group,
        () => Object.assign(claims, { roles: [], groups: [] }),
        () => (claims.groups = [group]),
      );
      assert.deepEqual([await handle.got(3), handle.gaps], [[1, 3], 1]);
      assert.deepEqual(scene.client.events.gap, [
        { group, reason: "permission" },
      ]);
      await assertListHasGap(snapshot);

      await scene.renewAfter(() => scene.relay.cut());
      assert.equal(handle.gaps, 1);
    });
  }

  test("is a gap for the next client of a store, but only in the group that was taken away", async (t) => {
    const groups = ["kept.taken", "kept.untouched"];
    const store = memoryStore();
    const written = new Map();
    store.write = async (changes) => {
      for (const [key, value] of changes) written.set(key, value);
    };
    const scene = await signIn(t, { groups }, { store });
    const { claims, getUrl, relay, send } = scene;
    claims.groups = groups.slice(1);
    await scene.loseRenewedAfter(scene.revoke);
    const afterKill = memoryStore();
    await afterKill.write(written);
    await scene.client.suspend();
    await send(groups[0], 1);
    claims.groups = groups;
    relay.mend();

    // Like a `fileStore`, this makes the reader crash-safe.
    afterKill.isOnDisk = true;
    const options = { getUrl, store: afterKill };
    for (const expected of [[{ group: groups[0], reason: "permission" }], []]) {
      const client = await connect(t, undefined, options);
      collect(client);
      await until("the renewal", () => client.frames("system").some(isRenewed));
      assert.deepEqual(client.events.gap, expected);
      // The store forgets a gap only once its listeners have finished.
      await setImmediate();
      await client.suspend();
    }
  });

  test("is a gap if a connect handler has taken the group away, also if each token names it", async (t) => {
    const grant = (rights) =>
      application.answer("handled", "connect", accept(rights));
    const all = { roles: [JOIN], groups: ["given", "staying"] };
    for (const groups of [[], ["given"]]) {
      grant(all);
      const claims = { roles: [SEND], groups };
      const scene = await signIn(t, claims, { hubName: "handled" });
      const handle = await open(scene.client, "given");
      await takeAndGiveBack(
        scene,
        "given",
        () => grant({ roles: [SEND], groups: ["staying"] }),
        () => grant(all),
      );
      assert.deepEqual([await handle.got(3), handle.gaps], [[3], 1]);
    }
  });

  test("is no gap if revocations have taken nothing away", async (t) => {
    const scene = await signIn(t, { roles: [JOIN] });
    const handle = await open(scene.client, "unchanged");
    await scene.loseRenewedAfter(scene.revoke);
    await scene.revoke();
    await scene.renewAfter(() => scene.relay.mend());
    await scene.send("unchanged", 1);
    assert.deepEqual([await handle.got(1), handle.gaps], [[1], 0]);
  });

  test("is a gap in a rewind whose ack was lost, and the list stops loading", async (t) => {
    const group = "kept.unanswered";
    const scene = await signIn(t, { roles: [JOIN] });
    await scene.send(group, 1);
    let isRewound = false;
    scene.relay.down = ({ type }) => void (isRewound ||= type === "message");
    const snapshot = await watchTimeline(t, scene.client, group, 5);
    await until("the rewind", () => isRewound);
    scene.claims.roles = [];
    await scene.loseRenewedAfter(scene.revoke);
    Object.assign(scene.claims, { roles: [JOIN], groups: [group] });
    await scene.revoke();
    scene.relay.mend();
    await until("the end of the loading", () => !snapshot().isLoading);
    assert.deepEqual([snapshot().messages, snapshot().gaps], [[], 1]);
  });

  test("is a gap if its handshake arrives after a later one", async (t) => {
    const claims = { roles: [SEND], minutes: 2 / 60 };
    const scene = await signIn(t, claims, { responseTimeoutMs: 500 });
    const { client, relay, send } = scene;
    const held = [];
    relay.hold = (request) => held.push(request);
    relay.cut();
    await until("the handshake", () => held.length > 0);
    relay.mend();
    Object.assign(claims, { groups: ["late"], minutes: 60 });
    await until("the group", () =>
      client.frames("system").some(({ groups }) => groups?.includes("late")),
    );
    const handle = await open(client, "late");

    relay.refusal = "reset";
    const { url, headers } = held[0];
    const late = new WebSocket(
      `ws://${gateway.address}${url}`,
      headers["sec-websocket-protocol"],
      { headers: { host: headers.host } },
    );
    t.after(() => late.terminate());
    const [first] = await within("the late renewal", once(late, "message"));
    assert.deepEqual(JSON.parse(first).groups, []);
    await send("late", 1);
    await scene.renewAfter(() => relay.mend());
    await send("late", 2);
    assert.deepEqual(await handle.got(2), [2]);
    assert.ok(handle.gaps > 0);
  });

  for (const [what, claims] of [
    ["roles", { roles: [JOIN] }],
    ["groups", { groups: ["routine"] }],
  ]) {
    test(`is no gap if the tokens have the same ${what}`, async (t) => {
      const scene = await signIn(t, { ...claims, minutes: 2 / 60 });
      const { client, relay, revoke, renewAfter, loseRenewedAfter } = scene;
      const handle = await open(client, "routine");
      await loseRenewedAfter(() => (scene.claims.minutes = 60));
      await until("more attempts", () => relay.refused > 1);
      await renewAfter(() => relay.mend());
      await renewAfter(revoke);
      await loseRenewedAfter(() => relay.cut());
      await renewAfter(() => relay.mend());
      await loseRenewedAfter(revoke);
      await renewAfter(() => relay.mend());
      assert.deepEqual([handle.gaps, client.events.gap], [0, []]);
    });
  }
});

describe("a handle whose join has no ack", { concurrency: true }, () => {
  test("counts a lost session, if the token has brought it messages", async (t) => {
    const group = "early";
    const scene = await signIn(t, { roles: [JOIN], groups: [group] });
    const { client, relay, send } = scene;
    relay.up = withoutJoins;
    const handle = read(client.group(group));
    const snapshot = await watchTimeline(t, client, group, 0);
    await send(group, 1);
    await handle.got(1);
    const unread = client.group(group);
    await scene.loseSession(async () => {
      await send(group, 2);
      relay.up = (frame) => frame;
    });
    await within("the joins", Promise.all([handle.ready, unread.ready]));
    await send(group, 3);
    assert.deepEqual([await handle.got(3), handle.gaps], [[1, 3], 1]);
    assert.equal(unread.gaps, 0);
    await assertListHasGap(snapshot);
  });

  test("gets no message from before the leave of an earlier handle", async (t) => {
    const { client, hub, relay, send } = await signIn(t, { roles: [JOIN] });
    const first = await open(client, "left");
    const held = holdJoinsAndLeaves(relay);
    first.close();
    await until("the leave", () => held.length === 1);
    const second = read(client.group("left"));
    await send("left", 1);
    await until("the message", () => client.frames("message").length > 0);

    await passOnlyLeave(relay, hub, "left");
    await send("left", 2);
    relay.mend();
    relay.cut();
    await within("the join", second.ready);
    await send("left", 3);
    assert.deepEqual([await second.got(3), second.gaps], [[3], 0]);
  });

  test("gets no message from before a leave that has waited for another group's join", async (t) => {
    const { client, hub, relay, send } = await signIn(t, { roles: [JOIN] });
    const first = await open(client, "waited");
    await open(client, "kept.blocking");
    const held = holdJoinsAndLeaves(relay);
    client.group("kept.blocking");
    first.close();
    await until("the join and the leave", () => held.length === 2);
    const second = read(client.group("waited"));
    await send("kept.blocking", 1);
    await send("waited", 2);

    await passOnlyLeave(relay, hub, "waited");
    await send("waited", 3);
    relay.mend();
    relay.cut();
    await within("the join", second.ready);
    await send("waited", 4);
    assert.deepEqual([await second.got(4), second.gaps], [[4], 0]);
  });

  test("counts a renewal that has taken the group away for a while", async (t) => {
    const group = "lobby.away";
    const claims = { roles: [JOIN], groups: [group] };
    const scene = await signIn(t, claims, { maxOutstanding: 1 });
    const { client, relay, send } = scene;
    // The handle's join waits for the place of this one.
    relay.up = (frame) => frame.group !== "other" && frame;
    client.group("other");
    const handle = read(client.group(group));
    await scene.loseSession();
    await send(group, 1);
    await handle.got(1);
    Object.assign(claims, { roles: [], groups: [] });
    await scene.renewAfter(scene.revoke);
    await send(group, 2);
    claims.roles = [JOIN];
    await scene.renewAfter(scene.revoke);
    relay.mend();
    relay.cut();
    await within("the join", handle.ready);
    await send(group, 3);
    assert.deepEqual([await handle.got(3), handle.gaps], [[1, 3], 1]);
  });

  test("continues in a new session, if a filter has favoured its revoked one", async (t) => {
    const group = "lobby.flagged";
    const scene = await signIn(t, { roles: [JOIN, SEND], groups: ["staff"] });
    const { client, claims, hub, relay, send } = scene;
    const handle = await open(client, group);
    const { connectionId } = client;
    relay.refusal = "reset";
    claims.groups = [];
    await scene.revoke();
    const published = client.publish(group, { json: 2 });
    const addition = { groups: ["secret"], filter: "'staff' in groups" };
    await hub.request("POST", ":addToGroups", addition);
    await send(group, 1);
    relay.mend();
    await within("the publish", published);
    assert.notEqual(client.connectionId, connectionId);
    const { value } = await hub.request("GET", "groups/secret/connections");
    assert.deepEqual(value, []);
    await send(group, 3);
    assert.deepEqual([await handle.got(3), handle.gaps], [[1, 2, 3], 0]);
  });

  test("becomes ready, if a later session's token no longer names its group", async (t) => {
    const scene = await signIn(t, { roles: [JOIN], groups: ["unnamed"] });
    scene.relay.up = withoutJoins;
    const handle = scene.client.group("unnamed");
    await scene.loseSession();
    scene.claims.groups = [];
    await scene.loseSession(() => scene.relay.mend());
    await within("the join", handle.ready);
  });
});

test("a handle of a token's group counts a lost session, and ends if the next token lacks the group", async (t) => {
  const { client, claims, loseSession } = await signIn(t, { groups: ["own"] });
  const handle = client.group("own");
  await within("the join", handle.ready);
  await assert.rejects(client.leave("own"), TypeError);
  await loseSession();
  await until("the gap", () => handle.gaps === 1);

  claims.groups = [];
  await loseSession();
  const end = handle[Symbol.asyncIterator]().next();
  await assert.rejects(within("the end", end), { code: "Forbidden" });
});

test("messages() is told if a new session's token no longer names its group", async (t) => {
  for (const roles of [[], [JOIN]]) {
    const groups = ["kept.unlisted", "unlisted"];
    const scene = await signIn(t, { roles, groups });
    const all = read(scene.client.messages());
    await scene.send(groups[0], 1);
    await all.got(1);
    scene.claims.groups = [];
    await scene.loseSession();
    // The groups are no longer the client's, so this loss reports nothing.
    await scene.loseSession();
    const reports = scene.client.events.gap.map(({ group, error }) => [
      group,
      error?.code,
    ]);
    const expected = groups.map((group) => [group, "Forbidden"]);
    assert.deepEqual(reports, expected);
  }
});

test("a handle without history counts a lost session before its next message, if its token has a group with history", async (t) => {
  const groups = ["mixed", "kept.mixed"];
  const scene = await signIn(t, { roles: [JOIN], groups });
  scene.relay.up = withoutJoins;
  const handle = read(scene.client.group("mixed"));
  await scene.loseSession(() => (scene.relay.up = (frame) => frame));
  await within("the join", handle.ready);

  scene.relay.up = withoutJoins;
  await scene.loseSession(() => scene.send("mixed", 1));
  await scene.send("mixed", 2);
  assert.deepEqual([await handle.got(2), handle.gaps], [[2], 1]);
});

test("messages() does not get a group's old messages again if it has left it, and the next token names it", async (t) => {
  const [quiet, left] = ["kept.quiet", "kept.left"];
  const scene = await signIn(t, { roles: [JOIN], groups: [quiet, left] });
  const all = read(scene.client.messages());
  await scene.send(left, 1);
  await scene.send(left, 2);
  await all.got(2);
  await scene.client.leave(left);
  await scene.loseSession();
  await scene.send(left, 3);
  assert.deepEqual(await all.got(3), [1, 2, 3]);
});

test("messages() does not get older messages of a group that the server had added, once the token names it", async (t) => {
  const group = "kept.added";
  const scene = await signIn(t, { groups: ["kept.silent"] });
  const { client, claims, hub, send } = scene;
  const all = read(client.messages());
  await send(group, 1);
  const path = `groups/${group}/connections/${client.connectionId}`;
  await hub.request("PUT", path);
  await send(group, 2);
  await all.got(2);
  claims.groups.push(group);
  loseNextHandshake(scene.relay);
  await scene.loseSession(() => send(group, 3));
  await send(group, 4);
  assert.deepEqual(await all.got(4), [2, 3, 4]);
});

test("a group that a renewal has named brings no older messages in a new session", async (t) => {
  const group = "kept.renewed";
  const scene = await signIn(t, { groups: ["kept.unused"] });
  const { client, claims, send } = scene;
  const all = read(client.messages());
  await send(group, 1);
  claims.groups.push(group);
  await scene.renewAfter(scene.revoke);
  await send(group, 2);
  await all.got(2);
  const handle = await open(client, group);
  await send(group, 3);
  await handle.got(3);
  loseNextHandshake(scene.relay);
  await scene.loseSession(() => send(group, 4));
  await send(group, 5);
  assert.deepEqual(await all.got(5), [2, 3, 4, 5]);
  assert.deepEqual(await handle.got(5), [3, 4, 5]);
});

test("messages() repeats nothing if a new session has its group only by the token", async (t) => {
  const group = "kept.demoted";
  const scene = await signIn(t, { roles: [JOIN], groups: ["kept.other"] });
  const { client, claims, send } = scene;
  const all = read(client.messages());
  await client.join(group);
  await send(group, 1);
  await all.got(1);
  claims.roles = [];
  claims.groups.push(group);
  await scene.loseSession(() => send(group, 2));
  await send(group, 3);
  assert.deepEqual(await all.got(3), [1, 2, 3]);
  assert.ok(!client.events.gap.some((gap) => gap.group === group));
});

test("a handle that is opened between two sessions gets its rewind, and not also that of messages()", async (t) => {
  const group = "lobby.between";
  const scene = await signIn(t, { roles: [JOIN], groups: ["kept.another"] });
  const { client, claims, send } = scene;
  const first = await open(client, group);
  await send(group, 1);
  await send(group, 2);
  const another = await open(client, "kept.another");
  await send("kept.another", 0);
  await another.got(0);
  claims.groups.push(group);
  let second;
  await scene.loseSession(async () => {
    first.close();
    second = read(client.group(group, { rewind: 20 }));
    await send(group, 3);
  });
  await within("the join", second.ready);
  await send(group, 4);
  assert.deepEqual([await second.got(4), second.gaps], [[1, 2, 3, 4], 0]);
});

test("a handle whose ack was lost gets its rewind without what an earlier handle had yet to get", async (t) => {
  const group = "lobby.reopened";
  const { client, relay, send } = await signIn(t, { roles: [JOIN] });
  await send(group, 1);
  const first = await open(client, group, { rewind: 20 });
  await first.got(1);
  const lost = [];
  relay.down = (frame) => void lost.push(frame);
  await send(group, 2);
  first.close();
  const second = read(client.group(group, { rewind: 20 }));
  await until("the join", () => lost.some(({ rewound }) => rewound));
  relay.cut();
  relay.mend();
  await send(group, 3);
  assert.deepEqual([await second.got(3), second.gaps], [[1, 2, 3], 0]);
});
