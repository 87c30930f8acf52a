/** The hooks of `oncewire-client/react`, in StrictMode. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { OncewireClient } from "../../../clients/typescript/dist/node.js";
import { serviceOf } from "../../tools/js/service.js";
import { until } from "../../tools/js/waiting.js";
import { ROOM, Scene } from "../support/react.js";

/** Runs in the page. */
const shown = () =>
  results.room.messages.map(({ data, stream }) => data?.json ?? stream.text);

test("3,000 tokens are one exact entry after a reload and a killed gateway, in few renders", async (t) => {
  const scene = await Scene.start(t);
  const page = await scene.open("ada", {
    room: ["messages", ROOM],
    answer: ["stream", ROOM, "a"],
    other: ["stream", ROOM, "b"],
  });
  const tokens = Array.from({ length: 3_000 }, (_, index) => `t${index} `);
  const write = scene.writer("a");
  await write(tokens.slice(0, 1_000));
  await scene.publish(1);
  await page.again();
  // The page asks its server for older messages, which needs the gateway.
  await page.expect(() => results.room.hasOlder, false);
  await scene.gateway.kill();
  await scene.gateway.launch();
  await scene.publish(2);
  await page.expect(shown, [tokens.slice(0, 1_000).join(""), 1, 2]);

  await page.evaluate(() => (commits.length = 0));
  await write(tokens.slice(1_000), { end: true });
  await page.expect(() => results.answer.stream.status, "complete");
  assert.deepEqual(await page.evaluate(shown), [tokens.join(""), 1, 2]);
  const commits = await page.evaluate(() =>
    globalThis.commits.map(({ name }) => name),
  );
  assert.ok(
    commits.length < 1_000,
    `${commits.length} renders of two components for 2,000 parts`,
  );
  assert.ok(!commits.includes("other"));
});

test("scrolling back gives each message once, also from inside a transaction and past a retried job", async (t) => {
  const scene = await Scene.start(t);
  for (const number of [1, 2, 3, 4, 5]) await scene.publish(number);
  await scene.rest("POST", "groups/questions/:send", { answerId: "a" });
  const first = await scene.job();
  await first.write(["half"]);
  await first.lose();
  for (const number of [6, 7, 8, 9]) await scene.publish(number);
  await (await scene.job()).write(["who", "le"], { end: true });
  await scene.writer("b")(["once"], { end: true });
  await scene.publish(10, 11, 12, 13);
  await scene.publish(14);

  const page = await scene.open("ada", {
    room: ["messages", ROOM, { rewind: 3 }],
  });
  await page.expect(shown, [12, 13, 14]);
  scene.broken.add("/api/history");
  await page.evaluate(() => results.room.loadOlder());
  await page.expect(() => results.room.error?.name, "HistoryError");
  scene.broken.clear();
  while (await page.evaluate(() => results.room.hasOlder))
    await page.evaluate(() =>
      Promise.all([results.room.loadOlder(), results.room.loadOlder()]),
    );
  await page.expect(shown, [
    1,
    2,
    3,
    4,
    5,
    6,
    7,
    8,
    9,
    "whole",
    "once",
    10,
    11,
    12,
    13,
    14,
  ]);
  assert.equal(await page.evaluate(() => results.room.error), undefined);

  await page.show("ada", { room: ["messages", ROOM] });
  await page.expect(shown, [
    1,
    2,
    3,
    4,
    5,
    "whole",
    6,
    7,
    8,
    9,
    "once",
    10,
    11,
    12,
    13,
    14,
  ]);
  await page.expect(() => results.room.hasOlder, false);
});

