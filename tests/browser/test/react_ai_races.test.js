/** `useOncewireChat` when a question, a Stop, a retry or a sleep comes at an awkward moment. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { until } from "../../tools/js/waiting.js";
import { ROOM, Scene } from "../support/react.js";

const CALLS = { chat: ["chat", ROOM] };

/** These run in the page. */
const chat = () => [results.chat.status, ...results.chat.messages.map(textOf)];
const statuses = () =>
  results.chat.messages.flatMap(({ metadata }) => metadata.status ?? []);
const ask = (text) => void results.chat.sendMessage({ text });
const stop = () => results.chat.stop();

const questionOf = ({ data }) => data.message.parts[0].text;
const fill = (scene, count) => scene.publish(...Array(count).fill("filler"));
const hasWaiting = (scene, count) =>
  until(
    `${count} jobs`,
    async () =>
      (await scene.rest("GET", "subscriptions/answers")).waiting === count,
  );

async function start(t, options) {
  const scene = await Scene.start(t, options);
  return { scene, page: await scene.open("ada", CALLS) };
}

for (const aiVersion of [6, 7]) {
  test(`ai ${aiVersion}: a question goes to its own chat, even if the page moves on in the same click`, async (t) => {
    const { scene, page } = await start(t, { aiVersion });
    await page.evaluate(() => {
      void results.chat.sendMessage({ text: "Private?" });
      flushSync(() => show("ada", { chat: ["chat", "room.2"] }));
    });
    assert.equal((await scene.job()).data.chatId, ROOM);
    await scene.hasMembers(0);
  });

  test(`ai ${aiVersion}: an answer that arrives in one piece clears the error before it`, async (t) => {
    const { scene, page } = await start(t, { aiVersion });
    const outcome = () => [
      results.chat.status,
      results.chat.error?.name ?? null,
      finished.at(-1),
    ];
    await page.evaluate(ask, "Why?");
    await (
      await scene.job()
    ).write(["Oh"], { error: { message: "overloaded" } });
    await page.expect(outcome, ["error", "AnswerError", "Oh"]);
    await scene.sleep(async () =>
      (await scene.job()).write(["Because."], { end: true }),
    );
    await page.expect(outcome, ["ready", null, "Because."]);

    scene.losesResponses = true;
    await scene.sleep(async () => {
      await page.evaluate(ask, "And?");
      await page.expect(() => results.chat.error?.status, 503);
      await (await scene.job()).write(["So."], { end: true });
    });
    await page.expect(outcome, ["ready", null, "So."]);
  });
}

test("a Stop right after a question stops it, and a question right after a Stop is answered", async (t) => {
  const { scene, page } = await start(t);
  await page.evaluate(() => {
    void results.chat.sendMessage({ text: "Stopped" });
    void results.chat.stop();
    void results.chat.sendMessage({ text: "Wanted" });
  });
  assert.equal(questionOf(await scene.job()), "Wanted");
  await page.expect(chat, ["submitted", "Wanted", ""]);
});

test("two quick questions keep their order, however slow the first request is", async (t) => {
  const { scene, page } = await start(t);
  let isReleased = false;
  scene.beforeQuestion = ({ message }) =>
    until("the release", () => isReleased || message.parts[0].text === "Two?");
  await page.evaluate(() =>
    ["One?", "Two?"].forEach((text) => results.chat.sendMessage({ text })),
  );
  await page.expect(chat, ["submitted", "One?", "", "Two?", ""]);
  // This gives the second request time to overtake.
  await scene.publish({
    type: "question",
    answerId: "bob:1",
    userId: "bob",
    message: { id: "q", parts: [] },
  });
  await page.expect(() => results.chat.messages.length, 6);
  isReleased = true;
  await hasWaiting(scene, 2);
  assert.deepEqual(
    [questionOf(await scene.job()), questionOf(await scene.job())],
    ["One?", "Two?"],
  );
});

test("a Stop reaches a waiting job whose question was asked again", async (t) => {
  const { scene, page } = await start(t);
  await page.evaluate(ask, "Why?");
  await hasWaiting(scene, 1);
  for (const count of [2, 3]) {
    await page.evaluate(() => void results.chat.regenerate());
    await hasWaiting(scene, count);
    if (count === 2) await page.evaluate(stop);
  }
  for (const count of [1, 2]) {
    await (await scene.job()).write(["Stopped"]);
    await scene.completed(count);
  }
  await (await scene.job()).write(["Because."], { end: true });
  await page.expect(chat, ["ready", "Why?", "Because."]);
});

