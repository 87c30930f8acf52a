/** Puts the parts of streams together. */
import type { Metadata, StreamPosition } from "../wire/frames.js";
import type { GroupMessage } from "./inbox.js";

const STREAMS_MAX = 1_000;
const CHARACTERS_MAX = 32 * 1024 * 1024;

/**
 * A stream (a message that arrives in parts), as far as it has arrived. Each
 * change creates a new object. You have the whole text only if `status` is
 * `complete` and `truncated` is false.
 */
export interface StreamText {
  /** The id of the stream. */
  readonly id: string;
  /** The group to which the stream is written. */
  readonly group?: string;
  /**
   * The text of the current attempt so far. Parts that are not text add
   * nothing.
   */
  readonly text: string;
  /**
   * `open` while the stream is being written, and then `complete` or `failed`.
   */
  readonly status: "open" | "complete" | "failed";
  /**
   * Why the stream has failed. If the stream answers a job, another attempt can
   * follow any error except `Cancelled`.
   */
  readonly error?: StreamPosition["error"];
  /**
   * True if a part is missing, or if the client reported a gap (missed
   * messages) while the stream was open. A gap can hide the start of another
   * attempt, so `text` may then mix several attempts. Whatever the `status`,
   * the value stays true until the stream's first part arrives again.
   */
  readonly truncated: boolean;
  /**
   * How many times the reader has seen a text start under this id, from 1. The
   * number grows when a worker retries the job, and `text` then starts again.
   * While the number stays the same, `text` only grows.
   */
  readonly attempt: number;
  /** The metadata that the writer has given to the stream. */
  readonly metadata: Metadata;
  /** The writer's user id, if the writer has one. */
  readonly fromUserId?: string;
  /** The position of this attempt's first message in the group's history. */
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
 * Joins the parts of streams into texts. Use a reader to handle ordinary
 * messages and streams in one loop. If you need only the streams,
 * {@link Group.streams} is simpler.
 *
 * A reader remembers the 1,000 streams that were written last, and up to 32 Mi
 * (about 33 million) characters of open streams. If a forgotten stream
 * continues, the reader marks it as `truncated`.
 *
 * @example
 * ```ts
 * import { StreamReader } from "oncewire-client";
 *
 * const reader = new StreamReader();
 * for await (const message of client.group("chat")) {
 *   if (message.stream) console.log(reader.read(message)?.text);
 *   else console.log(message.data.text);
 * }
 * ```
 */
export class StreamReader {
  /**
   * Keeps Vue from making a proxy, which would lack the private members.
   *
   * @internal
   */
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
   * Adds a message to its stream.
   *
   * @returns The stream so far, or `undefined` if the message belongs to no
   * stream, or only repeats parts that the reader already has.
   *
   * @example
   * ```ts
   * import { StreamReader } from "oncewire-client";
   *
   * const reader = new StreamReader();
   * for await (const message of client.group("chat")) {
   *   const stream = reader.read(message);
   *   if (stream?.status === "complete") console.log(stream.text);
   * }
   * ```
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
    // The start of another attempt may be missing.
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
   * Marks all open streams as `truncated`. Call this method after a gap (missed
   * messages) to update your view at once. `read` also notices a gap, but only
   * when a stream's next message arrives.
   *
   * @returns The new states of the streams that were not truncated before.
   *
   * @example
   * ```ts
   * import { StreamReader } from "oncewire-client";
   *
   * const reader = new StreamReader();
   * client.on("gap", ({ group }) => {
   *   if (group !== "chat") return; // This reader reads only that group.
   *   for (const { id } of reader.truncateOpen()) console.log(id);
   * });
   * ```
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
