/**
 * The promise to readers: across lost sessions and restarts, a reader gets each message of its group once and in order.
 * If any may be missing, the client reports a gap. And it reports none without one of the causes in `causeOf`.
 */
import { lastMessageOf } from "./run.js";

export function* checkReading(run) {
  for (const reader of run.readers.values()) {
    const problems = [
      ...checkMessages(reader),
      ...checkMissing(reader, run),
      ...checkGaps(reader, run),
    ];
    yield* problems.map((text) => `${reader.name} ${text}`);
  }
}

function readyAt(reader) {
  return reader.ready[0] ?? Infinity;
}

function* checkMessages(reader) {
  let last = -1;
  for (const { message } of reader.received) {
    const { id, group, place, noEcho, sentAt } = message;
    if (place === undefined) yield `has ${id}, which nobody else has`;
    if (group !== reader.group) yield `has ${id}, which is of another group`;
    if (place < last) yield `has ${id} too late`;
    last = place;
    const isAskedFor = reader.rewind && sentAt < readyAt(reader);
    if (noEcho && !isAskedFor) {
      yield `has ${id}, which its client has published with noEcho`;
    }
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
      if (!isOwed(reader, message, { previous, next }, run)) continue;
      const isInTime = (time) => message.sentAt < time && time <= deadline;
      if (reader.gap.some(isInTime)) continue;
      yield `has missed ${message.id}, and was told of no gap`;
    }
    previous = next;
  }
}

/**
 * A strict reader learns of a gap before its next message or `ready`. So does each reader of a token's group, which
 * `connected` puts it in. Another reader may learn of it after that message.
 */
function deadlineOf(reader, nextAt, run) {
  const isStrict = reader.isStrict || reader.group.inToken;
  if (isStrict) return Math.max(nextAt, readyAt(reader));
  return run.settledAfter(nextAt);
}

/** `previous` and `next` are what the reader has received before and after the message. */
function isOwed(reader, message, { previous, next }, run) {
  if (message.group !== reader.group) return false;
  if (message.noEcho || message.optional) return false;
  if (message.stream && !run.features.includes("streams")) return false;

  const staysFrom = (since) =>
    !reader.end.some((time) => since < time && time < next.time);
  const joinedAt = reader.ready.findLast((time) => time < message.sentAt);
  if (joinedAt !== undefined && staysFrom(joinedAt)) return true;
  if (!reader.isStrict || !previous || !staysFrom(previous.time)) return false;
  const leftAt = leftBefore(reader, next.time);
  const isAfterLeave = (one) => one.message.sentAt > leftAt;
  // A message that was under way at a leave does not show that the reader is back in its group.
  if (!isAfterLeave(previous)) return false;
  return isInRewind(message, reader.received.find(isAfterLeave).message, run);
}

/** Returns when the reader's last leave before `time` is known to have been executed, or -1 without such a leave. */
function leftBefore(reader, time) {
  const calledAt = reader.end.findLast((endAt) => endAt < time);
  if (calledAt === undefined) return -1;
  const answers = [...reader.left, ...reader.ready];
  return Math.min(...answers.filter((answeredAt) => answeredAt > calledAt));
}

/** Returns true if a rewind that begins with `first` must also have `message`, which is later. */
function isInRewind(message, first, run) {
  if (message.partial) return false;
  // The reader may have had the last ones of these equal messages.
  if (message.id === first.id) return false;
  return beginningOf(message, run).place >= first.place;
}

