/**
 * One attempt at an answer, as UI chunks and as the message that the AI SDK
 * makes of them. It does no I/O.
 */
import {
  asSchema,
  readUIMessageStream,
  type UIMessage,
  type UIMessageChunk,
  uiMessageChunkSchema,
} from "ai";

import type { StreamText } from "../index.js";
import type { DataPart } from "../react/entries.js";
import { AnswerError } from "./errors.js";

/** The key in a message's metadata by which `Assembler` sees its progress. */
const MARK = "oncewire.mark";

/** The property that holds the text, for each chunk that can be joined. */
const DELTAS = new Map([
  ["text-delta", "delta"],
  ["reasoning-delta", "delta"],
  ["tool-input-delta", "inputTextDelta"],
]);

/** An attempt as far as it has arrived. Each change makes a new object. */
export interface Answer {
  readonly stream: StreamText;
  /** The same array for the whole attempt. It only grows. */
  readonly chunks: readonly UIMessageChunk[];
  /** How many of `chunks` belong to this state. */
  readonly chunkCount: number;
  /** Absent while the stream has only text. */
  readonly message?: UIMessage<any>;
  /** The error of an `error` chunk, or why a part can't be shown. */
  readonly error?: Error;
}

/** Follows one attempt. Calls of `update` must not overlap. */
export class Attempt {
  readonly #dataParts: readonly DataPart[];
  readonly #chunks: UIMessageChunk[] = [];
  #answer: Answer | undefined;
  #assembler: Assembler | undefined;
  #textLength = 0;
  #dataCount = 0;
  /** The text part that text continues, and whether it has no `text-start`. */
  #textPart: { id: string; isImplied: boolean } | undefined;

  constructor(dataParts: readonly DataPart[]) {
    this.#dataParts = dataParts;
  }

