/**
 * Messages that a sample does not expect. Each line of tests/tools/malformed.txt is a JSON value, which takes the place
 * of a whole message and of each of its fields. clients/python/tests/malformed.py makes the same messages.
 */
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";

import { JSON_SUBPROTOCOL, JsonClient } from "./json_client.js";
import { repositoryFile } from "./processes.js";
import { until } from "./waiting.js";

const LIST = readFileSync(repositoryFile("tests/tools/malformed.txt"), "utf8");
const VALUES = [...LIST.trim().split("\n"), `"${"x".repeat(50_000)}"`];
const HOLE = "@hole";

/** Returns each message as `[dataType, data]`. The data is JSON text, because `JSON.stringify` can't write 1e999. */
function malformed(valid) {
  // The gateway takes a whole message of `null` for missing data.
  const texts = VALUES.filter((value) => value !== "null");
  for (const field of Object.keys(valid)) {
    texts.push(JSON.stringify({ ...valid, [field]: undefined }));
    const template = JSON.stringify({ ...valid, [field]: HOLE });
    for (const value of VALUES)
      texts.push(template.replace(`"${HOLE}"`, value));
  }
  return [
    ...texts.map((text) => ["json", text]),
    ["binary", '"/w=="'],
    ["text", '""'],
    ["text", '"\\ud800"'],
    ["text", '"hello"'],
  ];
}

/**
 * Publishes a stream, and then the malformed variants of the object `valid`. The last is the text `hello`. It awaits
 * `afterEach` after each variant.
 */
export async function publishMalformed(t, url, group, valid, afterEach) {
  const client = await JsonClient.connect(t, url, [JSON_SUBPROTOCOL]);
  const streamId = "malformed";
  const part = { streamId, streamSequenceId: 1, dataType: "text", data: "a" };
  client.send(
    { type: "sendToGroup", group, stream: { streamId } },
    { type: "streamData", ...part },
    { type: "streamEnd", streamId },
  );
  const closed = await until("the stream", () => client.of("streamClosed")[0]);
  assert.equal(closed.error, undefined);

  for (const [index, [dataType, data]] of malformed(valid).entries()) {
    const ackId = index + 1;
    const frame = { type: "sendToGroup", group, ackId, dataType, data: HOLE };
    client.socket.send(JSON.stringify(frame).replace(`"${HOLE}"`, data));
    const { error } = await client.ack(ackId);
    assert.equal(error, undefined);
    await afterEach?.();
  }
  await client.close();
}
