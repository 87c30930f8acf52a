/** The reference client's requests. */

const IN_FLIGHT_MAX = 100;
const BYTES_IN_FLIGHT_MAX = 2 * 2 ** 20;
const LARGEST_ACK_ID = 2 ** 52;
/** The size of Java's `HashMap` with 25 to 48 entries. */
const HASH_BUCKETS = 64;
const TEMPORARY_ERRORS = ["InternalServerError", "TooManyRequests"];

export function backoffMs(failures) {
  const longest = Math.min(100 * 2 ** failures, 2_000);
  return (longest * (1 + Math.random())) / 2;
}

export function isTemporary(outcome) {
  return TEMPORARY_ERRORS.includes(outcome);
}

export class Requests {
  #client;
  /**
   * The requests without an outcome, in their order. Each has `frame` and `onOutcome(outcome, ack)`, an `ackId` once it
   * has been sent in this session, and `isInFlight`.
   */
  #queue = [];
  #ackId = 0;
  /** The ack id of the session's last publish that has succeeded. */
  #lastSuccess = 0;
  #retries = 0;
  /** `"draining"` or `"pausing"`, after a temporary error. */
  #retryState;
  #userId;

  constructor(client) {
    this.#client = client;
  }

  get hasUnanswered() {
    return this.#queue.some(({ ackId }) => ackId);
  }

