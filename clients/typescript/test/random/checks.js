/** What the client promises to publishers and workers. A log has a group's messages in the hub's order. */
import assert from "node:assert/strict";

/** `calls` are the client's publishes to one group, in order, each with its `outcome`. */
export function checkPublishes(calls, log, mayBeRefused) {
  const copiesOf = ({ id }) => log.filter((other) => other.id === id).length;
  const allowed = {
    acknowledged: [1],
    ClosedError: [0, 1],
    // Only the Python client has these.
    Unavailable: [0],
    OutcomeUnknown: [0, 1],
  };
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
  const ids = calls.filter(copiesOf).map(({ id }) => id);
  const logged = log.map(({ id }) => id).filter((id) => ids.includes(id));
  assert.deepEqual(logged, ids, "the publishes are in order");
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