test("presence has each member's state, and another user starts with nothing of the previous one", async (t) => {
  const scene = await Scene.start(t);
  const calls = (name) => ({
    who: ["presence", ROOM, { metadata: { name } }],
    room: ["messages", ROOM],
    connection: ["connection"],
  });
  const members = () =>
    results.who.members
      .map(({ userId, metadata }) => `${userId} ${metadata.name}`)
      .sort();
  const watcher = await scene.open("eve", { who: ["presence", ROOM] });
  const page = await scene.open("ada", calls("Ada"));
  await watcher.expect(members, ["ada Ada"]);
  await page.show("ada", calls("Ada L."));
  await watcher.expect(members, ["ada Ada L."]);
  await scene.publish(1);
  await page.expect(shown, [1]);

  await scene.rest("POST", `groups/${ROOM}/:deleteHistory`);
  await page.show("bob", calls("Bob"));
  await watcher.expect(members, ["bob Bob"]);
  await page.expect(
    () => [results.connection.status, results.connection.userId],
    ["connected", "bob"],
  );
  assert.deepEqual(
    await page.evaluate(() =>
      commits.filter(
        ({ user, result }) =>
          user === "bob" &&
          (result.messages?.length || result.userId === "ada"),
      ),
    ),
    [],
  );

  await page.show(null, calls("Nobody"));
  await watcher.expect(members, []);
  await page.expect(() => results.connection.status, "idle");
});

test("two users' streams with one id are two entries", async (t) => {
  const scene = await Scene.start(t);
  const page = await scene.open("bob", { room: ["messages", ROOM] });
  const writers = [];
  for (const userId of ["ada", "eve"]) {
    const { url } = await serviceOf(scene.gateway).getClientAccessToken({
      userId,
      roles: ["webpubsub.sendToGroup"],
    });
    const client = new OncewireClient({ getUrl: () => url });
    t.after(() => client.close());
    await client.start();
    writers.push(await client.openStream(ROOM, { id: "s" }));
  }
  for (const texts of ["ax", "by"]) {
    for (const [index, writer] of writers.entries())
      await writer.write({ text: texts[index] });
  }
  await page.expect(shown, ["ab", "xy"]);
});

test("loading ends if the session is lost during the rewind, and the next rewind is shorter", async (t) => {
  const scene = await Scene.start(t);
  await scene.publish(1, 2, 3);
  const page = await scene.open("ada", {});
  let dropped = 0;
  await scene.browser.routeSockets(page, (socket) => {
    socket.connectToServer().onMessage((text) => {
      if (dropped < 3 && JSON.parse(text).type === "message") dropped++;
      else socket.send(text);
    });
  });
  await page.again();
  await page.show("ada", { room: ["messages", ROOM] });
  await until("the rewind", () => dropped === 3);
  await scene.rest("POST", `groups/${ROOM}/:deleteHistory`);
  await serviceOf(scene.gateway).closeAllConnections();
  await page.expect(() => results.room.isLoading, false);
});

test("StrictMode's trial unmount does not end the stored session", async (t) => {
  const scene = await Scene.start(t, { isStored: true });
  const page = await scene.open("ada", {
    room: ["messages", ROOM],
    connection: ["connection"],
  });
  const connectionId = () =>
    page.evaluate(() => results.connection.client.connectionId);
  const before = await connectionId();
  await page.again();
  assert.equal(await connectionId(), before);
});

