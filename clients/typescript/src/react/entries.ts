/**
 * A group's messages as a list to render, in which a stream is one entry. It
 * does no I/O.
 */
import {
  type GroupMessage,
  type Payload,
  StreamReader,
  type StreamText,
} from "../index.js";

/**
 * Beyond this, each new entry pushes the oldest out, and scrolling back ends.
 */
export const ENTRIES_MAX = 10_000;

/**
 * One item in the `messages` of {@link useMessages}: either an ordinary
 * message, which has `data`, or a whole stream, which has `stream`. An entry
 * that has not changed stays the same object, so you can use `memo`.
 */
export type Entry<Json = any> = Pick<
  GroupMessage,
  "metadata" | "fromUserId" | "revision" | "position"
> & {
  /**
   * A value for React's `key`. It stays the same while a stream grows, and when
   * another attempt replaces the stream.
   */
  readonly key: number;
  /**
   * True in the first new entry after a gap: messages may be missing before
   * this entry. Show a notice there.
   */
  readonly gapBefore: boolean;
} & (
    | {
        /** The content of an ordinary message. */
        readonly data: Payload<Json>;
        /** Absent in an ordinary message. */
        readonly stream?: undefined;
        /** Absent in an ordinary message. */
        readonly dataParts?: undefined;
      }
    | {
        /** Absent in a stream. */
        readonly data?: undefined;
        /** The stream's text so far, and its status. */
        readonly stream: StreamText;
        /**
         * The stream's parts that are not text. Each attempt has one array,
         * which grows in place.
         */
        readonly dataParts: readonly DataPart<Json>[];
      }
  );

/** A part of a stream that is not text, such as an AI model's tool call. */
export interface DataPart<Json = any> {
  /** The content of the part. */
  readonly data: Payload<Json>;
  /** The length of the stream's text before this part. */
  readonly textLength: number;
}

/**
 * The error of a stream whose further messages the page may have missed. The
 * gateway has no error of this name.
 */
export const GAP = {
  name: "Gap",
  message: "the page may have missed parts of the stream",
};

let lastKey = 0;

/** True if no other attempt can follow. */
export function isFinal({ status, error }: StreamText): boolean {
  return status === "complete" || error?.name === "Cancelled";
}

/**
 * The list of one group. Live messages are added at its end, and pages of
 * history at its beginning.
 */
export class Entries {
  readonly #reader = new StreamReader();
  /** By key, oldest first. */
  #entries = new Map<number, Entry>();
  /**
   * The keys of the streams that can still change, by id. Several users can
   * write under one id.
   */
  readonly #unfinished = new Map<string, number[]>();
  #gapAfter = 0;
  /** The `gapsBefore` of the message that began the newest entry. */
  #gapsBefore = 0;
  /** The result of `list`, until the next change. */
  #list: readonly Entry[] | undefined;

  /** The entries up to this key were there before the last gap. */
  get gapAfter(): number {
    return this.#gapAfter;
  }

  get size(): number {
    return this.#entries.size;
  }

  list(): readonly Entry[] {
    this.#list ??= [...this.#entries.values()];
    return this.#list;
  }

