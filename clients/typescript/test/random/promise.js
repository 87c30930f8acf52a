/**
 * Judges what the readers of one client were given, by this promise: across lost sessions and restarts, a reader gets
 * each message of its group once and in order. If any may be missing, the client reports a gap. And it reports none
 * without one of the causes in `causeOf`.
 *
 * The input is a list of events, so the client can be in any process and language. `judge.js` reads them from a file
 * with one JSON object on each line. Their order is the only clock, so let all processes append to the same file.
 *
 * | `event` | Other fields | Write it |
 * |---|---|---|
 * | `group` | `group`, `historyMax` (0 without history), `rewindOnJoin`?, `inToken`? | first, for each group |
 * | `send` | `id`, `group`, `noEcho`?, `partial`?, `optional`? | before anybody sends a message |
 * | `logged` | `id` | when a member of all groups, whose session is never lost, gets the message |
 * | `sessionEnd` | | before the test ends the client's session, closes the client, or lets the session expire |
 * | `rights` | `group`? | before the client's access to the group changes. Without one it is a revocation, which excuses no gap |
 * | `settled` | | when all faults have ended, and each reader has got a message that was sent after that |
 * | `open` | `reader`, `group`, `handle`?, `rewind`? | before the reader's first event |
 * | `ready` | `reader` | when its join has succeeded, or its token has put it into the group |
 * | `message` | `reader`, `id` | when the application gets the message, or for a consumer, commits it |
 * | `gap` | `reader` | when the client reports a gap |
 * | `end` | `reader` | before it leaves. It is owed nothing more until another `ready` |
 *
 * The other fields with `?` are booleans, and false if absent. `noEcho` marks the judged client's own publish, `partial` a
 * send with a filter or exclusions, and `optional` a message that may expire or is not for this client. `handle` marks
 * a reader with a gap counter of its own. The other readers stand for `messages()`, one for each group, and keep their
 * names across restarts.
 *
 * A missing message shows only once a later one has arrived, so end with `settled`.
 */

/** Returns a sentence for each violation of the promise. */
export function judge(events) {
  const run = new Run(events);
  const violations = [...run.violations];
  for (const reader of run.readers.values()) {
    // Each token that names such a group anew is a new join, with its own rewind.
    if (!reader.handle && isRewoundByTokens(reader.group)) continue;
    const problems = [
      ...checkMessages(reader),
      ...checkMissing(reader, run),
      ...checkGaps(reader, run),
    ];
    violations.push(...problems.map((text) => `${reader.name} ${text}`));
  }
  return violations;
}

/** The events, sorted by what they are about. A time is an index into the events, and a place one into `log`. */
class Run {
  groups = new Map();
  messages = new Map();
  readers = new Map();
  log = [];
  sessionEnds = [];
  settlings = [];
  violations = [];

  constructor(events) {
    for (const [time, event] of events.entries()) this.#add(event, time);
  }

  #add({ event, ...fields }, time) {
    const group = () => find(this.groups, fields.group);
    const reader = () => find(this.readers, fields.reader);
    const message = () => find(this.messages, fields.id);
    switch (event) {
      case "group":
        return this.groups.set(fields.group, { ...fields, rightsAt: Infinity });
      case "send":
        return this.messages.set(fields.id, {
          ...fields,
          group: group(),
          sentAt: time,
        });
      case "logged":
        return this.#log(message());
      case "sessionEnd":
        return this.sessionEnds.push(time);
      case "rights":
        if (fields.group) group().rightsAt = Math.min(group().rightsAt, time);
        return undefined;
      case "settled":
        return this.settlings.push(time);
      case "open":
        return this.readers.set(fields.reader, {
          ...fields,
          name: fields.reader,
          group: group(),
          openedAt: time,
          received: [],
          ready: [],
          gap: [],
          end: [],
        });
      case "message":
        return reader().received.push({ message: message(), time });
      case "ready":
      case "gap":
      case "end":
        return reader()[event].push(time);
      default:
        throw new TypeError(`there is no event ${JSON.stringify(event)}`);
    }
  }

  #log(message) {
    if (message.place === undefined) message.place = this.log.push(message) - 1;
    else this.violations.push(`${message.id} was published twice`);
  }
}

function find(map, key) {
  if (map.has(key)) return map.get(key);
  throw new TypeError(`no earlier event has declared ${JSON.stringify(key)}`);
}

function isRewoundByTokens({ rewindOnJoin, rightsAt }) {
  return rewindOnJoin && rightsAt < Infinity;
}

