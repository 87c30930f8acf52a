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
  /** True if the beginning of the text is missing, or any other part of it. */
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
  readonly #streams = new Map<
    string,
    { state: StreamText; nextNumber: number }
  >();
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
  }: GroupMessage): StreamText | undefined {
    if (!stream) return undefined;
    const {
      streamId: id,
      streamSequenceId: number,
      parts = 1,
      endOfStream,
      error,
    } = stream;
    const key = JSON.stringify([group, id, fromUserId]);
    const open = number > 1 ? this.#streams.get(key) : undefined;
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
    const state: StreamText = {
      ...before,
      text: before.text + (data.text ?? ""),
      truncated: before.truncated || number !== (continued?.nextNumber ?? 1),
      status,
      error,
    };
    if (endOfStream) this.#forget(key);
    else this.#remember(key, state, number + parts);
    return state;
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

  #remember(key: string, state: StreamText, nextNumber: number): void {
    this.#forget(key);
    this.#streams.set(key, { state, nextNumber });
    this.#characters += state.text.length;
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
