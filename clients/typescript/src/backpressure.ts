/**
 * Bounds the messages that the client holds for a slow application. Withheld acks
 * don't, because the gateway replaces `latest` messages that it has sent.
 *
 * A socket can't be paused, and must still bring the acks of requests. So at the
 * limit, the client ignores the socket's further messages. They stay in the outbox,
 * and a resume brings them again once there is room.
 */
import { OUTBOX_BYTES_MAX, OUTBOX_MESSAGES_MAX } from "./base/feed.js";
import type { Backlog } from "./groups/inbox.js";

/** In outboxes. A lost session can leave one, and the next can bring another. */
const PAUSE_AT = 2;
const RESUME_BELOW = 1;

const POLL_MS = 100;

export interface BackpressureOwner {
  /** All that the client holds. */
  held(): Backlog;
  onPause(error: Error): void;
  /** Replaces the socket. */
  resume(): void;
}

export class Backpressure {
  readonly #owner: BackpressureOwner;
  #poller: ReturnType<typeof setInterval> | undefined;

  constructor(owner: BackpressureOwner) {
    this.#owner = owner;
  }

  /** True if a message of this socket was ignored, so all later ones must be. */
  get isPaused(): boolean {
    return this.#poller !== undefined;
  }

  /** Returns false if the next message must be ignored. */
  admit(): boolean {
    if (this.isPaused) return false;
    if (this.#outboxes() < PAUSE_AT) return true;
    this.#poller = setInterval(() => {
      if (this.#outboxes() < RESUME_BELOW) this.#owner.resume();
    }, POLL_MS);
    this.#owner.onPause(
      new Error(
        "60,000 messages or 64 MiB are unprocessed, so the client takes no more until half of them are processed",
      ),
    );
    return false;
  }

  onSocketEnd(): void {
    clearInterval(this.#poller);
    this.#poller = undefined;
  }

  #outboxes(): number {
    const { messages, bytes } = this.#owner.held();
    return Math.max(messages / OUTBOX_MESSAGES_MAX, bytes / OUTBOX_BYTES_MAX);
  }
}
