/**
 * Presence: the lists of watchers that use the official client, and the events that the official Express middleware gets.
 */
import assert from "node:assert/strict";
import { AsyncLocalStorage } from "node:async_hooks";
import { once } from "node:events";
import { describe, test } from "node:test";
import { isDeepStrictEqual } from "node:util";

import express from "express";
import { WebPubSubEventHandler } from "@azure/web-pubsub-express";

import { Client, clientUrl } from "../../../../tools/js/client.js";
import {
  Deployment,
  DEPLOYMENTS,
  IS_FULL_SIZE,
} from "../../../../tools/js/deployment.js";
import { Gateway } from "../../../../tools/js/gateway.js";
import { JsonClient } from "../../../../tools/js/json_client.js";
import { ProtobufClient } from "../../../../tools/js/protobuf_client.js";
import { callRest, serviceOf } from "../../../../tools/js/service.js";
import { VERSIONS } from "../../../../tools/js/versions.js";
import { until } from "../../../../tools/js/waiting.js";

const { STEPS, KILLS } = IS_FULL_SIZE
  ? { STEPS: 1_000, KILLS: 20 }
  : { STEPS: 150, KILLS: 2 };
const ROOMS = ["room.1", "room.2", "room.3"];
const MEMBERS_MAX = 12;

/** Starts the official middleware. It records each `joined` and `left` with its `ce-id`, and the sessions that have ended. */
async function startApplication(t) {
  const [application, request] = [
    { events: [], ended: new Set(), isLosingResponses: false, failuresLeft: 0 },
    new AsyncLocalStorage(),
  ];
  const record = ({ context, group }) => {
    const { connectionId, userId, eventName } = context;
    application.events.push({
      id: request.getStore(),
      connectionId,
      userId,
      change: `${eventName} ${group}`,
    });
  };
  const onDisconnected = ({ context }) =>
    application.ended.add(context.connectionId);
  const handler = new WebPubSubEventHandler("chat", {
    path: "/",
    onGroupJoined: record,
    onGroupLeft: record,
    onDisconnected,
  });
  const app = express().use((incoming, response, next) => {
    if (incoming.method === "POST" && application.failuresLeft-- > 0)
      return response.status(503).end();
    if (
      application.isLosingResponses &&
      incoming.headers["ce-type"]?.includes(".gp.")
    )
      response.end = () => {};
    request.run(incoming.headers["ce-id"], next);
  });
  const server = app.use(handler.getMiddleware()).listen(0, "127.0.0.1");
  await once(server, "listening");
  t.after(() => server.close().closeAllConnections());
  application.toml = `[[hubs.chat.event_handlers]]
    url_template = "http://127.0.0.1:${server.address().port}/"
    system_events = ["disconnected"]
    group_presence_events = ["joined", "left"]
    group_presence_groups = "room.**"`;
  return application;
}

/** Identifies an event and its repeats. */
const key = ({ connectionId, id }) => `${connectionId} ${id}`;

/** The sorted connection ids that a watcher knows after these messages: per connection, the largest `at` wins. */
function knownMembers(messages) {
  const list = messages.findLast(({ event }) => event === "present");
  const members = new Set(
    list?.members.map(({ connectionId }) => connectionId),
  );
  for (const { event, connectionId } of messages.filter(
    ({ connectionId, at }) => connectionId && at > list?.at,
  )) {
    members[event === "left" ? "delete" : "add"](connectionId);
  }
  return [...members].sort();
}

/** Waits until `actual()` equals `expected`, and shows the difference if it never does. */
async function untilEqual(what, actual, expected) {
  await until(what, async () =>
    isDeepStrictEqual(await actual(), expected),
  ).catch(() => {});
  assert.deepEqual(await actual(), expected, what);
}

/** A session that the test drives, with the changes of membership that it has had. */
class Member {
  groups = new Set();
  changes = [];
  #lastAckId = 0;

  static async open(t, via, userId, groups) {
    const url = await clientUrl(via.endpoint, { userId, groups });
    const client = await until("a session", () =>
      JsonClient.connect(t, url).catch((error) =>
        assert.match(error.message, /503/),
      ),
    );
    const member = Object.assign(new Member(), {
      client,
      userId,
      id: (await client.connected()).connectionId,
    });
    for (const group of groups) member.note("joined", group);
    return member;
  }

  note(event, group) {
    if (this.groups.has(group) === (event === "joined")) return;
    this.groups[event === "joined" ? "add" : "delete"](group);
    this.changes.push(`${event} ${group}`);
  }

