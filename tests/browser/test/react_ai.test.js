/** `oncewire-client/ai` with the real `useChat`. Version 7 aborts its request when it unmounts, and version 6 does not. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { until } from "../../tools/js/waiting.js";
import { ROOM, Scene } from "../support/react.js";

const WITH_CONTEXT = { earlierMessages: 100 };

/** These run in the page. */
const chat = () => [results.chat.status, ...results.chat.messages.map(textOf)];
const answerStatus = () => results.chat.messages.at(-1).metadata.status;
const ask = (text) => void results.chat.sendMessage({ text });

for (const aiVersion of [6, 7]) {
  test(`ai ${aiVersion}: a retry replaces the half answer on every page, and neither a reload nor an unmount cancels`, async (t) => {
    const scene = await Scene.start(t, { aiVersion });
    const calls = { chat: ["chat", ROOM, WITH_CONTEXT] };
    const [ada, bob] = [
      await scene.open("ada", calls),
      await scene.open("bob", calls),
    ];
    await ada.evaluate(ask, "Why?");
    const first = await scene.job();
    await first.write(["Bec", "au"]);
    await ada.expect(chat, ["streaming", "Why?", "Becau"]);
    await ada.show("ada", {});
    await ada.expect(() => "chat" in results, false);
    await ada.again();
    await ada.expect(chat, ["streaming", "Why?", "Becau"]);
    await bob.expect(chat, ["ready", "Why?", "Becau"]);

    await first.lose();
    await ada.expect(chat, ["submitted", "Why?", ""]);
    const second = await scene.job();
    await second.write(["Oh"], { error: { message: "overloaded" } });
    await ada.expect(
      () => [results.chat.status, results.chat.error?.code],
      ["error", "UserError"],
    );
    const third = await scene.job();
    await third.write(["It "]);
    await ada.expect(chat, ["streaming", "Why?", "It "]);
    await third.write(["is."], { end: true });
    for (const page of [ada, bob])
      await page.expect(chat, ["ready", "Why?", "It is."]);
    await ada.expect(
      () => [finished.at(-1), results.chat.error ?? null],
      ["It is.", null],
    );
    assert.deepEqual(scene.stops, []);

    await bob.evaluate(ask, "And?");
    const next = await scene.job();
    assert.deepEqual(
      next.data.messages.map(({ parts }) => parts[0].text),
      ["Why?", "It is.", "And?"],
    );
    await next.write(["So."], { end: true });
    await bob.expect(chat, ["ready", "Why?", "It is.", "And?", "So."]);
    await ada.evaluate(() => void results.chat.regenerate());
    await (await scene.job()).write(["Just so."], { end: true });
    for (const page of [ada, bob])
      await page.expect(chat, ["ready", "Why?", "Just so.", "And?", "So."]);

    await bob.evaluate(ask, "One?");
    const one = await scene.job();
    await bob.evaluate(ask, "Two?");
    const two = await scene.job();
    await one.write(["1"], { end: true });
    await bob.expect(
      () => [results.chat.status, finished],
      ["submitted", ["So.", "1"]],
    );
    await two.write(["2"], { end: true });
    await bob.expect(
      () => [results.chat.status, finished],
      ["ready", ["So.", "1", "2"]],
    );
  });

  test(`ai ${aiVersion}: Stop cancels a job that runs, waits, or is between attempts`, async (t) => {
    const scene = await Scene.start(t, { aiVersion });
    const page = await scene.open("ada", { chat: ["chat", ROOM] });
    const stop = async () => {
      await page.evaluate(() => results.chat.stop());
      await page.expect(answerStatus, "stopped");
      await page.expect(() => results.chat.status, "ready");
    };

    await page.evaluate(ask, "running");
    await (await scene.job()).write(["a"]);
    await page.expect(chat, ["streaming", "running", "a"]);
    scene.broken.add("/api/chat/stop");
    await page.evaluate(() => results.chat.stop());
    await page.expect(
      () => [results.chat.status, results.chat.error?.status],
      ["streaming", 503],
    );
    scene.broken.clear();
    await stop();
    await scene.completed(1);

    await page.evaluate(ask, "waiting");
    await until(
      "the job",
      async () =>
        (await scene.rest("GET", "subscriptions/answers")).waiting === 1,
    );
    await stop();
    await page.again();
    await (await scene.job()).write(["b"]);
    await scene.completed(2);

    await page.evaluate(ask, "between");
    const first = await scene.job();
    await first.write(["c"]);
    await page.expect(answerStatus, "streaming");
    await first.lose();
    await page.expect(answerStatus, "waiting");
    await stop();
    await (await scene.job()).write(["d"]);
    await scene.completed(3);
    await page.expect(chat, [
      "ready",
      "running",
      "a",
      "waiting",
      "",
      "between",
      "",
    ]);

    scene.broken.add("/api/chat");
    await page.evaluate(ask, "refused");
    await page.expect(
      () => [results.chat.status, results.chat.error?.status],
      ["error", 503],
    );
    scene.broken.clear();
    await page.evaluate(() => void results.chat.regenerate());
    assert.equal((await scene.job()).data.message.parts[0].text, "refused");
  });

  test(`ai ${aiVersion}: the transport resumes after a reload, reports a retry, and stops`, async (t) => {
    const scene = await Scene.start(t, { aiVersion });
    const page = await scene.open("ada", { chat: ["plainChat", ROOM] });
    await page.evaluate(ask, "Why?");
    const first = await scene.job();
    await first.write(["Bec"]);
    await page.expect(chat, ["streaming", "Why?", "Bec"]);
    await page.show("ada", {});
    await page.expect(() => "chat" in results, false);
    await page.again();
    await first.write(["au"]);
    await page.expect(chat, ["streaming", "Becau"]);

    await first.lose();
    await page.expect(
      () => [results.chat.status, results.chat.error?.code],
      ["error", "Stale"],
    );
    await page.evaluate(() => void results.chat.resumeStream());
    await (await scene.job()).write(["It ", "is."], { end: true });
    await page.expect(chat, ["ready", "It is."]);
    assert.deepEqual(scene.stops, []);

    await page.evaluate(ask, "And?");
    await (await scene.job()).write(["So"]);
    await page.expect(chat, ["streaming", "It is.", "And?", "So"]);
    await scene.publish({
      type: "question",
      answerId: "bob:1",
      userId: "bob",
      message: { id: "q", parts: [] },
    });
    const stop = () =>
      page.evaluate((id) => results.chat.transport.stop(id), ROOM);
    await stop();
    await page.expect(chat, ["ready", "It is.", "And?", "So"]);
    await scene.completed(2);

    await page.evaluate(ask, "Between?");
    const lost = await scene.job();
    await lost.write(["No"]);
    await page.expect(() => textOf(results.chat.messages.at(-1)), "No");
    await lost.lose();
    await page.expect(() => results.chat.status, "error");
    await stop();
    await (await scene.job()).write(["Yes"]);
    await scene.completed(3);
    assert.deepEqual(
      scene.stops.filter(({ answerId }) => !answerId.startsWith("ada:")),
      [],
    );
  });

  test(`ai ${aiVersion}: a question that precedes the connection waits for it, unless it is stopped or its user signs out`, async (t) => {
    const scene = await Scene.start(t, { aiVersion });
    const textsOf = ({ data }) => [
      data.answerId.split(":")[0],
      ...data.messages.map(({ parts }) => parts[0].text),
    ];
    const page = await scene.open("ada", {
      chat: ["eager", "plainChat", ROOM, "First?", WITH_CONTEXT],
    });
    const first = await scene.job();
    assert.deepEqual(textsOf(first), ["ada", "First?"]);
    await first.write(["Yes."], { end: true });
    await page.expect(chat, ["ready", "First?", "Yes."]);

    await scene.open("bob", {
      chat: ["eager", "chat", ROOM, "Second?", WITH_CONTEXT],
    });
    assert.deepEqual(textsOf(await scene.job()), [
      "bob",
      "First?",
      "Yes.",
      "Second?",
    ]);

    const calls = {
      early: ["chat", ROOM, WITH_CONTEXT],
      connection: ["connection"],
    };
    const askEarly = async (user, text) => {
      scene.holdsUrls = true;
      await page.show(user, calls);
      await page.expect(
        () => [results.connection?.status, results.early?.isLoading],
        ["connecting", true],
      );
      await page.evaluate(
        (text) => void results.early.sendMessage({ text }),
        text,
      );
      await page.expect(() => results.early.status, "submitted");
    };
    const assertOnlyAsks = async (user, text) => {
      scene.holdsUrls = false;
      await page.expect(
        () => [results.connection.userId, results.early.isLoading],
        [user, false],
      );
      await page.evaluate(
        (text) => void results.early.sendMessage({ text }),
        text,
      );
      assert.equal(textsOf(await scene.job()).at(-1), text);
    };
    await askEarly("cy", "Stopped");
    await page.evaluate(() => void results.early.stop());
    await page.expect(() => results.early.status, "ready");
    await assertOnlyAsks("cy", "Third?");
    await askEarly("di", "Private");
    await page.show("eve", calls);
    await assertOnlyAsks("eve", "Fourth?");
  });
}

