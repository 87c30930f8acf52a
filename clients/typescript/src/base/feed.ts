/** The messages that one reader has yet to take. */
import { type Deferred, deferred } from "./async.js";
import { MessagesDroppedError } from "./errors.js";

/**
 * The gateway's default limits for a session's unacknowledged messages. Beyond
 * them, it ends the session.
 */
export const OUTBOX_MESSAGES_MAX = 30_000;
export const OUTBOX_BYTES_MAX = 32 * 1024 * 1024;

/**
 * A queue that holds as much as an outbox. With more, it drops everything and
 * ends, so that its reader learns of the gap.
 */
export class Feed<T> {
  #items: { item: T; bytes: number }[] = [];
  #bytes = 0;
  #arrival: Deferred<void> | undefined;
  #end: { error?: Error } | undefined;

  /** True if `take` would wait. */
  get isIdle(): boolean {
    return this.#items.length === 0 && !this.#end;
  }

  /** Returns false if the item was dropped. */
  push(item: T, bytes: number): boolean {
    if (
      this.#items.length >= OUTBOX_MESSAGES_MAX ||
      this.#bytes >= OUTBOX_BYTES_MAX
    ) {
      this.#items = [];
      this.end(new MessagesDroppedError());
    }
    if (this.#end) return false;
    this.#items.push({ item, bytes });
    this.#bytes += bytes;
    this.#arrival?.resolve();
    return true;
  }

  /** Returns `undefined` after the end, or throws its error. */
  async take(): Promise<T | undefined> {
    while (this.isIdle) {
      this.#arrival = deferred();
      await this.#arrival.promise;
    }
    const next = this.#items.shift();
    if (!next && this.#end?.error) throw this.#end.error;
    this.#bytes -= next?.bytes ?? 0;
    return next?.item;
  }

  /**
   * An error follows the items that are left. Without one, they are dropped.
   */
  end(error?: Error): void {
    if (!error) this.#items = [];
    this.#end ??= { error };
    this.#arrival?.resolve();
  }
}
