/**
 * How far one reader has read a group with history, so that a new session can continue there.
 *
 * The messages of a transaction share a revision, and so can the parts of a stream. A session can be lost between them, so the
 * next one asks for the last revision again, and the cursor drops the repeats. Its states are plain data for the store.
 */
import type { MessageFrame } from "./frames.js";
import { toPayload } from "./payload.js";

const EMPTY_CHECKSUM = 0x811c9dc5;

/** The point up to which a reader has received a group. A place is never changed, so an old one can be stored when its message is processed. */
export interface Place {
  /** The revision from which the reader has had everything. */
  readonly first: number;
  /** The revision after which a rewind continues. It never lies within a joined message, whose parts can't be told apart. */
  readonly base: number;
  readonly revision: number;
  /** False if a part of `revision` may be missing although `base` covers it, because its first message is not known. */
  readonly isExact: boolean;
  /** The checksums of the messages with `revision`. Counting would not do: a rewind omits expired messages, and adds unechoed ones. */
  readonly checksums: number[];
  /** The stream of the last message, and the number of its next part. */
  readonly streamId?: string;
  readonly nextNumber: number;
  /** The text up to that part, from each part at which a rewind may begin to join it. */
  readonly texts: { number: number; length: number; checksum: number }[];
}

/** The place at which a session was lost, and which messages of the current session have been found to repeat it. */
export interface Overlap {
  readonly place: Place;
  /** For each of the place's checksums, the sequence id of its repeat. A redelivery after a restart is thus dropped again. */
  readonly repeats: (number | null)[];
  /** The first message with a later revision. No later one can overlap. */
  lastId?: number;
}

export class Cursor {
  /** The log in which the revisions count. */
  epoch: string | undefined;
  place: Place | undefined;
  overlap: Overlap | undefined;

  /** Takes everything up to `revision` as read. */
  advanceTo(revision: number): void {
    if (this.place && this.place.revision > revision) return;
    this.place = {
      ...(this.place ?? placeAt(revision)),
      first: 0,
      base: revision,
      revision,
      isExact: true,
      checksums: [],
    };
  }

  /** Whether the log of a position continues the one that was read. A restored copy uses old revisions for other messages. */
  isContinuedAt(position: string): boolean {
    return (
      epochOf(position) === (this.epoch ?? epochOf(position)) &&
      revisionOf(position) > (this.place?.revision ?? 0)
    );
  }

  reset(): void {
    this.epoch = this.place = this.overlap = undefined;
  }

  onSessionLost(): void {
    this.overlap = this.place && {
      place: this.place,
      repeats: this.place.checksums.map(() => null),
    };
  }

  /** Records a message. Returns it without the parts that the reader has had, or nothing if it has had all of it. */
  accept(frame: MessageFrame, revision: number): MessageFrame | undefined {
    const news = this.overlap
      ? withoutOverlap(this.overlap, frame, revision)
      : frame;
    if (news) this.place = placeAfter(this.place, news, revision);
    return news;
  }
}

export function epochOf(position: string): string {
  return position.split(".")[0]!;
}

export function revisionOf(position: string): number {
  return Number(position.split(".")[1]);
}

/** The rewind that follows a revision. Only this form, with the number of a message, may bring more than 1,000. */
export function rewindAfter(epoch: string, revision: number): string {
  return `${epoch}.${revision}.${2 ** 32 - 1}`;
}

