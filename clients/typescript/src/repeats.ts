/**
 * Recognises two kinds of repeats that a comparison of whole messages can't: parts of a stream that history has joined with new
 * ones, and messages that a session gets both live and in the rewind of its rejoin. Both states are plain data for the store.
 */
import type { MessageFrame } from "./frames.js";

const EMPTY_CHECKSUM = 0x811c9dc5;

/** The FNV-1a hash. `hash` is that of the preceding bytes. */
export function checksum(bytes: Uint8Array, hash = EMPTY_CHECKSUM): number {
  for (const byte of bytes) hash = Math.imul(hash ^ byte, 0x01000193);
  return hash >>> 0;
}

function textChecksum(text: string, hash?: number): number {
  return checksum(new TextEncoder().encode(text), hash);
}

/** The end of what a group has delivered. */
export interface Tail {
  /**
   * The revision after which a rejoin rewinds. It precedes `revision`, whose last messages may not have arrived, and never lies
   * within a joined message, whose parts can't be told apart.
   */
  base: number;
  revision: number;
  /** The stream of the last message, and the number of its next part. */
  streamId?: string;
  nextNumber: number;
  /** The text up to that part, from each place at which a rewind may begin to join it. */
  texts: { number: number; length: number; checksum: number }[];
  /** The new session's first message with a later revision. No later one can overlap. */
  sequenceId?: number;
}

/** Returns a tail that takes `revision` as complete. */
export function tailAt(revision: number): Tail {
  return { base: revision, revision, nextNumber: 0, texts: [] };
}

/** Adds a message that goes to the application. */
export function extendTail(tail: Tail, revision: number, { stream, dataType, data }: MessageFrame): void {
  const parts = stream?.parts ?? 1;
  const continues = stream?.streamId === tail.streamId && stream?.streamSequenceId === tail.nextNumber;
  const isNewRevision = revision !== tail.revision;
  if (isNewRevision && parts === 1) {
    tail.base = revision - 1;
    tail.texts.splice(1);
  } else if (isNewRevision && !continues) {
    tail.base = tail.revision;
  }
  tail.revision = revision;
  tail.streamId = stream?.streamId;
  tail.nextNumber = stream ? stream.streamSequenceId + parts : 0;
  const isText = stream && !stream.endOfStream && dataType === "text";
  if (!continues || !isText) tail.texts = [];
  if (!isText) return;
  if (isNewRevision || tail.texts.length === 0) tail.texts.push({ number: stream.streamSequenceId, length: 0, checksum: EMPTY_CHECKSUM });
  for (const text of tail.texts) {
    text.length += (data as string).length;
    text.checksum = textChecksum(data as string, text.checksum);
  }
}

/** Returns a new session's message without the parts that a lost session's tail has, or nothing if it has all of them. */
export function trim(tail: Tail, revision: number, frame: MessageFrame): MessageFrame | undefined {
  const { stream, sequenceId } = frame;
  if (revision > tail.revision && (tail.sequenceId ??= sequenceId) !== sequenceId) return frame;
  if (!stream || revision <= tail.base || stream.streamId !== tail.streamId) return frame;
  const parts = stream.streamSequenceId + (stream.parts ?? 1) - tail.nextNumber;
  if (parts <= 0) return revision <= tail.revision ? undefined : frame;
  const data = frame.data as string;
  const overlap = tail.texts.find(({ number }) => number === stream.streamSequenceId);
  // The checksum tells this stream from a later one with the same id.
  if (!overlap || textChecksum(data.slice(0, overlap.length)) !== overlap.checksum) return frame;
  return { ...frame, data: data.slice(overlap.length), stream: { ...stream, streamSequenceId: tail.nextNumber, parts } };
}

/**
 * The rewind of a rejoin. A session that is in the group already, such as by its token, gets the group's newest messages before
 * that rewind, and again in it. If the rejoin's ack arrives before those messages, they are dropped, and the rewind fills the gap.
 * Otherwise the rewind is dropped up to the last of them, to keep the order, and the gap stays.
 */
export interface Replay {
  /** The revision after which the rewind starts. */
  readonly base: number;
  /** The sequence id after which the rewind starts, once it is known. */
  readonly after?: number;
  /** The first message of the latest revision that has arrived before the rewind. */
  readonly early?: { revision: number; sequenceId: number };
}

/** Takes the ack's `rewoundAfter`. */
export function withAck({ base, early }: Replay, after: number): Replay {
  // After a resume, the rewind itself can arrive before the ack.
  return { base, after, early: early && early.sequenceId <= after ? early : undefined };
}

/** Takes a message. Returns the new state, and whether the message is the copy to drop. */
export function withMessage(replay: Replay, revision: number, sequenceId: number): [Replay, boolean] {
  const { base, early } = replay;
  if (revision <= base) return [replay, false];
  if (replay.after === undefined && early && revision < early.revision && sequenceId > early.sequenceId) replay = { ...replay, after: sequenceId - 1 };
  const earlyRevision = early?.revision ?? 0;
  if (replay.after !== undefined && sequenceId > replay.after) return [replay, revision <= earlyRevision];
  if (replay.after !== undefined && !early) return [replay, true];
  return [revision > earlyRevision ? { ...replay, early: { revision, sequenceId } } : replay, false];
}
