/** What the scenarios of several levels need. */
import assert from "node:assert/strict";

import { show } from "../wire/tap.js";

/**
 * A hash map keeps small numbers in order until they wrap around its table. These requests fit into a table of 64, and
 * the unanswered ones have the ack ids 61 to 104. As texts, those are out of order too.
 */
const BATCH_SIZE = 30;
const ANSWERED_COUNT = 60;
const UNANSWERED_COUNT = 44;

/** Returns the texts "1", "2" and so on, each padded to `length`. */
export function numbered(count, length = 0) {
  return Array.from({ length: count }, (_, index) =>
    String(index + 1).padEnd(length, "x"),
  );
}

/** Returns the ack that refuses a request with the error `name`. */
export function refusalOf({ ackId }, name) {
  const error = { name, message: "the kit refuses this request" };
  return { type: "ack", ackId, success: false, error };
}

/** Returns how many different publishes the socket has carried. */
export function publishCountOf(socket) {
  return new Set(socket.frames("sendToGroup").map(({ data }) => data)).size;
}

/** Each join of the latest session must have come before its first publish. */
export function expectJoinsFirst(stage, groups) {
  const frames = stage.tap.sockets
    .filter(({ connectionId }) => connectionId === stage.connectionId)
    .flatMap((socket) => socket.frames());
  const publishAt = frames.findIndex(({ type }) => type === "sendToGroup");
  const earlier = frames.slice(0, publishAt);
  for (const group of groups) {
    assert.ok(
      earlier.some((one) => one.type === "joinGroup" && one.group === group),
      `the new session has published before it has joined ${group}`,
    );
  }
}

/**
 * Has the client publish many texts, of which the last ones are lost. After `provokeResend()`, the group's members must
 * get all in order.
 */
export async function expectManyResentInOrder(stage, provokeResend) {
  const { client, plain } = stage;
  const texts = numbered(ANSWERED_COUNT + UNANSWERED_COUNT);
  for (let start = 0; start < ANSWERED_COUNT; start += BATCH_SIZE) {
    const batch = texts.slice(start, start + BATCH_SIZE);
    await stage.expectOutcomes(client.publish(plain, ...batch), "acknowledged");
  }
  stage.lose("sendToGroup");
  const lost = texts.slice(ANSWERED_COUNT);
  const requests = await stage.publishUnanswered(plain, ...lost);
  await provokeResend(lost);
  await stage.expectOutcomes(requests, "acknowledged");

  const stored = await stage.stored(plain);
  const at = texts.findIndex((text, index) => stored[index] !== text);
  assert.ok(
    at < 0,
    `the group's members got ${show(stored[at] ?? "nothing")} in place of ${show(texts[at])}. ` +
      "Does the client keep its unanswered requests in a hash map?",
  );
  await stage.expectStored(plain, texts);
}