test("a Stop holds after its tab is closed, and the room has moved on", async (t) => {
  const { scene, page } = await start(t, { isStored: true });
  await page.evaluate(ask, "Why?");
  await hasWaiting(scene, 1);
  await page.evaluate(stop);
  await page.close();
  await fill(scene, 60);
  const { error } = await (await scene.job()).write([]);
  assert.equal(error.name, "Cancelled");
  await scene.completed(1);
  await (await scene.open("ada", CALLS)).expect(statuses, ["stopped"]);
  assert.equal(scene.stops.length, 1);
});

test("a Stop does not keep a page in a chat that it has left", async (t) => {
  const { scene, page } = await start(t);
  await page.evaluate(ask, "Why?");
  await hasWaiting(scene, 1);
  await page.evaluate(stop);
  await page.expect(statuses, ["stopped"]);
  await page.show("ada", {});
  await scene.hasMembers(0);
});

test("an answer whose question is older than the rewind can be stopped", async (t) => {
  const { scene, page } = await start(t);
  await page.evaluate(ask, "Why?");
  const job = await scene.job();
  await fill(scene, 60);
  await job.write(["Bec"]);
  await page.again();
  await page.expect(chat, ["streaming", "Bec"]);
  await page.evaluate(stop);
  await scene.completed(1);
});

test("after a sleep that history does not cover, no answer is awaited for ever, and one that goes on is resumed", async (t) => {
  const { scene, page } = await start(t);
  const jobs = [];
  for (const text of ["Queued?", "Slow?", "Begun?"]) {
    await page.evaluate(ask, text);
    jobs.push(await scene.job());
  }
  const [queued, slow, begun] = jobs;
  await begun.write(["Ha"]);
  await page.expect(statuses, ["waiting", "waiting", "streaming"]);
  await scene.sleep(async () => {
    for (const job of [queued, begun]) await job.write(["lf"], { end: true });
    for (let batch = 0; batch < 5; batch++) await fill(scene, 100);
  });
  await page.expect(statuses, ["failed", "failed", "failed"]);
  await page.expect(
    () => [results.chat.status, results.chat.error?.code, results.chat.gaps],
    ["error", "Gap", 1],
  );
  await slow.write(["Yes."], { end: true });
  await page.expect(statuses, ["failed", "complete", "failed"]);
});

test("a gap that hides a retry does not make one answer of two attempts", async (t) => {
  const { scene, page } = await start(t);
  await page.evaluate(ask, "May I mix them?");
  const first = await scene.job();
  await first.write(["Yes, it is", " safe to"]);
  await page.expect(statuses, ["streaming"]);
  let second;
  await scene.sleep(async () => {
    await first.lose();
    second = await scene.job();
    await second.write(["No, you must", " never ever"]);
    await scene.rest("POST", `groups/${ROOM}/:deleteHistory`);
  });
  await page.expect(() => results.chat.gaps, 1);
  await second.write([" mix them."], { end: true });
  await scene.publish({
    type: "question",
    answerId: "next",
    message: { id: "next", parts: [] },
  });
  await page.expect(statuses, ["failed", "waiting"]);
  await page.expect(() => results.chat.messages[1].metadata.truncated, true);
});

test("with sessionStore, an answer is exact after a reload, a killed gateway, a sleep, a retry and a change of user", async (t) => {
  const { scene, page } = await start(t, { isStored: true });
  await page.evaluate(ask, "Why?");
  const first = await scene.job();
  await first.write(["a"]);
  await page.again();
  await first.write(["b"]);
  await page.expect(chat, ["streaming", "Why?", "ab"]);
  // The page asks its server for older messages, which needs the gateway.
  await page.expect(() => results.chat.hasOlder, false);
  await scene.gateway.kill();
  await scene.gateway.launch();
  await first.write(["c"]);
  await page.again();
  await scene.sleep(() => first.write(["d"]));
  await page.expect(chat, ["streaming", "Why?", "abcd"]);

  await page.show("bob", CALLS);
  await page.expect(chat, ["ready", "Why?", "abcd"]);
  await page.show(null, CALLS);
  await scene.hasMembers(0);
  await page.show("ada", CALLS);
  await page.expect(chat, ["streaming", "Why?", "abcd"]);
  await scene.sleep(async () => {
    await first.lose();
    await (await scene.job()).write(["So", "."], { end: true });
  });
  await page.expect(chat, ["ready", "Why?", "So."]);
  await page.expect(() => [finished, results.chat.gaps], [["So."], 0]);
  await scene.hasMembers(1);
});
