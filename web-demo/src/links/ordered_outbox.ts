/**
 * Publishes through the official client in order, and exactly once for as long
 * as the session lasts. Each message keeps its ack id across retries, and after
 * a drop, unacknowledged messages are resent before any new one. A replacement
 * session doesn't know the earlier ack ids, so a message without an ack may
 * then be published twice.
 */
import type { PublishResult } from "./link.js";

/** The maximum number of publishes in flight. */
const IN_FLIGHT_MAX = 256;

/** The delay before a retry, unless `socketOpened` is called sooner. */
const RETRY_DELAY_MS = 250;

/**
 * Lower ack ids are left for the client's own requests, such as joins after a
 * lost session. From this one on, the gateway also sends no receipts.
 */
const FIRST_ACK_ID = 2 ** 32;

/**
 * Sends a message once. Rejects if the socket is lost before the ack arrives.
 */
export type Attempt = (
  group: string,
  content: unknown,
  ackId: number,
) => Promise<{ isDuplicated: boolean }>;

/** An error for which a retry would not help. */
export class PublishRefusedError extends Error {
  override readonly name = "PublishRefusedError";
}

interface Entry {
  ackId: number;
  group: string;
  content: unknown;
  resolve(published: PublishResult): void;
  reject(error: unknown): void;
}

export class OrderedOutbox {
  readonly #attempt: Attempt;
  /**
   * The unacknowledged messages, in order. The first `#inFlight` of them have
   * been sent.
   */
  readonly #entries: Entry[] = [];
  #inFlight = 0;
  /** The number of attempts that have not finished. */
  #openAttempts = 0;
  #needsRetry = false;
  #nextAckId = FIRST_ACK_ID;
  #timer: ReturnType<typeof setTimeout> | undefined;

  constructor(attempt: Attempt) {
    this.#attempt = attempt;
  }

  publish(group: string, content: unknown): Promise<PublishResult> {
    return new Promise((resolve, reject) => {
      this.#entries.push({
        ackId: this.#nextAckId++,
        group,
        content,
        resolve,
        reject,
      });
      this.#pump();
    });
  }

  /** Retries at once, because a new socket is open. */
  socketOpened(): void {
    if (this.#openAttempts === 0) this.#retryAll();
  }

  #pump(): void {
    while (
      !this.#needsRetry &&
      this.#inFlight < Math.min(this.#entries.length, IN_FLIGHT_MAX)
    ) {
      const entry = this.#entries[this.#inFlight++];
      if (entry !== undefined) void this.#send(entry);
    }
  }

  async #send(entry: Entry): Promise<void> {
    this.#openAttempts++;
    try {
      const { isDuplicated } = await this.#attempt(
        entry.group,
        entry.content,
        entry.ackId,
      );
      this.#complete(entry, () => entry.resolve({ isDuplicate: isDuplicated }));
    } catch (error) {
      if (error instanceof PublishRefusedError) {
        this.#complete(entry, () => entry.reject(error));
      } else {
        this.#needsRetry = true;
      }
    }
    this.#openAttempts--;
    if (!this.#needsRetry) {
      this.#pump();
    } else if (this.#openAttempts === 0) {
      this.#timer ??= setTimeout(() => this.#retryAll(), RETRY_DELAY_MS);
    }
  }

  #complete(entry: Entry, notify: () => void): void {
    this.#entries.splice(this.#entries.indexOf(entry), 1);
    this.#inFlight--;
    notify();
  }

  #retryAll(): void {
    clearTimeout(this.#timer);
    this.#timer = undefined;
    this.#needsRetry = false;
    this.#inFlight = 0;
    this.#pump();
  }
}
