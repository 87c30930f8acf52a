/**
 * The test of compression that each real client must pass, in Node.js, Python and the browsers.
 *
 * A payload is `{ text }`, or `{ binary }` in base64.
 */
import assert from "node:assert/strict";
import { createHash } from "node:crypto";

import { clientUrl } from "./client.js";
import { FrameProxy } from "./frame_proxy.js";
import { Gateway } from "./gateway.js";
import { JSON_SUBPROTOCOL, JsonClient } from "./json_client.js";
import { RawClient } from "./raw_client.js";
import { until, within } from "./waiting.js";

export const CONFIG = `
compression = true
metrics = true
session_retention_seconds = 600
`;

const GROUP = "room";
const KIB = 1024;
const MIB = 1024 * KIB;

/** Returns bytes that can't be compressed, and that depend only on the arguments. */
function noise(seed, bytes) {
  return createHash("shake256", { outputLength: bytes }).update(seed).digest();
}

/** Returns a text of this many bytes that shrinks to about a third. */
export function prose(seed, bytes) {
  let text = `${seed} é€😀`;
  for (const byte of noise(seed, Math.ceil(bytes / 8))) {
    text += ` message${byte}`;
  }
  return Buffer.from(text).toString("utf8", 0, bytes);
}

/** Payloads around the size from which the gateway deflates, with and without its envelope. */
function smallPayloads(round) {
  const sizes = [3_000, 3_001, 3_002, 20, 900, 950, KIB - 1, KIB, KIB + 1];
  const texts = sizes.map((bytes) => prose(`${round}.${bytes}`, bytes));
  return [
    ...texts.map((text) => ({ text })),
    { binary: Buffer.from(texts[0]).toString("base64") },
    { binary: noise(`${round}`, 2 * KIB).toString("base64") },
  ];
}

/** Payloads around the size of the gateway's largest frame, before and after deflating, and at its limit. */
function largePayloads(protocol) {
  // In protobuf, this one is within the limit only once it is inflated.
  const noiseBytes = protocol === "protobuf" ? MIB - 100 : 100 * KIB;
  return [
    { text: prose("below", 64 * KIB - 200) },
    { text: prose("above", 64 * KIB + 1) },
    { text: noise("fits", 63 * KIB).toString("base64") },
    { text: noise("does not fit", 65 * KIB).toString("base64") },
    { text: "x".repeat(200 * KIB) },
    { text: "y".repeat(MIB - 200) },
    { binary: noise("largest", noiseBytes).toString("base64") },
    { text: prose("last", 2 * KIB) },
  ];
}

/** Returns a short form of a payload, which keeps a failure readable. */
function fingerprint({ text, binary }) {
  const content = text ?? binary;
  const hash = createHash("sha256").update(content).digest("hex").slice(0, 16);
  return `${text === undefined ? "binary" : "text"} ${content.length} ${hash}`;
}

/** Returns the gateway's counts of bytes that were `"sent"` or `"received"` with compression. */
export async function compressedBytes(gateway, direction) {
  const metrics = await (await fetch(`${gateway.endpoint}/metrics`)).text();
  function count(form) {
    const series = `oncewire_compression_${form}_bytes_total{direction="${direction}"} `;
    const line = metrics.split("\n").find((line) => line.startsWith(series));
    return Number(line?.slice(series.length));
  }
  return { plain: count("plain"), deflated: count("deflated") };
}

/** Connects a raw member with compression, and one in JSON without. Returns a function for the payloads of each. */
async function startWitnesses(t, gateway) {
  const token = { groups: [GROUP] };
  const raw = await RawClient.connect(t, gateway, GROUP, token);
  assert.equal(raw.socket.extensions, "permessage-deflate");
  const url = await clientUrl(gateway.endpoint, token);
  const json = await JsonClient.connect(t, url, [JSON_SUBPROTOCOL], {
    perMessageDeflate: false,
  });
  await json.connected();
  const fromRaw = (data) =>
    typeof data === "string"
      ? { text: data }
      : { binary: data.toString("base64") };
  const fromJson = ({ dataType, data }) => ({ [dataType]: data });
  return [
    async (count) => (await raw.received(count)).map(fromRaw),
    async (count) => (await json.received("message", count)).map(fromJson),
  ];
}

/**
 * A member publishes to its own group, while its socket is cut in the middle of frames. It resumes without and with
 * compression in turn. It and two other members must get each message once and in order.
 *
 * `start({ url, group, protocol })` returns the member, as the functions of `members.js` do.
 */
export async function assertExactlyOnceWithCompression(t, protocol, start) {
  const gateway = await Gateway.start(t, { toml: CONFIG });
  const proxy = await FrameProxy.start(t, gateway);
  const witnesses = await startWitnesses(t, gateway);
  const url = await clientUrl(proxy.endpoint, { groups: [GROUP] });
  const member = await within(
    "the member's start",
    start({ url, group: GROUP, protocol }),
  );

  const cuts = [
    { direction: "down", isCompressed: true },
    { direction: "down", isCompressed: false },
    { direction: "up", isCompressed: true },
    { direction: "up", isCompressed: false },
  ];
  const published = [];
  async function publish(payloads) {
    published.push(...payloads);
    await within("the acks", member.publish(payloads));
    const hasAll = async () => (await member.count()) >= published.length;
    await until("the member's messages", hasAll);
  }
  for (const [round, { direction }] of cuts.entries()) {
    proxy.planCut(direction);
    await publish(smallPayloads(round));
  }
  await publish(largePayloads(protocol));

  const expected = published.map(fingerprint);
  const { payloads, sessions } = await member.stop();
  assert.deepEqual(payloads.map(fingerprint), expected);
  assert.equal(sessions, 1);
  for (const received of witnesses) {
    const payloads = await received(expected.length);
    assert.deepEqual(payloads.map(fingerprint), expected);
  }

  const cutsMade = proxy.cutFrames.map(({ direction, isCompressed }) => ({
    direction,
    isCompressed,
  }));
  assert.deepEqual(cutsMade, cuts);
  assertFramesAreSafe(proxy.frames);
  for (const direction of ["sent", "received"]) {
    const { plain, deflated } = await compressedBytes(gateway, direction);
    const saved = plain - deflated;
    assert.ok(deflated > 0 && saved > 200 * KIB, `${direction}: ${saved}`);
  }
}

/** The gateway compresses only where that was agreed, and never a message that needs fragments. */
function assertFramesAreSafe(frames) {
  const compressed = frames.filter(
    ({ direction, isCompressed }) => direction === "down" && isCompressed,
  );
  for (const frame of compressed) {
    assert.ok(frame.isNegotiated && frame.isFinal, JSON.stringify(frame));
  }
  assert.ok(
    compressed.some(({ bytes }) => bytes > 60 * KIB),
    "a compressed frame was close to the largest",
  );
}
