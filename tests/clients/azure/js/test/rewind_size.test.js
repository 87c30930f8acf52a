/** What a reloaded page pays for a long answer, in bytes that arrive on its TCP connection. */
import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import { json } from "node:stream/consumers";
import { test } from "node:test";

import { SignJWT } from "jose";

import { clientUrl } from "../../../../tools/js/client.js";
import { ACCESS_KEY, Gateway } from "../../../../tools/js/gateway.js";
import { JsonClient } from "../../../../tools/js/json_client.js";
import { fetchRest } from "../../../../tools/js/service.js";
import { until } from "../../../../tools/js/waiting.js";

/** Of about four bytes each, like a language model's tokens. */
const WORDS = Array.from({ length: 20_000 }, (_, index) => `${index % 1_000} `);
const TEXT = WORDS.join("");

function assertCheap(messages, bytes) {
  assert.ok(
    messages.map(({ data }) => data).join("") === TEXT,
    "the text is exact",
  );
  assert.deepEqual(messages.at(-1).stream, {
    streamId: "long",
    streamSequenceId: WORDS.length + 1,
    endOfStream: true,
  });
  assert.ok(
    bytes > TEXT.length && bytes <= 1.2 * TEXT.length,
    `${bytes} bytes for a text of ${TEXT.length}`,
  );
}

test("a rewind or a REST page of an answer of 20,000 parts takes at most 1.2 times its text", async (t) => {
  const gateway = await Gateway.start(t, {
    toml: '[[hubs."chat".history]]\ngroups = "answers"',
  });
  for (let sent = 0; sent < WORDS.length; sent += 100) {
    const parts = WORDS.slice(sent, sent + 100).map((data) => ({
      dataType: "text",
      data,
    }));
    const request = { from: sent + 1, parts, end: sent + 100 === WORDS.length };
    const { body } = await fetchRest(
      gateway,
      "POST",
      "chat/groups/answers/streams/long/:append",
      { json: request },
    );
    assert.deepEqual(body, { expected: sent + 101 });
  }

  const page = await JsonClient.connect(
    t,
    `${await clientUrl(gateway.endpoint, { groups: ["answers"] })}&oncewire_rewind=1`,
  );
  await until(
    "the terminal message",
    () => page.of("message").at(-1)?.stream.endOfStream,
  );
  assertCheap(page.of("message"), page.socket._socket.bytesRead);

  const url = `${gateway.endpoint}/api/hubs/chat/groups/answers/messages?last=1`;
  const token = await new SignJWT({ aud: url })
    .setProtectedHeader({ alg: "HS256" })
    .setExpirationTime("1h")
    .sign(Buffer.from(ACCESS_KEY));
  const [response] = await once(
    http.get(url, {
      agent: false,
      headers: { authorization: `Bearer ${token}` },
    }),
    "response",
  );
  const { socket } = response;
  const { value } = await json(response);
  assertCheap(value, socket.bytesRead);
});