function placeAt(revision: number): Place {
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

/** Returns the place that follows `last` once the reader has received `frame`. */
function placeAfter(
  last: Place | undefined,
  frame: MessageFrame,
  revision: number,
): Place {
  const { stream, dataType } = frame;
  if (!last || revision < last.revision)
    last = {
      ...placeAt(revision),
      first: Math.min(revision, last?.first ?? revision),
    };
  const parts = stream?.parts ?? 1;
  const continues =
    stream?.streamId === last.streamId &&
    stream?.streamSequenceId === last.nextNumber;
  const isNewRevision = revision !== last.revision;
  let { base, texts, checksums } = last;
  if (isNewRevision && parts === 1) {
    base = revision - 1;
    texts = texts.slice(0, 1);
  } else if (isNewRevision && !continues) {
    base = last.revision;
  }
  if (isNewRevision) checksums = [];
  if (!isPart(frame)) checksums = [...checksums, checksumOf(frame)];

  const isText = stream && isPart(frame) && dataType === "text";
  if (!continues || !isText) texts = [];
  if (isText) {
    const data = frame.data as string;
    if (isNewRevision || texts.length === 0)
      texts = [
        ...texts,
        {
          number: stream.streamSequenceId,
          length: 0,
          checksum: EMPTY_CHECKSUM,
        },
      ];
    texts = texts.map(({ number, length, checksum }) => ({
      number,
      length: length + data.length,
      checksum: textChecksum(data, checksum),
    }));
  }
  const nextNumber = stream ? stream.streamSequenceId + parts : 0;
  return {
    first: last.first,
    base,
    revision,
    isExact: last.isExact || isNewRevision,
    checksums,
    streamId: stream?.streamId,
    nextNumber,
    texts,
  };
}

/** Returns what the lost session had not delivered of a message, if anything. */
function withoutOverlap(
  overlap: Overlap,
  frame: MessageFrame,
  revision: number,
): MessageFrame | undefined {
  const { place, repeats } = overlap;
  const { sequenceId } = frame;
  if (revision > place.revision) {
    overlap.lastId ??= sequenceId;
    return overlap.lastId === sequenceId ? trim(place, frame) : frame;
  }
  if (revision < place.first) return frame;
  if (revision <= place.base || revision < place.revision) return undefined;
  if (isPart(frame)) {
    const { streamId, streamSequenceId, parts = 1 } = frame.stream!;
    return streamId === place.streamId &&
      streamSequenceId + parts <= place.nextNumber
      ? undefined
      : trim(place, frame);
  }
  const checksum = checksumOf(frame);
  const index = place.checksums.findIndex(
    (one, index) =>
      one === checksum && (repeats[index] ?? sequenceId) === sequenceId,
  );
  if (index < 0) return frame;
  repeats[index] = sequenceId;
  return undefined;
}

/** Cuts off the parts that history has joined with new ones, and that the reader has had. */
function trim(
  { streamId, nextNumber, texts }: Place,
  frame: MessageFrame,
): MessageFrame {
  const { stream } = frame;
  if (!stream || stream.streamId !== streamId) return frame;
  const parts = stream.streamSequenceId + (stream.parts ?? 1) - nextNumber;
  const had = texts.find(({ number }) => number === stream.streamSequenceId);
  const data = frame.data as string;
  // The checksum tells this stream from a later one with the same id.
  if (
    parts <= 0 ||
    !had ||
    textChecksum(data.slice(0, had.length)) !== had.checksum
  )
    return frame;
  return {
    ...frame,
    data: data.slice(had.length),
    stream: { ...stream, streamSequenceId: nextNumber, parts },
  };
}

function isPart({ stream }: MessageFrame): boolean {
  return stream !== undefined && !stream.endOfStream;
}

/** Returns a checksum that is the same in JSON and protobuf. The end of a stream has no data, and is known by its id. */
function checksumOf(frame: MessageFrame): number {
  const { text, json, binary, protobuf } = toPayload(frame);
  const bytes = binary ?? protobuf;
  return bytes
    ? checksum(bytes)
    : textChecksum(frame.stream?.streamId ?? text ?? JSON.stringify(json));
}

function textChecksum(text: string, hash?: number): number {
  return checksum(new TextEncoder().encode(text), hash);
}

/** The FNV-1a hash. `hash` is that of the preceding bytes. */
function checksum(bytes: Uint8Array, hash = EMPTY_CHECKSUM): number {
  for (const byte of bytes) hash = Math.imul(hash ^ byte, 0x01000193);
  return hash >>> 0;
}