test("useLatest has the newest message after a burst, a reload and a lost session, until its right is gone", async (t) => {
  const scene = await Scene.start(t, { isStored: true });
  const value = () => results.latest.data?.json ?? null;
  const takeRendered = () => [
    ...new Set(
      commits.splice(0).flatMap(({ result }) => result.data?.json ?? []),
    ),
  ];
  const page = await scene.open("ada", {
    latest: ["latest", ROOM],
  });
  await page.expect(value, null);
  await scene.publish(...Array.from({ length: 100 }, (_, index) => index + 1));
  await page.expect(value, 100);
  const { length } = await page.evaluate(takeRendered);
  assert.ok(length < 50, `${length} renders for 100 messages`);

  let received = 0;
  page.on("websocket", (socket) =>
    socket.on("framereceived", ({ payload }) => {
      if (JSON.parse(payload).data > 100) received++;
    }),
  );
  await page.again();
  assert.deepEqual(await page.evaluate(takeRendered), [100]);
  await scene.sleep(() => scene.publish(101, 102, 103));
  await page.expect(value, 103);
  assert.equal(received, 1);

  const state = () => {
    const { data, isLoading, error } = results.latest;
    return [data?.json ?? null, isLoading, error?.code ?? null];
  };
  await page.show("ada", { latest: ["latest", undefined] });
  await page.expect(state, [null, false, null]);
  await scene.hasMembers(0);
  await page.evaluate(takeRendered);
  await page.show("ada", { latest: ["latest", "plain"] });
  await page.expect(state, [null, false, "BadRequest"]);
  assert.match(
    await page.evaluate(() => results.latest.error.message),
    /useLatest needs a history rule for the group plain/,
  );
  assert.deepEqual(await page.evaluate(takeRendered), []);

  await page.show("ada", { latest: ["latest", ROOM] });
  await page.expect(state, [103, false, null]);
  scene.roles = ["webpubsub.joinLeaveGroup.plain"];
  await scene.hub.revokeTokens("ada");
  await page.expect(state, [103, false, "Forbidden"]);
});

test("a refusal is the hook's error", async (t) => {
  const scene = await Scene.start(t);
  const page = await scene.open("ada", {
    secret: ["messages", "secret"],
    noHistory: ["messages", "plain"],
    noRewind: ["messages", "plain", { rewind: 0 }],
    who: ["presence", "secret"],
  });
  const codes = () =>
    ["secret", "noHistory", "noRewind", "who"].map(
      (name) => results[name].error?.code ?? "none",
    );
  await page.expect(codes, ["Forbidden", "BadRequest", "none", "Forbidden"]);
});

test("the hooks of a lost group end with Forbidden, and a 403 closes the client", async (t) => {
  const scene = await Scene.start(t);
  const calls = {
    connection: ["connection"],
    plain: ["messages", "plain", { rewind: 0 }],
    room: ["messages", ROOM],
    answer: ["stream", ROOM, "a"],
    watcher: ["presence", ROOM],
    member: ["presence", "room.2", { metadata: { name: "Ada" } }],
  };
  const page = await scene.open("ada", calls);
  await page.expect(
    () => [results.watcher.members.length, results.member.members.length],
    [1, 1],
  );
  const errors = () =>
    ["plain", "room", "answer", "watcher", "member"].map((name) => {
      const { error } = results[name];
      return error?.code ?? error?.name ?? "none";
    });

  const { roles } = scene;
  scene.roles = [
    "webpubsub.joinLeaveGroup.plain",
    "webpubsub.joinLeaveGroup.room.2!presence",
  ];
  await scene.hub.revokeTokens("ada");
  await page.expect(errors, ["none", ...Array(4).fill("Forbidden")]);
  await page.expect(
    () => [results.watcher.members, results.member.members],
    [[], []],
  );

  // A hook that is mounted anew gets the right back, without a call from the server.
  // The ended hook `answer` reads the same group, and stays as it is.
  scene.roles = roles;
  await scene.publish(1);
  const { connection, plain, answer, room } = calls;
  await page.show("ada", { connection, plain, answer });
  await page.expect(() => "room" in results, false);
  await page.show("ada", { connection, plain, answer, room });
  await page.expect(() => results.room?.messages.length, 1);
  await page.expect(() => results.answer.error?.code, "Forbidden");

  // Its unmount does not disturb the new one.
  await page.show("ada", { connection, plain, room });
  await page.expect(() => "answer" in results, false);
  await scene.publish(2);
  await page.expect(shown, [1, 2]);

  scene.roles = null;
  await scene.hub.revokeTokens("ada");
  await page.expect(
    () => [
      results.connection.status,
      results.connection.error?.name,
      results.room.error?.name,
    ],
    ["closed", "AccessDeniedError", "AccessDeniedError"],
  );
});
