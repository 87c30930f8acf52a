/** What the scenarios of several levels need. */
import assert from "node:assert/strict";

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
