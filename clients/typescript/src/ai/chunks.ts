/**
 * Turns the states of an answer into the chunks of the AI SDK. It does no I/O.
 */
import type { UIMessageChunk } from "ai";

import { GAP } from "../react/entries.js";
import { AnswerError } from "./errors.js";
import { isAwaited, textOf, type Turn } from "./turns.js";

/**
 * The chunks of one response. It remembers how much of the answer it has given
 * out.
 */
export class Chunks {
  readonly #answerId: string;
  readonly #replacesAttempts: boolean;
  #hasStarted = false;
  #hasEndedText = false;
  /** The text part that is being written. */
  #part?: { id: string; length: number };

  constructor(answerId: string, replacesAttempts: boolean) {
    this.#answerId = answerId;
    this.#replacesAttempts = replacesAttempts;
  }

  /**
   * Returns the next chunk, or `undefined` if nothing has changed. Throws if
   * the answer has ended without being complete.
   */
  next(turn: Turn | undefined): UIMessageChunk | undefined {
    // The question was asked again, and has another answer now.
    if (!turn) throw abortError();
    const { stream, status } = turn;
    const text = textOf(turn);
    const id = String(stream?.attempt);
    const hasRestarted =
      this.#part && (this.#part.id !== id || text.length < this.#part.length);
    if (hasRestarted) {
      if (status === "stopped") throw abortError();
      if (!this.#replacesAttempts) throw new AnswerError("Stale");
      this.#part = undefined;
    }
    if (!this.#hasStarted && (text || status === "complete")) {
      this.#hasStarted = true;
      return { type: "start", messageId: this.#answerId };
    }
    if (text && !this.#part) {
      this.#part = { id, length: 0 };
      return { type: "text-start", id };
    }
    if (this.#part && text.length > this.#part.length) {
      const delta = text.slice(this.#part.length);
      this.#part.length = text.length;
      return { type: "text-delta", id, delta };
    }
    return isAwaited(turn) ? undefined : this.#end(turn);
  }

  #end({ status, stream }: Turn): UIMessageChunk {
    if (status === "stopped") throw abortError();
    if (status === "failed") {
      const { name, message } = stream?.error ?? GAP;
      throw new AnswerError(name, message);
    }
    if (this.#part && !this.#hasEndedText) {
      this.#hasEndedText = true;
      return { type: "text-end", id: this.#part.id };
    }
    return {
      type: "finish",
      messageMetadata: { status, truncated: stream?.truncated },
    };
  }
}

/** `useChat` takes this for a Stop, and not for a failure. */
export function abortError(): DOMException {
  return new DOMException("the answer is no longer read", "AbortError");
}