  /** Returns true if the oldest entry had to go. */
  add(message: GroupMessage): boolean {
    const { data, metadata, fromUserId } = message;
    if (!message.stream) {
      return this.#set({ ...this.#begin(message), data, metadata, fromUserId });
    }
    const stream = this.#reader.read(message);
    if (!stream) return false;

    const earlier = this.#replacedBy(stream);
    // A stream keeps the key and the place of its first part.
    const { key, gapBefore, revision, position } =
      earlier ?? this.#begin(message);
    this.#setUnfinished(stream.id, key, !isFinal(stream));
    return this.#set({
      key,
      gapBefore,
      stream,
      dataParts: addDataPart(earlier, stream, data),
      metadata: stream.metadata,
      fromUserId: stream.fromUserId,
      revision,
      position,
    });
  }

  /**
   * Notes that messages are missing from here on. A stream whose end may be
   * among them fails, until another part of it arrives.
   */
  addGap(): void {
    this.#gapAfter = lastKey;
    for (const entry of this.list()) {
      if (entry.stream && !isFinal(entry.stream)) this.#set(truncate(entry));
    }
  }

  /** Returns the position before which to read the next older page. */
  before(): string | undefined {
    return this.list().find(({ position }) => position)?.position;
  }

  /**
   * Puts the messages of a listing in front, except for the beginnings of the
   * list's streams. Returns the number of new entries.
   *
   * A stream that is unfinished in the listing fails as at a gap. Its later parts
   * may never come, because a rewind leaves out a stream that does not fit.
   */
  prepend(messages: GroupMessage[]): number {
    const page = new Entries();
    for (const message of messages) page.add(message);
    const known = this.list();
    const knownStreams = new Set(known.map(({ stream }) => stream?.id));

    const older: Entry[] = [];
    for (const entry of page.list()) {
      const { stream } = entry;
      if (stream && !isFinal(stream)) {
        // It is the known stream with this id, or one of its failed attempts.
        if (knownStreams.has(stream.id)) continue;
        this.#setUnfinished(stream.id, entry.key, true);
      }
      const isUnfinished =
        stream?.status === "open" || stream?.error?.name === "Stale";
      older.push(isUnfinished ? truncate(entry) : entry);
    }
    const all = [...older, ...known].slice(-ENTRIES_MAX);
    this.#entries = new Map(all.map((entry) => [entry.key, entry]));
    this.#list = undefined;
    return all.length - known.length;
  }

  /** Returns what a new entry keeps from its first message. */
  #begin(
    message: GroupMessage,
  ): Pick<Entry, "key" | "gapBefore" | "revision" | "position"> {
    const { gapsBefore = 0, revision, position } = message;
    const gapBefore = gapsBefore > this.#gapsBefore;
    this.#gapsBefore = gapsBefore;
    return { key: ++lastKey, gapBefore, revision, position };
  }

  /**
   * Returns the entry of the same writer, or else a failed one, because another
   * worker may make a job's next attempt.
   */
  #replacedBy({ id, fromUserId }: StreamText): Entry | undefined {
    const entries = (this.#unfinished.get(id) ?? []).flatMap(
      (key) => this.#entries.get(key) ?? [],
    );
    return (
      entries.find((entry) => entry.fromUserId === fromUserId) ??
      entries.find(({ stream }) => stream?.status === "failed")
    );
  }

  #setUnfinished(id: string, key: number, isUnfinished: boolean): void {
    const keys = (this.#unfinished.get(id) ?? []).filter(
      (other) => other !== key,
    );
    if (isUnfinished) keys.push(key);
    if (keys.length > 0) this.#unfinished.set(id, keys);
    else this.#unfinished.delete(id);
  }

  #set(entry: Entry): boolean {
    this.#list = undefined;
    this.#entries.set(entry.key, entry);
    if (this.#entries.size <= ENTRIES_MAX) return false;
    const { key, stream } = this.#entries.values().next().value!;
    this.#entries.delete(key);
    if (stream) this.#setUnfinished(stream.id, key, false);
    return true;
  }
}

/** Returns a stream's entry as failed with `GAP`. */
function truncate(entry: Entry): Entry {
  if (!entry.stream) return entry;
  const { stream } = entry;
  // The next attempt starts anew, so what a stale one has is no part of the
  // answer.
  const isStale = stream.error?.name === "Stale";
  return {
    ...entry,
    dataParts: isStale ? [] : entry.dataParts,
    stream: {
      ...stream,
      text: isStale ? "" : stream.text,
      status: "failed",
      error: GAP,
      truncated: true,
    },
  };
}

/** Returns the data parts of the attempt that `data` has brought to `stream`. */
function addDataPart(
  earlier: Entry | undefined,
  stream: StreamText,
  data: Payload,
): DataPart[] {
  // The count alone would not do, because a page of history has its own.
  const isSameAttempt =
    earlier?.stream?.attempt === stream.attempt &&
    earlier.stream.position === stream.position;
  const parts = isSameAttempt ? (earlier.dataParts as DataPart[]) : [];
  if (data.text === undefined) {
    parts.push({ data, textLength: stream.text.length });
  }
  return parts;
}
