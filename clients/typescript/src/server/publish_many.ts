/** Publishes any number of messages, in batches that follow each other. */
import { OutcomeUnknownError, RefusedError } from "../base/errors.js";
import { byteLength } from "../base/host.js";
import { unlessAborted } from "./abort.js";
import { PublishManyError } from "./errors.js";
import { batchCall, type Entry, entryOf } from "./messages.js";
import type { Message } from "./options.js";
import { type Call, idleCall, type Rest } from "./rest.js";

const BATCH_MESSAGES_MAX = 100;

/** The default `message_bytes_max`, less room for the JSON around the messages. */
const BATCH_BYTES_MAX = 2 ** 20 - 64;

/** The gateway may accept a part of a batch that it refuses with one of these. */
const SPLIT_STATUSES = [400, 409, 413];

type Messages = Iterable<Message> | AsyncIterable<Message>;

export class BatchPublisher {
  readonly #rest: Rest;
  readonly #signal: AbortSignal | undefined;
  #published = 0;
  /** The size of the batch that has been sent, and has no outcome yet. */
  #unknown = 0;

  constructor(rest: Rest, signal: AbortSignal | undefined) {
    this.#rest = rest;
    this.#signal = signal;
  }

  /** Returns the number of messages, or throws a `PublishManyError`. */
  async publish(messages: Messages): Promise<number> {
    try {
      this.#signal?.throwIfAborted();
      // The iterable may take any time to yield its next message.
      await unlessAborted(this.#sendAll(messages), this.#signal);
      return this.#published;
    } catch (error) {
      throw new PublishManyError(this.#published, this.#unknown, error);
    }
  }

  async #sendAll(messages: Messages): Promise<void> {
    for await (const batch of batchesOf(messages, this.#signal)) {
      await this.#sendOrHalve(batch);
    }
  }

  async #sendOrHalve(batch: Entry[]): Promise<void> {
    try {
      await this.#send(batch);
      this.#published += batch.length;
      this.#unknown = 0;
    } catch (error) {
      if (this.#signal?.aborted || error instanceof OutcomeUnknownError) {
        throw error;
      }
      this.#unknown = 0;
      if (batch.length === 1 || !mayAcceptPart(error)) throw error;
      const half = Math.ceil(batch.length / 2);
      await this.#sendOrHalve(batch.slice(0, half));
      await this.#sendOrHalve(batch.slice(half));
    }
  }

  async #send(batch: Entry[]): Promise<void> {
    const call: Call = { ...batchCall(batch), signal: this.#signal };
    let identity: Call["identity"];
    let isInDoubt = false;
    const onAttempt = (used: Call["identity"]) => {
      // Only an attempt that may have run passes on its identity.
      isInDoubt = used === identity;
      identity = used;
      this.#unknown = batch.length;
    };
    try {
      await this.#rest.send({ ...call, onAttempt });
    } catch (error) {
      if (!isInDoubt || !mayAcceptPart(error)) throw error;
      await this.#confirmRefusal({ ...call, identity }, error);
    }
  }

  /**
   * The gateway does not remember that it refused a batch, for example for a full
   * job queue. So an unanswered attempt could be published besides the halves.
   * Throws `refusal` once that is impossible, and resolves if it was published.
   */
  async #confirmRefusal(call: Call, refusal: RefusedError): Promise<void> {
    if (await this.#isAccepted(idleCall(call))) throw refusal;
    // An attempt has used the request id, so a retry gets that attempt's response.
    if (await this.#isAccepted(call)) return;
    const message = `an unanswered attempt may have run before this refusal: ${refusal.message}`;
    throw new OutcomeUnknownError(message, { cause: refusal });
  }

  async #isAccepted(call: Call): Promise<boolean> {
    try {
      await this.#rest.send(call);
      return true;
    } catch (error) {
      if (error instanceof RefusedError) return false;
      throw error;
    }
  }
}

/** Before it throws, it yields all the messages that precede the failure. */
async function* batchesOf(
  messages: Messages,
  signal: AbortSignal | undefined,
): AsyncGenerator<Entry[], void> {
  const batch: Entry[] = [];
  let bytes = 0;
  function take(): Entry[] {
    bytes = 0;
    return batch.splice(0);
  }
  try {
    for await (const message of messages) {
      signal?.throwIfAborted();
      const entry = entryOf(message);
      // A comma follows each message.
      const size = byteLength(entry.json) + 1;
      if (batch.length > 0 && bytes + size > BATCH_BYTES_MAX) yield take();
      batch.push(entry);
      bytes += size;
      if (batch.length === BATCH_MESSAGES_MAX) yield take();
    }
  } catch (error) {
    if (batch.length > 0) yield take();
    throw error;
  }
  if (batch.length > 0) yield take();
}

function mayAcceptPart(error: unknown): error is RefusedError {
  return (
    error instanceof RefusedError && SPLIT_STATUSES.includes(error.status!)
  );
}
