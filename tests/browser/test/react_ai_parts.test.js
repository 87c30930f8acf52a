/** Answers that are more than text, edits, and what a request carries. The reference is the AI SDK's own transport. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { modelOf } from "../support/ai_model.js";
import { ROOM, Scene } from "../support/react.js";

/** These run in the page. */
const chat = () => [results.chat.status, ...results.chat.messages.map(textOf)];
const ask = (text) => void results.chat.sendMessage({ text });
const outcome = () => [
  results.chat.status,
  results.chat.error?.message ?? null,
];
const answer = () => {
  const { parts, metadata } = results.chat.messages.at(-1) ?? {};
  return JSON.parse(
    JSON.stringify({ parts, model: metadata?.model, tokens: metadata?.tokens }),
  );
};

const asJson = (chunks) => ({
  parts: chunks.map((data) => ({ dataType: "json", data })),
});

async function toArray(stream) {
  const chunks = [];
  for await (const chunk of stream) chunks.push(chunk);
  return chunks;
}

for (const aiVersion of [6, 7]) {
  test(`ai ${aiVersion}: an answer has the parts that the SDK's own transport gives`, async (t) => {
    const scene = await Scene.start(t, { aiVersion });
    const model = await modelOf(aiVersion);
    const sdk = await scene.open("sdk", { chat: ["sdkChat"] });
    const hook = await scene.open("ada", { chat: ["chat", ROOM] });
    const plain = await scene.open("ada", { chat: ["plainChat", ROOM] });
    const worker = await scene.publisher(t);
    const allShow = async (pages, expected) => {
      for (const page of pages) await page.expect(answer, expected);
    };
    const referenceOf = async (chunks) => {
      scene.sdkChunks = chunks;
      await sdk.again();
      await sdk.evaluate(ask, "Weather?");
      await sdk.waitForFunction(
        () =>
          results.chat.messages.length >= 2 &&
          ["ready", "error"].includes(results.chat.status),
      );
      return sdk.evaluate(answer);
    };
    const answerWith = async (source) => {
      const jobs = worker.subscribe("answers");
      const { value: job } = await jobs[Symbol.asyncIterator]().next();
      await jobs.close();
      assert.ok(
        await worker.stream(ROOM, source, { job, id: job.data.json.answerId }),
      );
    };
    const chunks = await toArray(model());
    const whole = await referenceOf(chunks);
    assert.deepEqual([...new Set(whole.parts.map(({ type }) => type))].sort(), [
      "data-progress",
      "dynamic-tool",
      "file",
      "reasoning",
      "source-document",
      "source-url",
      "step-start",
      "text",
      "tool-weather",
    ]);
    assert.deepEqual([whole.model, whole.tokens], ["mock", 7]);

    await t.test(
      "as JSON parts: live, after a reload and after a retry",
      async () => {
        const half = chunks.slice(
          0,
          chunks.findIndex(({ type }) => type === "tool-input-delta") + 1,
        );
        await plain.evaluate(ask, "Weather?");
        const first = await scene.job();
        await first.write([], asJson(half));
        const begun = await referenceOf(half);
        await allShow([hook, plain], begun);
        await hook.expect(() => notices, ["hello"]);
        for (const page of [hook, plain]) await page.again();
        await allShow([hook, plain], begun);

        await first.lose();
        await hook.expect(answer, { parts: [] });
        await plain.expect(() => results.chat.error?.code, "Stale");
        await plain.evaluate(() => void results.chat.resumeStream());
        await (await scene.job()).write([], { ...asJson(chunks), end: true });
        await allShow([hook, plain], whole);
        for (const page of [hook, plain])
          await page.expect(outcome, ["ready", null]);
      },
    );

    await t.test(
      "passed on in one call, and whole from the first render after a reload",
      async () => {
        await plain.evaluate(ask, "Again?");
        await answerWith(() => model());
        await hook.expect(() => results.chat.messages.length, 4);
        await allShow([hook, plain], whole);
        for (const page of [hook, plain]) await page.again();
        await allShow([hook, plain], whole);
        const states = await hook.evaluate(() =>
          commits
            .filter(({ result }) => !result.isLoading)
            .map(({ result }) => [
              result.status,
              result.messages.at(-1).parts.length,
            ]),
        );
        for (const state of states)
          assert.deepEqual(state, ["ready", whole.parts.length]);
      },
    );

    await t.test("the model's error", async () => {
      const failed = await referenceOf(await toArray(model({ fails: true })));
      await sdk.expect(outcome, ["error", "overloaded"]);
      await hook.evaluate(ask, "Once more?");
      await answerWith(() => model({ fails: true }));
      await hook.expect(outcome, ["error", "overloaded"]);
      for (const page of [hook, plain]) await page.again();
      await allShow([hook, plain], failed);
      await plain.expect(outcome, ["error", "overloaded"]);
      await hook.expect(
        () => results.chat.messages.at(-1).metadata.error,
        "overloaded",
      );
    });

    await t.test("what can't be shown is an error", async () => {
      const parts = [
        { dataType: "json", data: { type: "telepathy" } },
        {
          dataType: "json",
          data: { type: "text-delta", id: "unknown", delta: "a" },
        },
        { dataType: "binary", data: "AAAA" },
      ];
      for (const part of parts) {
        await hook.evaluate(ask, "Odd?");
        await (
          await scene.job()
        ).write([], {
          parts: [{ dataType: "text", data: "So" }, part],
          end: true,
        });
        await hook.expect(() => {
          const last = results.chat.messages.at(-1);
          return [results.chat.error?.code, last.metadata.status, textOf(last)];
        }, ["Unsupported", "failed", "So"]);
      }
    });
  });
}

