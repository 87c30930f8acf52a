/**
 * The promise to publishers: what is acknowledged is stored once and in order, what has failed is never stored, and
 * the rest at most once. A transaction is stored whole or not at all. No request fails without a cause.
 */

/** The outcomes that don't rule out an effect. */
const NO_FAILURES = ["acknowledged", "unknown", "timedOut", "queued"];

export function* checkPublishing(run) {
  for (const request of run.requests.values()) {
    const { kind, outcome, messages } = request;
    const name = `the ${kind} of ${messages[0]?.id ?? "an invalid message"}`;
    const allowed =
      kind === "stream"
        ? allowedOfStream(request, run)
        : allowedOfPublish(request, run);
    const stored = storedOf(messages);
    if (allowed.length === 0) yield `${name} is ${outcome} without a cause`;
    else if (!allowed.includes(stored)) {
      yield `${name} is ${outcome ?? "unanswered"}, and the hub has ${stored} of it`;
    }
  }
  yield* checkOrder(run);
}

/** Returns how much of a request the hub has. */
function storedOf(messages) {
  const count = messages.filter(isStored).length;
  if (count === 0) return "none";
  if (count === messages.length) return "all";
  // The last message of a stream is its end, which also follows a failure.
  const parts = messages.slice(0, -1);
  const beginning = parts.slice(0, parts.filter(isStored).length);
  return beginning.every(isStored) ? "the beginning" : "some";
}

function isStored({ place }) {
  return place !== undefined;
}

/** Returns what `storedOf` may say. It is nothing if the outcome itself is wrong. */
function allowedOfPublish(request, run) {
  const { outcome, outcomeAt, isInvalid } = request;
  const faults = faultsOf(request, run);
  const mayBeRefused = isInvalid || faults.hasChangedRights;
  // A client that stops may fail what it has never sent, under any name.
  if (faults.isStopping && isFailure(outcome)) return ["none"];
  switch (outcome) {
    case undefined:
      return ["none", "all"];
    case "acknowledged":
      return isInvalid ? [] : ["all"];
    case "BadRequest":
      return isInvalid ? ["none"] : [];
    case "Forbidden":
      return faults.hasChangedRights ? ["none"] : [];
    case "Unavailable":
      return run.features.includes("queue") ? ["none"] : [];
    case "unknown":
      if (faults.isStopping || faults.hasLostTombstone) return ["none", "all"];
      // The refusal was lost with the session, and a later publish has passed it.
      return mayBeRefused && faults.hasLostSession ? ["none"] : [];
    case "timedOut":
      if (faults.hasLostTombstone) return ["none", "all"];
      if (mayBeRefused && faults.hasLostSession) return ["none", "all"];
    // Otherwise it is still queued.
    case "queued":
      if (run.settledAfter(outcomeAt) === Infinity) return ["none", "all"];
      return isInvalid ? [] : ["all"];
    default:
      return [];
  }
}

function isFailure(outcome) {
  return outcome !== undefined && !NO_FAILURES.includes(outcome);
}

function allowedOfStream(request, run) {
  if (request.outcome === "acknowledged") return ["all"];
  const { isStopping, hasLostSession, hasChangedRights } = faultsOf(
    request,
    run,
  );
  const mayFail = isStopping || hasLostSession || hasChangedRights;
  if (request.outcome !== undefined && !mayFail) return [];
  return ["none", "the beginning", "all"];
}

/** Returns the faults that can have affected a request. */
function faultsOf({ time, outcomeAt, messages }, run) {
  const from = run.settledBefore(time);
  const to = run.settledAfter(time);
  const process = run
    .all("start", "stop")
    .findLast((one) => one.time < outcomeAt);
  const hasLostSession = run.between("sessionEnd", from, to) !== undefined;
  return {
    isStopping: process?.event === "stop",
    hasLostSession,
    hasLostTombstone: run.features.includes("tombstones")
      ? run.between("tombstoneLost", from, to) !== undefined
      : hasLostSession,
    hasChangedRights: messages.some(({ group }) => group.rightsAt < to),
  };
}

/** Publishes and transactions have one order in each group. Each stream has its own. */
function* checkOrder(run) {
  // What a closed client has sent on a bad link can be overtaken by the next client.
  const closes = run.all("stop").filter(({ endSession }) => endSession);
  const lastPlaces = new Map();
  for (const { time, messages } of run.requests.values()) {
    const closeCount = closes.filter((close) => close.time < time).length;
    for (const { id, group, stream, place } of messages.filter(isStored)) {
      const order = stream ?? `${closeCount} ${group.group}`;
      if (place < lastPlaces.get(order)) {
        yield `${id} has overtaken an earlier publish`;
      }
      lastPlaces.set(order, place);
    }
  }
}
