/**
 * What the client promises. A message is `{ id, sentAt }`, and a log has a group's messages in the hub's order. Times
 * are those of a world's counter.
 */
import assert from "node:assert/strict";

/** Returns the places in the log of the messages that a reader has had, which must ascend. */
export function checkOrder(who, messages, log) {
  const placeOf = new Map(log.map(({ id }, place) => [id, place]));
  const places = [];
  for (const { id } of messages) {
    const place = placeOf.get(id);
    assert.ok(place !== undefined, `${who} has ${id}, which nobody else has`);
    assert.ok(!places.includes(place), `${who} has ${id} twice`);
    assert.ok(place > (places.at(-1) ?? -1), `${who} has ${id} too late`);
    places.push(place);
  }
  return places;
}

/**
 * A handle is owed all that follows its first message, and all that is sent after `ready`. For each of these that it
 * has missed, `gaps` must have grown: after the message was sent, so that a reload would have it, and no later than
 * the next message or `ready`.
 */
export function checkHandle({ name, messages, readyAt, gapTimes }, log) {
  const places = checkOrder(name, messages, log);
  for (const [index, next] of messages.entries()) {
    const isFirst = index === 0;
    const skipped = log.slice(
      isFirst ? 0 : places[index - 1] + 1,
      places[index],
    );
    const deadline = Math.max(next.receivedAt, readyAt);
    for (const { id, sentAt } of skipped) {
      if (isFirst && sentAt < readyAt) continue;
      if (deadline === Infinity) continue;
      assert.ok(
        gapTimes.some((time) => sentAt < time && time <= deadline),
        `${name} has missed ${id}, and its gaps have not grown`,
      );
    }
  }
}

/** `calls` are the client's publishes to one group, in order, each with its `outcome`. */
export function checkPublishes(calls, log, mayBeRefused) {
  const copiesOf = ({ id }) => log.filter((other) => other.id === id).length;
  const allowed = { acknowledged: [1], ClosedError: [0, 1] };
  if (mayBeRefused) {
    allowed.Forbidden = [0];
    // The refusal was lost with the session, and a later publish has passed it.
    allowed.SessionLostError = [0];
  }
  for (const call of calls) {
    const copies = copiesOf(call);
    assert.ok(
      allowed[call.outcome]?.includes(copies),
      `the publish of ${call.id} is ${call.outcome}, and has ${copies} copies`,
    );
  }
  checkOrder("the publisher", calls.filter(copiesOf), log);
}

/** `events` are the `began` and `completed` of the jobs of an ordered subscription, which has completed all of `log`. */
export function checkJobs(events, log) {
  const completed = new Set();
  const begun = [];
  for (const { id, kind } of events) {
    assert.ok(!completed.has(id), `job ${id} ${kind} after its completion`);
    if (kind === "completed") completed.add(id);
    else if (id !== begun.at(-1)) begun.push(id);
  }
  const ids = log.map(({ id }) => id);
  assert.deepEqual(begun, ids, "the jobs have begun in order");
}