  async request(type, group) {
    this.client.send({ type, group, ackId: ++this.#lastAckId });
    assert.ok((await this.client.ack(this.#lastAckId)).success);
  }
}

describe("presence", { concurrency: 3 }, () => {
  for (const [where, gatewayCount] of Object.entries(DEPLOYMENTS)) {
    test(`watchers and the handler follow random joins, leaves, cuts, expiries and kills, ${where}`, async (t) => {
      const application = await startApplication(t);
      const settings = "hubs.chat.presence = [{ groups = 'room.**' }]";
      const deployment = await Deployment.start(t, gatewayCount, {
        toml: `${settings}\n${application.toml}`,
      });
      const [route, rest] = [
        await deployment.route(),
        deployment.gateways.at(-1),
      ];
      let state = Number(process.env.ONCEWIRE_SEED ?? 1);
      const pick = (items) =>
        items[(state = (state * 48_271) % 2_147_483_647) % items.length];

      // The gateway that has been in the hub longest is its leader, and is the one to kill.
      const byAge = [...deployment.gateways];
      const joinHub = async (gateway) =>
        (await Member.open(t, gateway, "nobody", [])).client.close();
      for (const gateway of byAge) await joinHub(gateway);

      const [all, live, watchers] = [[], new Set(), []];
      const watch = async (Sdk) => {
        const watcher = await Client.connect(t, await deployment.route(), {
          Sdk,
        });
        for (const [index, room] of ROOMS.entries())
          await watcher.persist(() =>
            watcher.join(`${room}!presence`, { ackId: index + 1 }),
          );
        watchers.push(watcher);
      };
      const end = (member) => {
        for (const group of [...member.groups].sort())
          member.note("left", group);
        live.delete(member);
      };
      const join = (member, room) =>
        member
          .request("joinGroup", room)
          .then(() => member.note("joined", room));
      const leave = (member, room) =>
        member
          .request("leaveGroup", room)
          .then(() => member.note("left", room));
      const cut = (member) =>
        member.client.lose().then(() => member.client.recover());
      const actions = [
        ...[join, join, join, leave, leave, cut, cut],
        (member) => member.request("joinGroup", "unwatched"),
        (member) => member.client.close(1000).then(() => end(member)),
        (member) => {
          member.client.socket.close(); // Without a code, so the session expires.
          end(member);
        },
        (member, room) =>
          serviceOf(rest)
            .group(room)
            .addConnection(member.id)
            .then(() => member.note("joined", room)),
        async ({ userId }) => {
          await serviceOf(rest).closeUserConnections(userId);
          [...live].filter((member) => member.userId === userId).forEach(end);
        },
      ];
      const open = async (room) => {
        const member = await Member.open(
          t,
          route,
          pick(["ann", "bob", "cy", "di", "ed", "flo"]),
          pick([[], [room]]),
        );
        all.push(member);
        live.add(member);
        return member;
      };
      const kill = async () => {
        // A kill would give the sessions that are expiring their full retention.
        await until("the ends of sessions", () =>
          all.every(
            (member) => live.has(member) || application.ended.has(member.id),
          ),
        );
        await until(
          "the earlier events",
          () =>
            new Set(application.events.map(key)).size ===
            all.flatMap(({ changes }) => changes).length,
        );
        application.isLosingResponses = true;
        const member = await open(ROOMS[0]);
        await join(member, ROOMS[1]);
        await until("an event in flight", () =>
          application.events.some(
            ({ connectionId }) => connectionId === member.id,
          ),
        );
        application.isLosingResponses = false;
        await deployment.crash(byAge[0]);
        byAge.push(byAge.shift());
        await joinHub(byAge.at(-1));
        for (const other of live) await cut(other);
      };

      await watch(VERSIONS["1.1.0"]);
      for (let step = 1; step <= STEPS; step++) {
        if (
          live.size < MEMBERS_MAX / 2 ||
          (live.size < MEMBERS_MAX && pick([0, 0, 0, 1]))
        )
          await open(pick(ROOMS));
        await pick(actions)(pick([...live]), pick(ROOMS));
        if (step === STEPS / 2) await watch(VERSIONS["1.0.4"]);
        if (step % (STEPS / KILLS) === 25) await kill();
      }

      for (const room of ROOMS) {
        const expected = [...live]
          .filter(({ groups }) => groups.has(room))
          .map(({ id }) => id)
          .sort();
        const listed = async () =>
          (await callRest(rest, "GET", `chat/groups/${room}/connections`)).value
            .map(({ connectionId }) => connectionId)
            .sort();
        await untilEqual(`the REST list of ${room}`, listed, expected);
        for (const watcher of watchers)
          await untilEqual(
            `a watcher of ${room}`,
            () => knownMembers(watcher.texts(`${room}!presence`)),
            expected,
          );
      }
      const changesOf = (events) =>
        all.map(({ id }) =>
          events
            .filter(({ connectionId }) => connectionId === id)
            .map(({ change }) => change),
        );
      const expected = all.map(({ changes }) => changes);
      // Whether a member is away before it resumes or expires depends on the machine's speed.
      const isChange = ({ data }) =>
        data.event !== "away" && data.event !== "back";
      const messages = () =>
        watchers[0].messages.filter(isChange).map(({ group, data }) => ({
          ...data,
          change: `${data.event} ${group.split("!")[0]}`,
        }));
      await untilEqual(
        "each message once and in order",
        () => changesOf(messages()),
        expected,
      );
      const distinct = () => [
        ...new Map(
          application.events.map((event) => [key(event), event]),
        ).values(),
      ];
      await untilEqual(
        "each event under one id and in order",
        () => changesOf(distinct()),
        expected,
      );
      assert.equal(
        new Set(application.events.map((event) => JSON.stringify(event))).size,
        distinct().length,
        "a repeat differs",
      );
      assert.ok(
        application.events.every(
          ({ connectionId, userId }) =>
            all.find(({ id }) => id === connectionId).userId === userId,
        ),
      );
      assert.deepEqual(
        watchers.map(({ connections }) => connections.length),
        [1, 1],
        "a session was replaced",
      );
      const repeats = application.events.length - distinct().length;
      t.diagnostic(
        `${STEPS} steps, ${KILLS} kills, ${all.length} sessions: ${distinct().length} changes, ${repeats} events repeated`,
      );
      assert.ok(repeats > 0, "no kill has interrupted an event");
    });
  }

  test("events go to the first handler for their group, wait for a failing one, and are sent before a memory store stops", async (t) => {
    const [first, second] = [
      await startApplication(t),
      await startApplication(t),
    ];
    const gateway = await Gateway.start(t, {
      toml: `${first.toml.replace("room.**", "room.1")}\n${second.toml}`,
    });
    second.failuresLeft = 1;
    const client = await Client.connect(t, gateway, {
      token: { groups: ["room.2"] },
    });
    await client.leave("room.2");
    await client.join("room.1");
    await until("the events", () => first.events.length > 0);
    const changes = () =>
      [first, second].map(({ events }) => events.map(({ change }) => change));
    await untilEqual("the earlier events", () => changes()[1], [
      "joined room.2",
      "left room.2",
    ]);
    await gateway.stop();
    await untilEqual("the last event", () => changes()[0], [
      "joined room.1",
      "left room.1",
    ]);
  });

  test("stop() of the official client is reported after the short retention, in protobuf too", async (t) => {
    const toml = `metrics = true
      session_retention_seconds = 3600
      [hubs.chat]
      presence = [{ groups = "g", members_max = 1 }]`;
    const gateway = await Gateway.start(t, { toml });
    const watcher = await ProtobufClient.connect(t, gateway, {
      token: { groups: ["g!presence"] },
    });
    const events = async (count) =>
      (await watcher.received(count)).map(
        ({ content }) => JSON.parse(content).event,
      );
    const connect = (userId) =>
      Client.connect(t, gateway, {
        Sdk: VERSIONS["1.1.0"],
        token: { userId, groups: ["g"] },
      });
    const ann = await connect("ann");
    await events(2);
    const bob = await connect("bob");
    await events(3);
    bob.stop();
    await events(5);
    ann.stop();
    assert.deepEqual(await events(7), [
      "present",
      "joined",
      "suspended",
      "resumed",
      "present",
      "away",
      "left",
    ]);
    const metrics = async () =>
      (await (await fetch(`${gateway.endpoint}/metrics`)).text()).match(
        /^oncewire_presence_.*/gm,
      );
    const counts = [
      "messages_total 7",
      "suspensions_total 1",
      "events_pending 0",
      "events_dropped_total 0",
    ];
    await untilEqual(
      "the metrics",
      metrics,
      counts.map((line) => `oncewire_presence_${line}`),
    );
  });
});
