/**
 * Writes a source as a stream. The source is read into a batch, while one
 * request at a time carries all that the batch has by then.
 */
import { deferred, ignore, within } from "../base/async.js";
import { RefusedError } from "../base/errors.js";
import {
  ABORT_MESSAGE,
  checkSource,
  discard,
  partsOf,
  splitHalf,
  type StreamSource,
} from "../streams/stream_source.js";
import type { Content } from "../wire/frames.js";
import { type Payload, toContent } from "../wire/payload.js";
import { checkPayload } from "../wire/validation.js";
import type { StreamOptions } from "./options.js";
import type { Rest } from "./rest.js";

/** The source is not read while this many characters of JSON wait. */
const BATCH_LENGTH_MAX = 64 * 1024;
/** A keepalive's response is also how a silent writer learns of a Stop. */
const KEEPALIVE_MS = 1_000;
const ABORT_RETRY_SECONDS = 5;

export class Writer {
  readonly #rest: Rest;
  readonly #path: string;
  readonly #options: StreamOptions;

  constructor(rest: Rest, streamPath: string, options: StreamOptions) {
    this.#rest = rest;
    this.#path = `${streamPath}/:append`;
    this.#options = options;
  }

  /** Returns true if the stream is complete, and false if it was cancelled. */
  async write(source: StreamSource): Promise<boolean> {
    checkSource(source);
    try {
      await this.#open();
    } catch (error) {
      discard(source);
      if (isCancelled(error)) return false;
      throw error;
    }

    const batch = new Batch(source);
    const { signal } = this.#options;
    const onAbort = () => batch.close(signal?.reason);
    signal?.addEventListener("abort", onAbort);
    try {
      await this.#sendAll(batch);
      return true;
    } catch (error) {
      batch.close(error);
      // The source may have failed with the error of some other stream.
      const hasEnded = isEnded(error) && error !== batch.failure?.error;
      if (hasEnded && isCancelled(error)) return false;
      if (!hasEnded) await this.#abort();
      throw error;
    } finally {
      signal?.removeEventListener("abort", onAbort);
    }
  }

  async #open(): Promise<void> {
    const { metadata, idleTimeoutMs, signal } = this.#options;
    signal?.throwIfAborted();
    try {
      const { expected } = await this.#append({
        from: 1,
        metadata,
        idleTimeoutMs,
      });
      if (expected !== 1) {
        throw new RefusedError("StreamEnded", "another stream has this id");
      }
      signal?.throwIfAborted();
    } catch (error) {
      // The stream may be open by now.
      if (signal?.aborted && !isEnded(error)) await this.#abort();
      throw error;
    }
  }

  async #sendAll(batch: Batch): Promise<void> {
    let from = 1;
    for (;;) {
      const { parts, end } = await batch.take();
      await this.#append({ from, parts, end });
      if (end) return;
      from += parts.length;
    }
  }

  #append(fields: object): Promise<{ expected: number }> {
    return this.#rest.json({
      method: "POST",
      path: this.#path,
      body: JSON.stringify(fields),
      signal: this.#options.signal,
      // Behind many publishes, the stream could reach its idle timeout.
      needsNoSlot: true,
    });
  }

  /** If this fails too, the stream ends with its idle timeout. */
  async #abort(): Promise<void> {
    const call = {
      method: "POST",
      path: this.#path,
      body: JSON.stringify({ error: { message: ABORT_MESSAGE } }),
      retrySeconds: ABORT_RETRY_SECONDS,
    };
    await this.#rest.send(call).catch(ignore);
  }
}

/** The parts that were read from the source, and not yet sent. */
class Batch {
  /** Set if the source has thrown, or has given something invalid. */
  failure: { error: unknown } | undefined;
  readonly #abort = new AbortController();
  #parts: Content[] = [];
  #length = 0;
  /** The first half of a surrogate pair, which waits for the next text. */
  #half = "";
  #isReading = true;
  #filled = deferred();
  #emptied = deferred();

  constructor(source: StreamSource) {
    void this.#read(source);
  }

  /**
   * Returns the parts, and whether they complete the stream. There are none if
   * a keepalive is due. After the last part of a source that has failed, it
   * throws that failure.
   */
  async take(): Promise<{ parts: Content[]; end: boolean }> {
    if (this.#isReading && this.#parts.length === 0) {
      this.#filled = deferred();
      await within(KEEPALIVE_MS, this.#filled.promise);
    }
    this.#abort.signal.throwIfAborted();
    if (this.failure && this.#parts.length === 0) throw this.failure.error;
    const parts = this.#parts;
    this.#parts = [];
    this.#length = 0;
    this.#emptied.resolve();
    return { parts, end: !this.#isReading && !this.failure };
  }

  /** Stops reading, and closes the source. */
  close(reason: unknown): void {
    this.#abort.abort(reason);
    this.#emptied.resolve();
  }

  async #read(source: StreamSource): Promise<void> {
    const { signal } = this.#abort;
    try {
      for await (const part of partsOf(source, signal)) {
        if (signal.aborted) break;
        this.#addWhole(part);
        if (this.#length >= BATCH_LENGTH_MAX) {
          this.#emptied = deferred();
          await this.#emptied.promise;
        }
      }
    } catch (error) {
      if (!signal.aborted) this.failure = { error };
    }
    if (this.#half) this.#add({ text: this.#half });
    this.#isReading = false;
    this.#filled.resolve();
  }

  #addWhole(part: Payload): void {
    if (part.text === undefined) return this.#add(part);
    const [text, half] = splitHalf(this.#half + part.text);
    this.#half = half;
    if (text) this.#add({ text });
  }

  #add(part: Payload): void {
    const content = toContent(part);
    checkPayload(content);
    this.#parts.push(content);
    this.#length += JSON.stringify(content).length;
    this.#filled.resolve();
  }
}

function isEnded(error: unknown): error is RefusedError {
  return error instanceof RefusedError && error.code === "StreamEnded";
}

function isCancelled(error: unknown): boolean {
  return isEnded(error) && error.body?.error?.name === "Cancelled";
}