  /** Returns true if a join of the group has been sent in this session, and has no outcome. */
  isJoining(group) {
    return this.#queue.some(
      ({ frame, ackId }) =>
        ackId && frame.type === "joinGroup" && frame.group === group,
    );
  }

  /** Like `isJoining`, but a join that waits to be sent counts too. */
  hasJoin(group) {
    return this.#queue.some(
      ({ frame }) => frame.type === "joinGroup" && frame.group === group,
    );
  }

  publish(group, data, onOutcome) {
    const frame = { type: "sendToGroup", group, dataType: "text", data };
    this.add({ frame, onOutcome });
  }

  /** A request with `isUrgent` goes before the publishes. */
  add(request) {
    const index = this.#queue.findIndex(isPublish);
    if (request.isUrgent && index >= 0) this.#queue.splice(index, 0, request);
    else this.#queue.push(request);
    this.#send();
  }

  /** Drops a request, so that its ack is ignored. */
  remove(request) {
    this.#queue = this.#queue.filter((other) => other !== request);
  }

  onConnected({ userId }) {
    const isOtherUser = userId !== this.#userId && !this.#client.breaks("2.7");
    this.#userId = userId;
    for (const request of this.#queue) {
      if (request.isLeftOver && isOtherUser) this.#finish(request, "unknown");
    }
    this.#send();
  }

  onResume() {
    const { breaks } = this.#client;
    if (breaks("hash order after a resume")) this.#sortByHash();
    if (breaks("1.7") && !this.hasUnanswered) this.#ackId = 0;
    for (const request of this.#queue) {
      request.isInFlight = false;
      if (breaks("1.12")) request.ackId = undefined;
    }
    this.#send();
  }

  onAck(ack) {
    const { breaks } = this.#client;
    const request = this.#queue.find(({ ackId }) => ackId === ack.ackId);
    if (!request) return;
    const name = ack.error?.name;
    request.isInFlight = false;
    const givesUp = breaks("1.9") && !isPublish(request);
    if (isTemporary(name) && !request.isSentOnce && !givesUp) {
      if (breaks("1.9")) request.ackId = undefined;
      this.#retryState ??= "draining";
    } else if (name === "Forbidden" && breaks("4.9")) {
      request.ackId = undefined;
      this.#client.renew();
    } else {
      this.#retries = 0;
      this.#finish(request, this.#outcomeOf(name), ack);
    }
    this.#send();
  }

  #outcomeOf(name) {
    if (this.#client.breaks("1.8") && name) {
      return ["Duplicate", "AlreadyUsed"].includes(name)
        ? name
        : "acknowledged";
    }
    if (name === undefined || name === "Duplicate") return "acknowledged";
    return name === "AlreadyUsed" ? "unknown" : name;
  }

  onSessionLost(session) {
    const { breaks } = this.#client;
    if (breaks("hash order in a new session")) this.#sortByHash();
    const sent = this.#queue.filter(({ ackId }) => ackId);
    for (const request of sent.filter(isPublish)) {
      if (this.#wasExecuted(request, session.tombstone)) {
        this.#finish(request, "acknowledged");
      }
    }
    for (const request of this.#queue.filter(({ ackId }) => ackId)) {
      const outcome = this.#outcomeAfterLoss(request, session);
      if (outcome) this.#finish(request, outcome);
      request.isLeftOver = isPublish(request);
      request.ackId = undefined;
      request.isInFlight = false;
    }
    this.#ackId = 0;
    this.#lastSuccess = 0;
  }

  onStop() {
    for (const request of this.#queue) {
      this.#finish(request, request.ackId ? "unknown" : "Stopped");
    }
  }

  #sortByHash() {
    const bucketOf = ({ ackId }) =>
      ackId ? ackId % HASH_BUCKETS : HASH_BUCKETS;
    this.#queue.sort((one, other) => bucketOf(one) - bucketOf(other));
  }

  #wasExecuted({ ackId }, tombstone) {
    for (const [first, last] of tombstone?.executed ?? []) {
      if (ackId === last && this.#client.breaks("2.4")) continue;
      if (first <= ackId && ackId <= last) return true;
    }
    return false;
  }

  /** Returns nothing if the next session sends the request. */
  #outcomeAfterLoss(request, { tombstone, hadBadFrame }) {
    const { breaks, level } = this.#client;
    const { ackId } = request;
    const isSuspect = level >= 2 && hadBadFrame;
    if (!isPublish(request)) {
      const wasExecuted = this.#wasExecuted(request, tombstone);
      if (isSuspect && !wasExecuted && !breaks("2.10")) return "BadRequest";
      return breaks("2.9") ? "unknown" : undefined;
    }
    if (level < 2) return breaks("1.15") ? undefined : "unknown";
    const isKnown = tombstone && ackId >= (tombstone.knownFrom ?? 0);
    if (!isKnown) return breaks("2.7") ? undefined : "unknown";
    if (isSuspect && !breaks("2.8")) return "BadRequest";
    if (ackId < this.#lastSuccess && !breaks("2.6")) return "unknown";
    return breaks("2.5") ? "unknown" : undefined;
  }

  #finish(request, outcome, ack) {
    this.remove(request);
    if (isPublish(request) && outcome === "acknowledged") {
      this.#lastSuccess = Math.max(this.#lastSuccess, request.ackId);
    }
    request.onOutcome(outcome, ack);
  }

  #send() {
    const { breaks, codec, session, socket } = this.#client;
    if (!socket || this.#isRetryPending()) return;
    let count = 0;
    let bytes = 0;
    for (const request of [...this.#queue]) {
      const isFull = count >= IN_FLIGHT_MAX || bytes >= BYTES_IN_FLIGHT_MAX;
      if (isFull && !breaks("1.10")) return;
      const longest = { ...request.frame, ackId: LARGEST_ACK_ID };
      request.bytes ??= codec.encode(longest, "up").length;
      if (request.bytes > session.messageBytesMax && !breaks("2.2")) {
        this.#finish(request, "BadRequest");
        continue;
      }
      count++;
      bytes += request.bytes;
      if (request.isInFlight) continue;
      request.isInFlight = true;
      request.ackId ??= ++this.#ackId;
      socket.send({ ...request.frame, ackId: request.ackId });
    }
  }

  /** After a temporary error, this waits for the acks of all that is in flight, and then backs off. */
  #isRetryPending() {
    const isDrained = !this.#queue.some(({ isInFlight }) => isInFlight);
    if (this.#retryState === "draining" && isDrained) {
      this.#retryState = "pausing";
      const retry = () => {
        this.#retryState = undefined;
        if (this.#client.breaks("hash order in a retry")) this.#sortByHash();
        this.#send();
      };
      setTimeout(retry, backoffMs(this.#retries++));
    }
    return this.#retryState !== undefined;
  }
}

function isPublish({ frame }) {
  return frame.type === "sendToGroup";
}
