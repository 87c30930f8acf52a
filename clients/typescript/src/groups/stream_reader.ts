/** Puts the parts of streams together. */
import type { Metadata, StreamPosition } from "../wire/frames.js";
import type { GroupMessage } from "./inbox.js";

const STREAMS_MAX = 1_000;
const CHARACTERS_MAX = 32 * 1024 * 1024;

/** A stream as far as it has arrived. Each change makes a new object. */
export interface StreamText {
  readonly id: string;
  readonly group?: string;
  /**
   * The text parts of the current attempt. Parts of other kinds add nothing.
   */
  readonly text: string;
  readonly status: "open" | "complete" | "failed";
  /**
   * Why it has failed. If it answers a job, another attempt can follow any
   * error but `Cancelled`.
   */
  readonly error?: StreamPosition["error"];
  /**
   * True if a part is missing, or if the stream was open at a gap. A gap can
   * hide the start of another attempt, so the text may then be of several. It
   * stays true until the first part comes again, whatever the `status`.
   */
  readonly truncated: boolean;
  /**
   * Counts from 1 how often the reader has seen the text start under this id.
   * Until it changes, the text only grows.
   */
  readonly attempt: number;
  readonly metadata: Metadata;
  readonly fromUserId?: string;
  /** The position of the attempt's first message. */
  readonly position?: string;
}

interface OpenStream {
  state: StreamText;
  nextNumber: number;
  lease: number | undefined;
  /** The `gapsBefore` of the stream's last message. */
  gapsBefore: number | undefined;
}

/**
 * Follows the streams among the messages that it is given. It remembers the
 * 1,000 that were written last, with up to 32 Mi characters of the open ones. A
 * stream that it has forgotten continues as `truncated`.
 */
export class StreamReader {
  /** Keeps Vue from making a proxy, which would lack the private members. */
  readonly [Symbol.toStringTag] = "StreamReader";
  /**
   * The open ones by group, id and writer, in the order of their last messages.
   * Two users can use one id at the same time.
   */
  readonly #streams = new Map<string, OpenStream>();
  /** By group and id, because a job's attempts can have different writers. */
  readonly #attempts = new Map<string, number>();
  #characters = 0;

  /**
   * Returns the stream's new state, or `undefined` if the message is not of a
   * stream, or repeats its parts.
   */
  read({
    stream,
    group,
    data,
    metadata,
    fromUserId,
    position,
    gapsBefore,
  }: GroupMessage): StreamText | undefined {
    if (!stream) return undefined;
    const {
      streamId: id,
      streamSequenceId: number,
      parts = 1,
      lease,
      endOfStream,
      error,
    } = stream;
    const key = JSON.stringify([group, id, fromUserId]);
    const known = this.#streams.get(key);
    // Another attempt can begin unseen and without a gap, while the server has
    // removed the session from the group.
    const open = number > 1 && known?.lease === lease ? known : undefined;
    if (open && !endOfStream && number + parts <= open.nextNumber) {
      return undefined;
    }

    const continued = open && number >= open.nextNumber ? open : undefined;
    const attempt =
      continued?.state.attempt ??
      this.#countAttempt(JSON.stringify([group, id]));
    let status: StreamText["status"] = "open";
    if (endOfStream) status = error ? "failed" : "complete";
    const before = continued?.state ?? {
      id,
      group,
      text: "",
      truncated: false,
      attempt,
      metadata,
      fromUserId,
      position,
    };
    const followsDirectly = continued
      ? number === continued.nextNumber && gapsBefore === continued.gapsBefore
      : number === 1;
    const state: StreamText = {
      ...before,
      text: before.text + (data.text ?? ""),
      truncated: before.truncated || !followsDirectly,
      status,
      error,
    };
    const nextNumber = number + parts;
    if (endOfStream) this.#forget(key);
    else this.#remember(key, { state, nextNumber, lease, gapsBefore });
    return state;
  }

  /**
   * Truncates the open streams, and returns their new states. After a gap,
   * `read` does so by itself, but only when a stream has another message.
   */
  truncateOpen(): StreamText[] {
    const states: StreamText[] = [];
    for (const open of this.#streams.values()) {
      if (open.state.truncated) continue;
      open.state = { ...open.state, truncated: true };
      states.push(open.state);
    }
    return states;
  }

  #countAttempt(key: string): number {
    const attempt = (this.#attempts.get(key) ?? 0) + 1;
    this.#attempts.delete(key);
    this.#attempts.set(key, attempt);
    if (this.#attempts.size > STREAMS_MAX) {
      this.#attempts.delete(this.#attempts.keys().next().value!);
    }
    return attempt;
  }

  #remember(key: string, open: OpenStream): void {
    this.#forget(key);
    this.#streams.set(key, open);
    this.#characters += open.state.text.length;
    while (
      this.#streams.size > STREAMS_MAX ||
      this.#characters > CHARACTERS_MAX
    ) {
      this.#forget(this.#streams.keys().next().value!);
    }
  }

  #forget(key: string): void {
    this.#characters -= this.#streams.get(key)?.state.text.length ?? 0;
    this.#streams.delete(key);
  }
}
