/**
 * How far one reader has read a group with history, so that a new session can
 * continue there.
 *
 * The messages of a transaction share a revision, and so can the parts of a
 * stream. A session can be lost between them, so the next one asks for the last
 * revision again, and the cursor drops the repeats. Its states are plain data
 * for the store.
 */
import { toUtf8 } from "../base/host.js";
import type { MessageFrame } from "../wire/frames.js";
import { toPayload } from "../wire/payload.js";

const EMPTY_CHECKSUM = 0x811c9dc5;

/**
 * What is new in a message, if anything. It is a `"gap"` if history has joined
 * new parts of a stream with old ones, and the cursor does not know where the old
 * text ends. Such a message is dropped, so that no text repeats.
 */
type News = MessageFrame | "gap" | undefined;

/**
 * What a reader has received of a group. It is never changed, so an old one can
 * be stored when its message is processed.
 */
export interface Progress {
  /** The revision from which the reader has had everything. */
  readonly first: number;
  /**
   * The revision after which a rewind continues. It never lies within a joined
   * message, whose parts can't be told apart.
   */
  readonly base: number;
  readonly revision: number;
  /** A later revision that the session has had, in another group. */
  readonly seen?: number;
  /**
   * False if a part of `revision` may be missing although `base` covers it,
   * because its first message is not known.
   */
  readonly isExact: boolean;
  /** True at the start of a new epoch, whose revision is not known. */
  readonly isEpochStart?: boolean;
  /**
   * The checksums of the messages with `revision`. Counting would not do: a
   * rewind omits expired messages, and adds unechoed ones.
   */
  readonly checksums: number[];
  /** The last stream that had a message, and the number of its next part. */
  readonly streamId?: string;
  readonly nextNumber: number;
  /**
   * The text up to that part, from each part at which a rewind may begin to
   * join it.
   */
  readonly texts: { number: number; length: number; checksum: number }[];
}

/**
 * The progress when a session was lost, and which messages of the current
 * session have been found to repeat it.
 */
export interface Overlap {
  readonly progress: Progress;
  /**
   * For each checksum in `progress`, the sequence id of its repeat. A
   * redelivery after a restart is thus dropped again.
   */
  readonly repeats: (number | null)[];
  /** The first message with a later revision. No later one can overlap. */
  lastId?: number;
}

/** A first join: its revision, and the rewind that it has asked for. */
export interface Start {
  readonly revision: number;
  readonly rewind?: string;
}

/** Where a reader continues in a new session. */
export type Place = Pick<Cursor, "epoch" | "start" | "progress">;

export class Cursor {
  /** The log in which the revisions count. */
  epoch: string | undefined;
  start: Start | undefined;
  progress: Progress | undefined;
  overlap: Overlap | undefined;

  get place(): Place {
    const { epoch, progress } = this;
    return { epoch, start: progress ? undefined : this.start, progress };
  }

  set place({ epoch, start, progress }: Place) {
    this.epoch = epoch;
    this.start = start;
    this.progress = progress;
  }

  /** Takes everything up to `revision` as read. See `Progress.seen`. */
  advanceTo(revision: number, seen?: number): void {
    if (this.progress && this.progress.revision > revision) return;
    this.progress = {
      ...(this.progress ?? progressAt(revision)),
      first: 0,
      base: revision,
      revision,
      seen,
      isExact: true,
      isEpochStart: undefined,
      checksums: [],
    };
  }

  /** Forgets what was read of the old log, and continues where `epoch` began. */
  beginEpoch(epoch: string): void {
    this.epoch = epoch;
    this.progress = { ...progressAt(0), isEpochStart: true };
    this.overlap = undefined;
  }

  /** Whether `position` has another epoch than the log that was read. */
  isReplacedAt(position: string): boolean {
    return this.epoch !== undefined && this.epoch !== epochOf(position);
  }

