/** An OpenAI-compatible endpoint that writes only as far as the test allows. Like a real model, it never gives the same answer twice. */
import { once } from "node:events";
import http from "node:http";
import { json } from "node:stream/consumers";

import { sleep } from "../../tools/js/waiting.js";

export const LONG_ANSWER_TOKENS = 3000;

const WORDS = ["plain", "größer", "答え", "🙂"];

export class Model {
  /** Each request: `authorization`, `body`, `question`, `tokens` and `isOpen`. */
  calls = [];
  /** A question that ends in "at length" gets a long answer, which pauses after this many tokens. */
  tokensAllowed = 0;

  static async start(t) {
    const model = new Model();
    const server = http
      .createServer((request, response) => model.#answer(request, response))
      .listen(0, "127.0.0.1");
    await once(server, "listening");
    t.after(() => server.close().closeAllConnections());
    model.url = `http://127.0.0.1:${server.address().port}/v1`;
    return model;
  }

  /** The first `count` tokens of the latest answer to a question. */
  text(question, count) {
    return this.calls
      .findLast((call) => call.question.endsWith(question))
      ?.tokens.slice(0, count)
      .join("");
  }

  async #answer(request, response) {
    if (request.url !== "/v1/chat/completions")
      return response.writeHead(404).end();
    const body = await json(request);
    const question = body.messages.at(-1).content;
    const isLong = question.endsWith("at length");
    const token = (_, index) =>
      `${index === 0 ? "" : " "}${this.calls.length}${WORDS[index % WORDS.length]}${index}`;
    const tokens = Array.from(
      { length: isLong ? LONG_ANSWER_TOKENS : 3 },
      token,
    );
    const call = {
      authorization: request.headers.authorization,
      body,
      question,
      tokens,
      isOpen: true,
    };
    this.calls.push(call);
    response.on("close", () => (call.isOpen = false));

    const send = (choices) =>
      response.write(
        `data: ${JSON.stringify({ object: "chat.completion.chunk", choices })}\n\n`,
      );
    response.writeHead(200, { "content-type": "text/event-stream" });
    // Real endpoints send chunks without a choice, and without content.
    send([]);
    send([{ index: 0, delta: { role: "assistant" } }]);
    for (const [index, content] of tokens.entries()) {
      while (isLong && call.isOpen && index >= this.tokensAllowed)
        await sleep(10);
      if (!call.isOpen) return;
      send([{ index: 0, delta: { content } }]);
      if (index % 10 === 9) await sleep(5);
    }
    send([{ index: 0, delta: {}, finish_reason: "stop" }]);
    response.end("data: [DONE]\n\n");
  }
}