function readyAt(reader) {
  return reader.ready[0] ?? Infinity;
}

function* checkMessages(reader) {
  const { group } = reader;
  const seen = new Set();
  for (const { message } of reader.received) {
    const { id, place, noEcho, sentAt } = message;
    if (place === undefined) yield `has ${id}, which nobody else has`;
    if (message.group !== group) yield `has ${id}, which is of another group`;
    if (seen.has(id)) yield `has ${id} twice`;
    seen.add(id);
    const isAskedFor =
      (reader.rewind || group.rewindOnJoin) && sentAt < readyAt(reader);
    if (noEcho && !isAskedFor && !isRewoundByTokens(group)) {
      yield `has ${id}, which its client has published with noEcho`;
    }
  }
  let last = -1;
  for (const { message } of reader.received) {
    if (message.place < last) yield `has ${message.id} too late`;
    last = message.place;
  }
}

/** A gap must be reported after the missing message was sent, so that what the application then loads has it. */
function* checkMissing(reader, run) {
  let previous;
  for (const next of reader.received) {
    const from = previous ? previous.message.place + 1 : 0;
    const deadline = deadlineOf(reader, next.time, run);
    for (const message of run.log.slice(from, next.message.place ?? 0)) {
      if (deadline === Infinity) break;
      if (!isOwed(reader, message, previous, next)) continue;
      const isInTime = (time) => message.sentAt < time && time <= deadline;
      if (reader.gap.some(isInTime)) continue;
      yield `has missed ${message.id}, and was told of no gap`;
    }
    previous = next;
  }
}

/** A handle's counter grows before its next message or `ready`. The event of `messages()` may follow that message. */
function deadlineOf(reader, nextAt, run) {
  if (reader.handle) return Math.max(nextAt, readyAt(reader));
  return run.settlings.find((time) => time > nextAt) ?? Infinity;
}

/** `previous` and `next` are what the reader has received before and after the message. */
function isOwed(reader, message, previous, next) {
  if (message.group !== reader.group) return false;
  if (message.noEcho || message.optional) return false;
  if (reader.handle && previous && !message.partial) return true;
  const since = reader.ready.findLast((time) => time < message.sentAt);
  if (since === undefined) return false;
  return !reader.end.some((time) => since < time && time < next.time);
}

function* checkGaps(reader, run) {
  for (const time of reader.gap) {
    if (causeOf(reader, time, run)) continue;
    yield `was told of a gap without a cause, in event ${time + 1}`;
  }
}

/** Returns what allows a gap at `time`, if anything does. */
function causeOf(reader, time, run) {
  const { group } = reader;
  if (reader.handle && time < readyAt(reader)) return "its first rewind";
  if (group.rightsAt < time) return "a change of its rights";

  const settledAt = run.settlings.findLast((other) => other < time) ?? -1;
  const lostAt = run.sessionEnds.find((other) => other > settledAt);
  if (lostAt === undefined || lostAt > time) return undefined;
  if (group.historyMax === 0) return "no history";

  // The groups of a token share one rewind, from the oldest of their places.
  const groups = [...run.groups.values()].filter((other) => {
    const mayBeInToken = other.inToken || other.rightsAt < time;
    const isShared = group.inToken && mayBeInToken && other.historyMax > 0;
    return other === group || isShared;
  });
  if (groups.some(({ rightsAt }) => rightsAt < time)) {
    return "a change of the token's groups";
  }
  const peers = [...run.readers.values()].filter((other) => {
    if (reader.handle && !group.inToken) return other === reader;
    const isClosed = other.handle && other.end[0] < lostAt;
    return groups.includes(other.group) && other.openedAt < time && !isClosed;
  });
  const places = peers.map((peer) => placeOf(peer, lostAt));
  if (places.includes(undefined)) return "no place to continue from";

  const since = run.log.slice(Math.min(...places));
  for (const one of groups) {
    const isSent = (message) => message.group === one && message.sentAt < time;
    const sent = since.filter(isSent);
    const unseen = since.slice(1).filter(isSent);
    if (unseen.some(({ partial }) => partial)) return "a partial send";
    // The rewind asks for the last message again, which may be a part of a transaction.
    if (sent.length > one.historyMax) return "the limit of history";
  }
  return undefined;
}

/**
 * Returns the place of the last message that the reader had at `time`. Its first one gives it no place,
 * because that may be the middle of a transaction.
 */
function placeOf(reader, time) {
  const had = reader.received.filter((one) => one.time < time);
  return had.length < 2 ? undefined : had.at(-1).message.place;
}