  /**
   * Whether the log of a position continues the one that was read. A restored
   * copy uses old revisions for other messages.
   */
  isContinuedAt(position: string): boolean {
    return (
      !this.isReplacedAt(position) &&
      revisionOf(position) > (this.progress?.revision ?? 0)
    );
  }

  /** Whether accepting this message has changed `overlap`. */
  hasNoted(sequenceId: number): boolean {
    if (!this.overlap) return false;
    const { lastId, repeats } = this.overlap;
    return lastId === sequenceId || repeats.includes(sequenceId);
  }

  reset(): void {
    this.epoch = undefined;
    this.start = undefined;
    this.progress = undefined;
    this.overlap = undefined;
  }

  /** What the reader has had so far may come again. */
  expectRepeats(): void {
    this.overlap = this.progress && {
      progress: this.progress,
      repeats: this.progress.checksums.map(() => null),
    };
  }

  /** Also drops what precedes those repeats, to keep the order. */
  dropOlder(): void {
    if (!this.overlap) return;
    const progress = { ...this.overlap.progress, first: 0 };
    this.overlap = { ...this.overlap, progress };
  }

  /** Records a message. Returns it without the parts that the reader has had. */
  accept(frame: MessageFrame, revision: number): News {
    const news = this.overlap
      ? withoutOverlap(this.overlap, frame, revision)
      : frame;
    if (!news || news === "gap") return news;
    this.progress = progressAfter(this.progress, news, revision);
    return news;
  }
}

export function epochOf(position: string): string {
  return position.split(".")[0]!;
}

export function revisionOf(position: string): number {
  return Number(position.split(".")[1]);
}

/**
 * Returns a rewind that continues a reader which has had the messages up to the
 * revision `seen`. The gateway never refuses it, leaves out what this client has
 * published with `noEcho`, and says whether anything is missing.
 */
export function continuationOf(
  rewind: string,
  epoch: string,
  seen: number,
): string {
  return `${rewind}~${epoch}.${seen}`;
}

/** Returns the one continuation that brings all that these readers lack. */
export function continuationAfter(epoch: string, all: Progress[]): string {
  const base = Math.min(...all.map(({ base }) => base));
  const seen = Math.min(...all.map(({ seen, revision }) => seen ?? revision));
  // This rewind leaves out the messages that a restore has brought back.
  if (all.some(({ isEpochStart }) => isEpochStart)) {
    return continuationOf("epoch", epoch, seen);
  }
  return continuationOf(`${epoch}.${base}`, epoch, seen);
}

function progressAt(revision: number): Progress {
  return {
    first: revision,
    base: revision,
    revision,
    isExact: false,
    checksums: [],
    nextNumber: 0,
    texts: [],
  };
}

/**
 * Returns the progress that follows `previous` once the reader has received
 * `frame`.
 */
function progressAfter(
  previous: Progress | undefined,
  frame: MessageFrame,
  revision: number,
): Progress {
  let last = previous ?? progressAt(revision);
  if (revision < last.revision) {
    last = { ...progressAt(revision), first: Math.min(revision, last.first) };
  }
  const { stream } = frame;
  const parts = stream?.parts ?? 1;
  const isNextPart =
    stream?.streamId === last.streamId &&
    stream?.streamSequenceId === last.nextNumber;
  // Only messages other than parts have checksums.
  const continuesStream = isNextPart && last.checksums.length === 0;
  const isNewRevision = revision !== last.revision;

  let { base, texts } = last;
  if (isNewRevision && parts === 1) {
    base = revision - 1;
    // These begin at the first part, and after the last interruption.
    texts = texts.slice(0, 2);
  } else if (isNewRevision && !continuesStream) {
    base = last.revision;
  }
  if (stream) {
    texts = textsAfter(isNextPart ? texts : [], frame, isNewRevision);
  } else {
    // If this message expires, history joins the parts around it.
    texts = texts.slice(0, 1);
  }
  const checksums = isNewRevision ? [] : [...last.checksums];
  if (!isPart(frame)) checksums.push(checksumOf(frame));

  return {
    first: last.first,
    base,
    revision,
    isExact: last.isExact || isNewRevision,
    checksums,
    streamId: stream?.streamId ?? last.streamId,
    nextNumber: stream ? stream.streamSequenceId + parts : last.nextNumber,
    texts,
  };
}

