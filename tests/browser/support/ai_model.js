/** A model that answers with every kind of part, behind the real `streamText`. */
import { createRequire } from "node:module";
import { pathToFileURL } from "node:url";

import { repositoryFile } from "../../tools/js/processes.js";

const FOLDERS = { 6: "clients/typescript", 7: "tests/browser/react" };

const usage = { inputTokens: {}, outputTokens: {} };
const finish = (unified) => ({
  type: "finish",
  finishReason: { unified },
  usage,
});

const deltas = (kind, id, texts) => [
  { type: `${kind}-start`, id },
  ...texts.map((delta) => ({ type: `${kind}-delta`, id, delta })),
  { type: `${kind}-end`, id, providerMetadata: { mock: { signature: id } } },
];

const FIRST_STEP = [
  ...deltas("reasoning", "r", ["Hm \ud83e", "\udd14", " weather."]),
  { type: "tool-input-start", id: "call", toolName: "weather" },
  { type: "tool-input-delta", id: "call", delta: '{"city":' },
  { type: "tool-input-delta", id: "call", delta: '"Oslo"}' },
  { type: "tool-input-end", id: "call" },
  {
    type: "tool-call",
    toolCallId: "call",
    toolName: "weather",
    input: '{"city":"Oslo"}',
  },
  { type: "tool-call", toolCallId: "bad", toolName: "missing", input: "{}" },
  finish("tool-calls"),
];

const lastStep = (words) => [
  { type: "source", sourceType: "url", id: "s1", url: "https://example.com/" },
  {
    type: "source",
    sourceType: "document",
    id: "s2",
    mediaType: "text/plain",
    title: "Notes",
  },
  ...deltas("text", "t", words),
  { type: "file", mediaType: "image/png", data: "AAAA" },
  finish("stop"),
];

/**
 * Returns a function that starts an answer, and returns its UI chunks. With `fails`, the model reports an error after the
 * first word.
 */
export async function modelOf(aiVersion) {
  const require = createRequire(
    repositoryFile(`${FOLDERS[aiVersion]}/package.json`),
  );
  const load = (name) => import(pathToFileURL(require.resolve(name)));
  const [ai, { MockLanguageModelV3 }] = await Promise.all(
    ["ai", "ai/test"].map(load),
  );
  globalThis.AI_SDK_LOG_WARNINGS = false;
  const weather = ai.tool({
    inputSchema: ai.jsonSchema({ type: "object" }),
    execute: ({ city }) => ({ city, degrees: 3 }),
  });

  return ({
    words = ["It is ", "cold \ud83e", "\udd76."],
    fails = false,
  } = {}) => {
    const steps = [FIRST_STEP, lastStep(words)];
    if (fails)
      steps[1].splice(4, 0, { type: "error", error: new Error("overloaded") });
    const model = new MockLanguageModelV3({
      doStream: async () => ({ stream: ReadableStream.from(steps.shift()) }),
    });
    const result = ai.streamText({
      model,
      prompt: "Weather?",
      tools: { weather },
      stopWhen: ai.stepCountIs(2),
      onError: () => {},
    });
    const chunks = result.toUIMessageStream({
      sendSources: true,
      onError: (error) => error.message ?? error,
      messageMetadata: ({ part }) =>
        ({ start: { model: "mock" }, finish: { tokens: 7 } })[part.type],
    });
    return ai.createUIMessageStream({
      execute({ writer }) {
        for (const data of ["asking", "asked"])
          writer.write({ type: "data-progress", id: "p", data });
        writer.write({ type: "data-notice", data: "hello", transient: true });
        writer.merge(chunks);
      },
    });
  };
}