  /**
   * Returns the answer for this state of the stream: at once if it has only
   * text, and otherwise as a promise, which never rejects.
   */
  update(stream: StreamText): Answer | Promise<Answer> {
    if (this.#answer?.stream === stream) return this.#answer;
    if (this.#answer?.error) return this.#keep({ ...this.#answer, stream });
    const added = this.#read(stream);
    if (this.#dataCount > 0) return this.#assemble(stream, added);
    const chunks = this.#chunks;
    chunks.push(...added);
    return this.#keep({ stream, chunks, chunkCount: chunks.length });
  }

  #keep(answer: Answer): Answer {
    this.#answer = answer;
    return answer;
  }

  /**
   * Returns the chunks that are new in the stream. Those from data parts have
   * yet to be validated.
   */
  #read({ text, status }: StreamText): any[] {
    const added: any[] = [];
    for (const { textLength, data } of this.#dataParts.slice(this.#dataCount)) {
      // The list can be ahead of this state of the stream.
      if (textLength > text.length) break;
      this.#addText(added, text, textLength);
      this.#addChunk(added, data.json);
      this.#dataCount++;
    }
    this.#addText(added, text, text.length);
    if (status === "complete") this.#endImpliedText(added);
    return added;
  }

  #addText(added: any[], text: string, end: number): void {
    const delta = text.slice(this.#textLength, end);
    if (!delta) return;
    if (!this.#textPart) {
      this.#textPart = { id: `oncewire.${this.#textLength}`, isImplied: true };
      added.push({ type: "text-start", id: this.#textPart.id });
    }
    this.#textLength = end;
    join(added, { type: "text-delta", id: this.#textPart.id, delta });
  }

  #addChunk(added: any[], chunk: any): void {
    this.#endImpliedText(added);
    const { type, id } = chunk ?? {};
    if (type === "text-start" || type === "text-delta") {
      this.#textPart = { id, isImplied: false };
    } else if (type === "text-end" && id === this.#textPart?.id) {
      this.#textPart = undefined;
    }
    // The answer keeps the id that its question has given it.
    join(added, type === "start" ? { ...chunk, messageId: undefined } : chunk);
  }

  #endImpliedText(added: any[]): void {
    if (!this.#textPart?.isImplied) return;
    added.push({ type: "text-end", id: this.#textPart.id });
    this.#textPart = undefined;
  }

  async #assemble(stream: StreamText, added: unknown[]): Promise<Answer> {
    const chunks = this.#chunks;
    let error: Error | undefined;
    for (const chunk of added) {
      error = await errorOf(chunk);
      if (error) break;
      chunks.push(chunk as UIMessageChunk);
    }
    this.#assembler ??= new Assembler();
    const { message, failure } = await this.#assembler.catchUp(chunks);
    let chunkCount = chunks.length;
    if (failure) {
      chunkCount = this.#answer?.chunkCount ?? 0;
      const code = stream.truncated ? "Gap" : "Unsupported";
      error = new AnswerError(code, failure.message);
    }
    return this.#keep({ stream, chunks, chunkCount, message, error });
  }
}

/** Returns the error with which a chunk ends its answer, if it does. */
async function errorOf(chunk: any): Promise<Error | undefined> {
  const result = await asSchema(uiMessageChunkSchema).validate?.(chunk);
  if (!result?.success) {
    return new AnswerError(
      "Unsupported",
      `a part is neither text nor a valid UI chunk of this page's AI SDK (its type is ${JSON.stringify(chunk?.type)})`,
    );
  }
  return chunk.type === "error" ? new Error(chunk.errorText) : undefined;
}

/**
 * Adds a chunk, or its text to the delta before it. The SDK copies the whole
 * message for each chunk, which would make the reload of a long answer slow.
 */
function join(chunks: any[], chunk: any): void {
  const last = chunks.at(-1);
  const key = DELTAS.get(chunk?.type);
  if (key && differOnlyInText(last, chunk, key)) {
    chunks[chunks.length - 1] = { ...last, [key]: last[key] + chunk[key] };
  } else {
    chunks.push(chunk);
  }
}

/** True if both chunks have a text in `key`, and are otherwise equal. */
function differOnlyInText(one: any, other: any, key: string): boolean {
  if (typeof one?.[key] !== "string") return false;
  if (typeof other[key] !== "string") return false;
  const restOf = (chunk: any) => JSON.stringify({ ...chunk, [key]: "" });
  return restOf(one) === restOf(other);
}

/** Lets the SDK build the message, so that its parts are those of `useChat`. */
class Assembler {
  readonly #states: ReadableStreamDefaultReader<UIMessage<any>>;
  #input!: ReadableStreamDefaultController<UIMessageChunk>;
  #message: UIMessage<any> | undefined;
  #failure: Error | undefined;
  #count = 0;
  #mark = 0;

  constructor() {
    const stream = new ReadableStream<UIMessageChunk>({
      start: (input) => {
        this.#input = input;
      },
    });
    const onError = (error: unknown) => {
      this.#failure = error as Error;
    };
    this.#states = readUIMessageStream({ stream, onError }).getReader();
  }

  /** After a failure, it must not be called again. */
  async catchUp(
    chunks: readonly UIMessageChunk[],
  ): Promise<{ message?: UIMessage<any>; failure?: Error }> {
    // The SDK changes the data parts that it is given.
    for (const chunk of chunks.slice(this.#count)) {
      this.#input.enqueue({ ...chunk });
    }
    this.#count = chunks.length;
    // Not every chunk yields a state, so a further one has to mark the end.
    this.#mark++;
    const messageMetadata = { [MARK]: this.#mark };
    this.#input.enqueue({ type: "message-metadata", messageMetadata });
    for (;;) {
      const { value } = await this.#states.read();
      const { [MARK]: mark, ...metadata } = value?.metadata ?? {};
      if (!value || mark === this.#mark) break;
      this.#message = { ...value, metadata };
    }
    return { message: this.#message, failure: this.#failure };
  }
}