/**
 * Appends a part to each of its stream's texts. The first part of a revision
 * also begins a text.
 */
function textsAfter(
  texts: Progress["texts"],
  frame: MessageFrame,
  isNewRevision: boolean,
): Progress["texts"] {
  if (!frame.stream || !isPart(frame) || frame.dataType !== "text") return [];
  const data = frame.data as string;
  if (isNewRevision || texts.length === 0) {
    const number = frame.stream.streamSequenceId;
    texts = [...texts, { number, length: 0, checksum: EMPTY_CHECKSUM }];
  }
  return texts.map(({ number, length, checksum }) => ({
    number,
    length: length + data.length,
    checksum: textChecksum(data, checksum),
  }));
}

/**
 * Returns what the lost session had not delivered of a message, if anything.
 */
function withoutOverlap(
  overlap: Overlap,
  frame: MessageFrame,
  revision: number,
): News {
  const { progress, repeats } = overlap;
  const { sequenceId } = frame;
  if (revision > progress.revision) {
    overlap.lastId ??= sequenceId;
    return overlap.lastId === sequenceId ? trim(progress, frame) : frame;
  }
  if (revision < progress.first) return frame;
  if (revision <= progress.base || revision < progress.revision) {
    return undefined;
  }
  if (isPart(frame)) {
    const { streamId, streamSequenceId, parts = 1 } = frame.stream!;
    return streamId === progress.streamId &&
      streamSequenceId + parts <= progress.nextNumber
      ? undefined
      : trim(progress, frame);
  }
  const checksum = checksumOf(frame);
  const index = progress.checksums.findIndex(
    (one, index) =>
      one === checksum && (repeats[index] ?? sequenceId) === sequenceId,
  );
  if (index < 0) return frame;
  repeats[index] = sequenceId;
  return undefined;
}

/**
 * Cuts off the parts that history has joined with new ones, and that the reader
 * has had.
 */
function trim(
  { streamId, nextNumber, texts }: Progress,
  frame: MessageFrame,
): News {
  const { stream } = frame;
  if (!stream || stream.streamId !== streamId) return frame;
  const parts = stream.streamSequenceId + (stream.parts ?? 1) - nextNumber;
  if (parts <= 0 || stream.streamSequenceId >= nextNumber) return frame;
  const had = texts.find(({ number }) => number === stream.streamSequenceId);
  // Part 1 may be of a job's next attempt. It starts the stream anew anyway.
  if (!had) return stream.streamSequenceId === 1 ? frame : "gap";
  const data = frame.data as string;
  // The checksum tells this stream from a later one with the same id.
  if (textChecksum(data.slice(0, had.length)) !== had.checksum) return frame;
  return {
    ...frame,
    data: data.slice(had.length),
    stream: { ...stream, streamSequenceId: nextNumber, parts },
  };
}

function isPart({ stream }: MessageFrame): boolean {
  return stream !== undefined && !stream.endOfStream;
}

/**
 * Returns a checksum that is the same in JSON and protobuf. The end of a stream
 * has no data, and is known by its id.
 */
function checksumOf(frame: MessageFrame): number {
  const { text, json, binary, protobuf } = toPayload(frame);
  const bytes = binary ?? protobuf;
  return bytes
    ? checksum(bytes)
    : textChecksum(frame.stream?.streamId ?? text ?? JSON.stringify(json));
}

function textChecksum(text: string, hash?: number): number {
  return checksum(toUtf8(text), hash);
}

/** The FNV-1a hash. `hash` is that of the preceding bytes. */
function checksum(bytes: Uint8Array, hash = EMPTY_CHECKSUM): number {
  for (const byte of bytes) hash = Math.imul(hash ^ byte, 0x01000193);
  return hash >>> 0;
}
