/** The hooks show where messages may be missing, and stay open. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { ROOM, Scene } from "../support/react.js";

/** These run in the page. A "|" stands before an entry that follows a gap. */
const shown = () =>
  results.room.messages.map(
    ({ gapBefore, data, stream }) =>
      (gapBefore ? "|" : "") + (data?.json ?? stream.text),
  );
const chat = () =>
  results.chat.messages.map(
    (message) => (message.metadata.gapBefore ? "|" : "") + textOf(message),
  );

/** Runs in the page. */
function listenForGaps() {
  globalThis.gaps = [];
  results.connection.client.on("gap", ({ group = "direct", error }) =>
    gaps.push(error ? `${group} with an error` : group),
  );
}

function question(text, metadata) {
  const message = { id: text, parts: [{ type: "text", text }], metadata };
  return { type: "question", answerId: `bob:${text}`, userId: "bob", message };
}

/** Ends the sessions, and publishes a message that history then loses. */
function sleepThroughGap(scene) {
  return scene.sleep(async () => {
    await scene.publish("missed");
    await scene.rest("POST", `groups/${ROOM}/:deleteHistory`);
  });
}

test("useMessages marks the first new entry after each gap, and no other", async (t) => {
  const scene = await Scene.start(t);
  const page = await scene.open("ada", { room: ["messages", ROOM] });
  const [older, newer] = [scene.writer("older"), scene.writer("newer")];
  await older(["a"]);
  await page.expect(shown, ["a"]);
  await scene.sleep(() => scene.publish(1));
  await page.expect(shown, ["a", "1"]);

  await sleepThroughGap(scene);
  await page.expect(() => results.room.gaps, 1);
  await older(["b"]);
  await newer(["x"]);
  await scene.publish(2);
  await newer(["y"], { end: true });
  await page.expect(shown, ["ab", "1", "|xy", "2"]);

  await sleepThroughGap(scene);
  await page.expect(() => results.room.gaps, 2);
  await scene.publish(3, 4);
  await page.expect(shown, ["ab", "1", "|xy", "2", "|3", "4"]);
});

test("a chat marks the first message that it shows after a gap", async (t) => {
  const scene = await Scene.start(t);
  const page = await scene.open("ada", { chat: ["chat", ROOM] });
  await scene.publish(question("A", { gapBefore: true }));
  await page.expect(chat, ["A", ""]);

  await sleepThroughGap(scene);
  await page.expect(() => results.chat.gaps, 1);
  const stranger = await scene.publisher(t, "eve");
  await stranger.publish(ROOM, { text: "hidden" });
  await scene.publish({ type: "stop", answerId: "bob:A" }, question("B"));
  await scene.writer("bob:B")(["b"], { end: true });
  await page.expect(chat, ["A", "", "|B", "b"]);

  // The question of this answer was in the gap.
  await sleepThroughGap(scene);
  await page.expect(() => results.chat.gaps, 2);
  await scene.writer("bob:C")(["c"], { end: true });
  await page.expect(chat, ["A", "", "|B", "b", "|c"]);
});

test("each hook stays open while the server has removed the session from its group", async (t) => {
  const scene = await Scene.start(t);
  const page = await scene.open("ada", {
    connection: ["connection"],
    room: ["messages", ROOM],
    latest: ["latest", ROOM],
    answer: ["stream", ROOM, "bob:A"],
    who: ["presence", ROOM, { metadata: { name: "Ada" } }],
    chat: ["chat", ROOM],
  });
  const members = () =>
    results.who.members.map(({ userId, metadata }) => [userId, metadata.name]);
  const answer = () => {
    const { status, truncated } = results.answer.stream ?? {};
    return [status, truncated];
  };
  const write = scene.writer("bob:A");
  await write(["a"]);
  await scene.publish(1);
  await page.expect(shown, ["a", "1"]);
  await page.expect(members, [["ada", "Ada"]]);

  await page.evaluate(listenForGaps);
  await scene.hub.removeUserFromGroup("ada", ROOM);
  await page.expect(() => gaps, [`${ROOM} with an error`]);
  await page.expect(members, []);
  await scene.publish(2);
  await write(["b"]);

  await scene.hub.addUserToGroup("ada", ROOM);
  await write(["c"], { end: true });
  await scene.publish(3);
  await scene.writer("bob:B")(["x"], { end: true });
  await page.expect(shown, ["ac", "1", "|3", "x"]);
  await page.expect(
    () => [gaps, results.room.gaps],
    [[`${ROOM} with an error`, ROOM], 1],
  );
  await page.expect(() => results.latest.data.json, 3);
  await page.expect(answer, ["complete", true]);
  await page.expect(chat, ["ac", "|x"]);
  await page.expect(() => results.who.members.length, 1);
  const errors = await page.evaluate(() =>
    Object.values(results).flatMap(({ error }) => error?.message ?? []),
  );
  assert.deepEqual(errors, []);

  // The server can't add a watcher of presence again, so that hook ends.
  await scene.rest("DELETE", "users/ada/groups");
  await page.expect(() => results.who.error?.code, "Forbidden");
});

test("a gap without a group disturbs no hook", async (t) => {
  const scene = await Scene.start(t);
  const page = await scene.open("ada", {
    connection: ["connection"],
    room: ["messages", ROOM],
    latest: ["latest", "room.2"],
    answer: ["stream", ROOM, "a"],
  });
  await page.evaluate(listenForGaps);
  await page.evaluate(() => void results.connection.client.messages());
  await scene.writer("a")(["a"]);
  await scene.hub.publish("room.2", { json: 1 });
  await page.expect(() => results.latest.data?.json, 1);
  await page.expect(shown, ["a"]);

  await scene.sleep(async () => {
    await scene.publish(1);
    await scene.hub.publish("room.2", { json: 2 });
  });
  await page.expect(shown, ["a", "1"]);
  await page.expect(() => results.latest.data.json, 2);
  await page.expect(
    () => [gaps, results.room.gaps, results.answer.stream.status],
    [["direct"], 0, "open"],
  );
});