for (const protocol of ["json", "protobuf"]) {
  test(`a user who may publish to the room can't forge a question, an answer or a Stop, in ${protocol}`, async (t) => {
    const scene = await Scene.start(t, { protocol });
    const page = await scene.open("ada", {
      chat: ["chat", ROOM, { trustedUserIds: ["worker"] }],
    });
    const [mallory, worker] = [
      await scene.publisher(t, "mallory"),
      await scene.publisher(t, "worker"),
    ];
    await page.evaluate(ask, "Why?");
    const { answerId, message } = (await scene.job()).data;
    const answer = await worker.openStream(ROOM, { id: answerId });
    await answer.write({ text: "Bec" });

    const forged = { ...message, parts: [{ type: "text", text: "Forged?" }] };
    await mallory.publish(ROOM, {
      json: {
        type: "question",
        answerId: "ada:forged",
        userId: "ada",
        message: forged,
      },
    });
    await mallory.publish(ROOM, { json: { type: "stop", answerId } });
    for (const id of [answerId, "unasked"]) {
      const stream = await mallory.openStream(ROOM, { id });
      await stream.write({ text: "Forged." });
      await stream.end();
    }

    await answer.write({ text: "ause." });
    await page.expect(chat, ["streaming", "Why?", "Because."]);
    await page.again();
    await page.expect(chat, ["streaming", "Why?", "Because."]);
    assert.deepEqual(scene.stops, []);
  });
}