/** History keeps or drops a stream as one message, at the place of its first part. */
function beginningOf(message, run) {
  if (!message.stream) return message;
  return run.log.find(({ stream }) => stream === message.stream);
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
  if (time < readyAt(reader)) {
    if (reader.rewind) return "its first rewind";
    const hasLeft = (other) => other.group === group && other.end[0] < time;
    if ([...run.readers.values()].some(hasLeft)) return "an earlier leave";
  }
  if (group.rightsAt < time) return "a change of its rights";

  const settledAt = run.settledBefore(time);
  // A client may have one event for all readers of a group. The handle's gap needs a cause of its own.
  const hasGap = (other) =>
    other.isHandle &&
    other.group === group &&
    other.gap.some((gapAt) => settledAt < gapAt && gapAt < time);
  if (!reader.isHandle && [...run.readers.values()].some(hasGap)) {
    return "a gap of a handle";
  }
  if (hasLeftBeforeRevocation(group, settledAt, time, run)) {
    return "a leave whose ack may have overtaken messages";
  }
  const loss = run.between("sessionEnd", settledAt, time);
  if (!loss) return undefined;
  if (group.historyMax === 0) return "no history";
  if (run.between("tombstoneLost", settledAt, time)) {
    return "a session without a tombstone, by rule 3.14";
  }
  if (hasLostJoin(group, settledAt, time, run)) {
    return "a join that was unanswered at the loss";
  }
  // It reads such a group at once, but has a place only when it is ready.
  const isTokensHandle = reader.isHandle && group.inToken;
  const isOpening = reader.time < loss.time && loss.time < readyAt(reader);
  if (isTokensHandle && isOpening) return "a handle without a place";

  const needed = ["history"];
  if (group.inToken) needed.push("tokenHistory");
  if (run.between("stop", settledAt, time)) needed.push("restartHistory");
  if (!needed.every((feature) => run.features.includes(feature))) {
    return "a feature that the client lacks";
  }

  const last = lastMessageOf(reader, loss.time);
  if (reader.rewind && !last) return "a rewind that has not begun";
  const sent = run.log.filter(
    (message) => message.group === group && message.sentAt < time,
  );
  const seen = last?.place ?? reader.openedAfter;
  const unseen = sent.filter(({ place }) => place > seen);
  if (unseen.some(({ partial }) => partial)) return "a partial send";

  const kept = sent
    .filter((one) => !one.partial && beginningOf(one, run) === one)
    .slice(-group.historyMax);
  if (unseen.some((message) => !kept.includes(beginningOf(message, run)))) {
    return "the limit of history";
  }
  return undefined;
}

/**
 * Returns true if, between two times, a revocation may have followed a leave of the group. The specification then allows
 * a gap, in the paragraph after rule 4.9.
 */
function hasLeftBeforeRevocation(group, from, to, run) {
  const revocation = run.all("revocation").findLast(({ time }) => time < to);
  if (!revocation || revocation.time < from) return false;
  const hasLeft = (reader) => reader.group === group && reader.end[0] < to;
  return [...run.readers.values()].some(hasLeft);
}

/** Returns true if, between two times, a session was lost that may have had an unanswered join of the group (rule 2.9). */
function hasLostJoin(group, from, to, run) {
  const joins = joinsOf(group, run).filter(({ calledAt }) => from < calledAt);
  for (const loss of run.all("sessionEnd")) {
    if (loss.time < from || to < loss.time) continue;
    // Until the client learns of the loss, it still sends its joins to the lost session.
    const sentBefore = Math.min(to, replacedAt(loss, run));
    for (const { calledAt, answeredAt = Infinity } of joins) {
      if (calledAt < sentBefore && loss.time < answeredAt) return true;
    }
  }
  return false;
}

/** Returns when the client has reported the successor of a lost session, or Infinity if that is not known. */
function replacedAt(loss, run) {
  if (!loss.connectionId) return Infinity;
  const isSuccessor = ({ connectionId, time }) =>
    loss.time < time && connectionId !== loss.connectionId;
  return run.all("session").find(isSuccessor)?.time ?? Infinity;
}

/** Returns the joins that begin the reading of a group. A handle of a token's group reads without one. */
function joinsOf(group, run) {
  const joins = [];
  for (const reader of run.readers.values()) {
    if (reader.group !== group) continue;
    if (reader.isHandle && !group.inToken) {
      joins.push({ calledAt: reader.time, answeredAt: readyAt(reader) });
    }
    for (const [index, calledAt] of reader.join.entries()) {
      joins.push({ calledAt, answeredAt: reader.answer[index] });
    }
  }
  return joins;
}