test("an edit removes that user's later turns, on every page and from the context", async (t) => {
  const scene = await Scene.start(t);
  const ada = await scene.open("ada", {
    chat: ["chat", ROOM, { earlierMessages: 4 }],
  });
  const bob = await scene.open("bob", { chat: ["chat", ROOM] });
  const turn = async (page, question, reply) => {
    await page.evaluate(
      (question) => void results.chat.sendMessage(question),
      question,
    );
    const job = await scene.job();
    await job.write([reply], { end: true });
    for (const page of [ada, bob])
      await page.waitForFunction(
        (reply) => results.chat.messages.some((one) => textOf(one) === reply),
        reply,
      );
    return job.data;
  };
  const contextOf = ({ messages }) =>
    messages.map(({ parts }) => parts[0].text);
  await turn(ada, { text: "One?" }, "1");
  const { message } = await turn(ada, { text: "Two?" }, "2");
  await turn(ada, { text: "Three?" }, "3");
  await turn(bob, { text: "Bob?" }, "b");
  const edit = await turn(ada, { text: "Deux?", messageId: message.id }, "II");
  assert.deepEqual(contextOf(edit), ["One?", "1", "Deux?"]);

  await bob.again();
  for (const page of [ada, bob])
    await page.expect(chat, ["ready", "One?", "1", "Deux?", "II", "Bob?", "b"]);
  // This rewind begins with the answer to the original question.
  await bob.show("bob", { chat: ["chat", ROOM, { rewind: 7 }] });
  await bob.expect(chat, ["ready", "Bob?", "b", "Deux?", "II"]);
  assert.deepEqual(contextOf(await turn(ada, { text: "Four?" }, "4")), [
    "Deux?",
    "II",
    "Bob?",
    "b",
    "Four?",
  ]);

  // Bob names Ada's answer as one that his question replaces.
  const metadata = { "oncewire.replaces": [edit.answerId] };
  await turn(bob, { text: "Mine?", metadata }, "m");
  await ada.expect(
    () => results.chat.messages.map(textOf).includes("II"),
    true,
  );
});

test("a request has only the new message, whatever others have sent", async (t) => {
  const scene = await Scene.start(t);
  const url = `data:image/png;base64,${"A".repeat(400_000)}`;
  for (const id of ["1", "2", "3"]) {
    const message = {
      id,
      parts: [{ type: "file", mediaType: "image/png", url }],
    };
    await scene.publish({
      type: "question",
      answerId: `ada:${id}`,
      userId: "ada",
      message,
    });
  }
  const bob = await scene.open("bob", { chat: ["chat", ROOM] });
  await bob.expect(() => results.chat.messages.length, 6);
  const sent = bob.waitForRequest("**/api/chat");
  await bob.evaluate(ask, "Hi");
  assert.deepEqual(Object.keys((await sent).postDataJSON()), [
    "chatId",
    "answerId",
    "message",
  ]);
  assert.equal((await scene.job()).data.message.parts[0].text, "Hi");
});
