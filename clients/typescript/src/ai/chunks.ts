/** Turns the states of a turn into the chunks of a response. It does no I/O. */
import type { UIMessageChunk } from "ai";

import { newAbortError } from "../base/host.js";
import { GAP } from "../react/entries.js";
import { AnswerError } from "./errors.js";
import { isAwaited, type Turn } from "./turns.js";

type Finish = UIMessageChunk & { type: "finish" };

/**
 * The chunks of one response. It remembers how much of the answer it has given
 * out.
 */
export class Chunks {
  readonly #answerId: string;
  readonly #replacesAttempts: boolean;
  #hasStarted = false;
  /** The chunks of the attempt that is being given out, and how many are. */
  #given?: { chunks: readonly UIMessageChunk[]; count: number };
  #finishReason: Finish["finishReason"];
  /** The names of the tools whose input is being given out, by call. */
  readonly #openCalls = new Map<string, string>();

  constructor(answerId: string, replacesAttempts: boolean) {
    this.#answerId = answerId;
    this.#replacesAttempts = replacesAttempts;
  }

  /**
   * Returns the next chunk, or `undefined` if nothing has changed. `finish` is
   * the last. Throws if the answer has ended without being complete.
   */
  next(turn: Turn | undefined): UIMessageChunk | undefined {
    // The question, or an earlier one, was asked again.
    if (!turn) throw abortError();
    const { answer, status } = turn;
    if (this.#given && this.#given.chunks !== answer?.chunks) {
      if (status === "stopped") throw abortError();
      if (!this.#replacesAttempts) return this.#fail(new AnswerError("Stale"));
      this.#given = undefined;
      this.#finishReason = undefined;
      this.#openCalls.clear();
    }
    const count = this.#given?.count ?? 0;
    const hasMore = answer !== undefined && count < answer.chunkCount;
    if (!this.#hasStarted && (hasMore || status === "complete")) {
      this.#hasStarted = true;
      return { type: "start", messageId: this.#answerId };
    }
    if (!hasMore) return isAwaited(turn) ? undefined : this.#end(turn);

    this.#given = { chunks: answer.chunks, count: count + 1 };
    const chunk = answer.chunks[count]!;
    if (chunk.type === "tool-input-start") {
      this.#openCalls.set(chunk.toolCallId, chunk.toolName);
    } else if ("toolCallId" in chunk && chunk.type !== "tool-input-delta") {
      this.#openCalls.delete(chunk.toolCallId);
    }
    // The SDK changes the data parts that it is given.
    if (chunk.type !== "finish") return { ...chunk };
    // The attempt can still fail after the model has finished.
    this.#finishReason = chunk.finishReason;
    return { type: "message-metadata", messageMetadata: chunk.messageMetadata };
  }

  #end({ status, stream, answer }: Turn): UIMessageChunk {
    if (status === "stopped") throw abortError();
    if (status === "failed") {
      if (answer?.error) throw answer.error;
      const { name, message } = stream?.error ?? GAP;
      return this.#fail(new AnswerError(name, message));
    }
    return {
      type: "finish",
      finishReason: this.#finishReason,
      messageMetadata: { status, truncated: stream?.truncated },
    };
  }

  /**
   * Ends an open tool call, and throws once there is none. Version 6 of `useChat`
   * would add the next attempt to a message that has one, instead of replacing it.
   */
  #fail(error: AnswerError): UIMessageChunk {
    const [call] = this.#openCalls;
    if (!call) throw error;
    const [toolCallId, toolName] = call;
    this.#openCalls.delete(toolCallId);
    return {
      type: "tool-input-error",
      toolCallId,
      toolName,
      input: undefined,
      errorText: error.message,
    };
  }
}

/** `useChat` takes this for a Stop, and not for a failure. */
export function abortError(): Error {
  return newAbortError("the answer is no longer read");
}
