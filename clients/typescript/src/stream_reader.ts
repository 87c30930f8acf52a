/** Puts the parts of streams together. */
import type { Metadata, StreamPosition } from "./frames.js";
import type { GroupMessage } from "./inbox.js";

const STREAMS_MAX = 1_000;
const CHARACTERS_MAX = 32 * 1024 * 1024;

/** A stream as far as it has arrived. Each change makes a new object. */
export interface StreamText {
  readonly id: string;
  readonly group?: string;
  /** The text parts of the current attempt. Parts of other kinds add nothing. */
  readonly text: string;
  readonly status: "open" | "complete" | "failed";
  /** Why it has failed. If it answers a job, another attempt can follow any error but `Cancelled`. */
  readonly error?: StreamPosition["error"];
  /** True if the beginning of the text is missing, or any other part of it. */
  readonly truncated: boolean;
  /** Counts from 1 how often the reader has seen the text start under this id. Until it changes, the text only grows. */
  readonly attempt: number;
  readonly metadata: Metadata;
  readonly fromUserId?: string;
  /** The position of the attempt's first message. */
  readonly position?: string;
}

/**
 * Follows the streams among the messages that it is given. It remembers the 1,000 that were written last, with up to 32 Mi
 * characters of the open ones. A stream that it has forgotten continues as `truncated`.
 */
export class StreamReader {
  /** By group and id, in the order of their last messages. */
  readonly #streams = new Map<string, { state: StreamText; nextNumber: number }>();
  #characters = 0;

  /** Returns the stream's new state, or `undefined` if the message is not of a stream, or repeats its parts. */
  read({ stream, group, data, metadata, fromUserId, position }: GroupMessage): StreamText | undefined {
    if (!stream) return undefined;
    const { streamId: id, streamSequenceId: number, parts = 1, endOfStream, error } = stream;
    const key = JSON.stringify([group, id]);
    const last = this.#streams.get(key);
    const open = number > 1 && last?.state.status === "open" ? last : undefined;
    if (open && !endOfStream && number + parts <= open.nextNumber) return undefined;

    const continued = open && number >= open.nextNumber ? open : undefined;
    const attempt = (last?.state.attempt ?? 0) + 1;
    let status: StreamText["status"] = "open";
    if (endOfStream) status = error ? "failed" : "complete";
    const before = continued?.state ?? { id, group, text: "", truncated: false, attempt, metadata, fromUserId, position };
    const state: StreamText = {
      ...before,
      text: before.text + (data.text ?? ""),
      truncated: before.truncated || number !== (continued?.nextNumber ?? 1),
      status,
      error,
    };
    // A stream that has ended is remembered only to count its attempts.
    this.#remember(key, endOfStream ? { ...state, text: "" } : state, number + parts);
    return state;
  }

  #remember(key: string, state: StreamText, nextNumber: number): void {
    this.#forget(key);
    this.#streams.set(key, { state, nextNumber });
    this.#characters += state.text.length;
    while (this.#streams.size > STREAMS_MAX || this.#characters > CHARACTERS_MAX) this.#forget(this.#streams.keys().next().value!);
  }

  #forget(key: string): void {
    this.#characters -= this.#streams.get(key)?.state.text.length ?? 0;
    this.#streams.delete(key);
  }
}
