/**
 * The messages that have arrived and are not yet processed. Sequence acks are
 * cumulative, so the inbox stores, and only then acknowledges, the highest
 * sequence id up to which everything is processed.
 */
import { checkOptions } from "../base/arguments.js";
import { type Deferred, deferred, ignore } from "../base/async.js";
import { ClosedError, MessagesDroppedError } from "../base/errors.js";
import { Feed, OUTBOX_BYTES_MAX, OUTBOX_MESSAGES_MAX } from "../base/feed.js";
import { STATE_KEY } from "../requests/requests.js";
import type { Journal, Stored } from "../stores/journal.js";
import type { Metadata, MessageFrame, StreamPosition } from "../wire/frames.js";
import { copyJson, type Payload } from "../wire/payload.js";

/**
 * The share of an outbox that may wait behind an unread message, for an
 * application that is about to start reading.
 */
const UNREAD_SHARE_MAX = 1 / 32;

/** Messages that are processed within this time share a sequence ack. */
const ACK_DELAY_MS = 25;

const WATERMARK_KEY = "watermark";
/**
 * It is set while there are orphans: unprocessed messages that the gateway no
 * longer has, and that exist only in this process.
 */
export const ORPHANS_KEY = "orphans";
/**
 * It is set while messages that were acknowledged unread have been neither read
 * nor reported as dropped.
 */
const PASSED_KEY = "passed";

/** What messages and jobs have in common. */
export interface Envelope<Json = any> {
  /**
   * Absent if your server sent the message to the connection, its user or the
   * whole hub.
   */
  readonly group?: string;
  readonly data: Payload<Json>;
  readonly metadata: Metadata;
  /**
   * The publisher's message id, from the metadata. Other publishers may use the
   * same id.
   */
  readonly id?: string;
  /** The publisher's user. The protobuf subprotocol does not carry it. */
  readonly fromUserId?: string;
}

export interface GroupMessage<Json = any> extends Envelope<Json> {
  /**
   * In a group with history, the message's number in its hub. The messages of
   * one transaction share it.
   */
  readonly revision?: number;
  /**
   * In a group with history that this client has joined, the `rewind` that
   * brings the messages of later revisions, and the `before` of a REST listing
   * of earlier ones.
   */
  readonly position?: string;
  /** Set if the message is a part of a stream, or its end. */
  readonly stream?: StreamPosition;
}

export interface Message<Json = any> extends GroupMessage<Json> {
  /** Increases within a session. Gaps are normal. */
  readonly sequenceId: number;
  /**
   * An opaque text that stands for this message and all before it. See the
   * option `watermark`.
   */
  readonly watermark: string;
  /**
   * Marks the message as processed. It is acknowledged once all earlier ones
   * are processed too, and `state` is stored in the same write. Waiting for the
   * result is optional: it resolves when the store has been written.
   */
  processed(options?: { state?: unknown }): Promise<void>;
}

export interface Backlog {
  messages: number;
  bytes: number;
}

export interface Entry {
  readonly connectionId: string;
  readonly sequenceId: number;
  readonly bytes: number;
  isProcessed: boolean;
  isOrphan?: boolean;
  /** True while a transaction that will acknowledge this message is open. */
  isInTransaction?: boolean;
  state?: unknown;
  /** Called when the message leaves the window. */
  onPassed?(): void;
  /** Resolves when all earlier messages are processed. */
  turn?: Deferred<void>;
}

export interface InboxOwner {
  acknowledge(sequenceId: number): void;
  onBacklog(backlog: Backlog): void;
}

/** Whether `value` has the form of `Message.watermark`. */
export function isWatermark(value: unknown): boolean {
  return typeof value === "string" && /.:\d+$/.test(value);
}

export class Inbox {
  readonly #journal: Journal;
  readonly #owner: InboxOwner;
  readonly #entries = new WeakMap<Message, Entry>();
  /**
   * The messages that no iteration has taken yet, including those of lost
   * sessions.
   */
  readonly #unread: Message[] = [];
  /** For each running iteration, the messages that another has taken first. */
  readonly #iterations = new Set<Feed<Message>>();
  /** Wakes the iterations. */
  #change: Deferred<void> | undefined;
  /** The current session's messages from the oldest unprocessed one on. */
  #window: Entry[] = [];
  #connectionId = "";
  /**
   * The highest sequence ids that were received, processed, and stored as
   * processed.
   */
  #ids = { received: 0, processed: 0, stored: 0 };
  /** The messages that are unread or in the window. */
  readonly #backlog: Backlog = { messages: 0, bytes: 0 };
  /** The number of unprocessed messages that have left the window. */
  #orphans = 0;
  #allowsUnread = false;
  /** True if the next read must report that messages are gone. */
  #hasDropped = false;
  #hasWarned = false;
  #ackTimer: ReturnType<typeof setTimeout> | undefined;
  #hold: Promise<unknown> | undefined;
  #isClosed = false;

  constructor(journal: Journal, owner: InboxOwner) {
    this.#journal = journal;
    this.#owner = owner;
  }

  /** The highest sequence id that may be acknowledged. */
  get storedId(): number {
    return this.#ids.stored;
  }

  get receivedId(): number {
    return this.#ids.received;
  }

  /**
   * Continues a stored session, after the later of the store's and the
   * application's watermark. Returns true if that is the latter.
   */
  restore(
    connectionId: string,
    stored: Stored,
    watermark: string | null | undefined,
  ): boolean {
    const prefix = `${connectionId}:`;
    const sequenceIdOf = (text?: string | null) => {
      if (!text?.startsWith(prefix)) return 0;
      return Number(text.slice(prefix.length)) || 0;
    };
    const storedId = sequenceIdOf(stored.get(WATERMARK_KEY));
    const id = Math.max(storedId, sequenceIdOf(watermark));
    this.#connectionId = connectionId;
    this.#ids = { received: id, processed: id, stored: id };
    this.#hasDropped = stored.get(PASSED_KEY) === true;
    return id > storedId;
  }

  /**
   * Gives out no message until `outcome` is known: a transaction from before
   * the restart may still cover the first one.
   */
  holdUntil(outcome: Promise<unknown>): void {
    this.#hold = outcome.catch(ignore);
  }

  onSession(connectionId: string): void {
    this.#connectionId = connectionId;
    this.#journal.set(PASSED_KEY, undefined);
  }

  /**
   * Keeps the unread messages, which nobody else has any more. If they would
   * fill an outbox, it drops them instead, so that session after session can't
   * exhaust the memory. Returns the number dropped.
   */
  onSessionLost(): number {
    this.#orphanWindow();
    this.#connectionId = "";
    this.#ids = { received: 0, processed: 0, stored: 0 };
    return this.#dropIfFull();
  }

  /**
   * Notes that the application has another use for the session, and so may
   * never read a message.
   */
  allowUnread(): void {
    this.#allowsUnread = true;
  }

  /**
   * Acknowledges the messages of an application that is not reading, before
   * they fill the outbox. They stay in memory.
   */
  passUnread(): void {
    if (!this.#allowsUnread || this.#iterations.size > 0) return;
    if (this.#window.length === 0 || !this.#isAbove(UNREAD_SHARE_MAX)) return;
    this.#orphanWindow();
    if (this.#dropIfFull() > 0) this.#hasDropped = true;
    this.#journal.set(PASSED_KEY, true);
    void this.#advance(this.#ids.received);
  }

  isRedelivery({ sequenceId }: MessageFrame): boolean {
    return sequenceId <= this.#ids.received;
  }

  /** Queues a message for the application. */
  push(frame: MessageFrame, bytes: number, fields: GroupMessage): void {
    const entry = this.#track(frame, bytes);
    const processed = (options: { state?: unknown } = {}) => {
      checkOptions(options, ["state"]);
      if (entry.isInTransaction) {
        throw new TypeError("a transaction is acknowledging this message");
      }
      return this.#markProcessed(entry, copyJson(options.state));
    };
    const message = {
      ...fields,
      sequenceId: entry.sequenceId,
      watermark: `${entry.connectionId}:${entry.sequenceId}`,
      processed,
    };
    this.#entries.set(message, entry);
    this.#unread.push(message);
    this.#wake();
  }

  /**
   * Call it for each message, after `push` if there is one. A message that was
   * not pushed is for others, and counts as processed. `onPassed` is called in
   * the same step as the watermark passes the message.
   */
  onRouted(frame: MessageFrame, bytes: number, onPassed?: () => void): void {
    const pushed = this.#window.at(-1);
    if (pushed?.sequenceId === frame.sequenceId) {
      pushed.onPassed = onPassed;
      return;
    }
    const entry = this.#track(frame, bytes);
    entry.onPassed = onPassed;
    void this.#markProcessed(entry, undefined);
  }

  /**
   * Gives out the messages until the client stops or `signal` is aborted. Each
   * of several iterations gets all of them.
   */
  async *read(signal: AbortSignal): AsyncGenerator<Message, void> {
    if (this.#hasDropped) {
      this.#hasDropped = false;
      this.#journal.set(PASSED_KEY, undefined);
      throw new MessagesDroppedError();
    }
    const feed = new Feed<Message>();
    this.#iterations.add(feed);
    signal.addEventListener("abort", () => this.#wake());
    try {
      for (;;) {
        await this.#hold;
        if (this.#isClosed || signal.aborted) return;
        if (feed.isIdle && this.#unread.length === 0) {
          this.#change ??= deferred();
          await this.#change.promise;
        } else if (!feed.isIdle || this.#shareNext()) {
          yield (await feed.take())!;
        }
      }
    } finally {
      this.#iterations.delete(feed);
    }
  }

  /** Reserves a message as the input of a transaction. */
  reserve(message: Message): Entry {
    const entry = this.#entries.get(message);
    if (!entry) throw new TypeError("the message is not from this client");
    if (entry.isProcessed || entry.isInTransaction) {
      throw new TypeError(
        'the message is already processed; a transaction needs the option acknowledge: "processed"',
      );
    }
    entry.isInTransaction = true;
    return entry;
  }

  /** Returns a promise if earlier messages are still unprocessed. */
  waitForTurn(entry: Entry): Promise<void> | undefined {
    if (!this.isCurrent(entry) || this.#window[0] === entry || this.#isClosed) {
      return undefined;
    }
    entry.turn ??= deferred();
    return entry.turn.promise;
  }

  /**
   * Returns false if the entry's session was lost, or it was acknowledged
   * unread.
   */
  isCurrent(entry: Entry): boolean {
    return entry.connectionId === this.#connectionId && !entry.isOrphan;
  }

  /**
   * Records that a transaction has acknowledged this sequence id, whose message
   * need not have arrived in this process.
   */
  onCommitted(sequenceId: number): void {
    this.#ids.received = Math.max(this.#ids.received, sequenceId);
    for (const entry of this.#window) {
      if (entry.sequenceId > sequenceId) break;
      entry.isProcessed = true;
    }
    void this.#advance(sequenceId);
  }

  close(): void {
    this.#isClosed = true;
    clearTimeout(this.#ackTimer);
    for (const entry of this.#window) entry.turn?.resolve();
    this.#unread.length = 0;
    this.#wake();
  }

  /**
   * Moves the oldest unread message to all iterations. Returns false if a
   * transaction has acknowledged it meanwhile.
   */
  #shareNext(): boolean {
    const message = this.#unread.shift()!;
    const { isProcessed, bytes } = this.#entries.get(message)!;
    if (!isProcessed) {
      for (const feed of this.#iterations) feed.push(message, bytes);
    }
    return !isProcessed;
  }

  #wake(): void {
    this.#change?.resolve();
    this.#change = undefined;
  }

  #orphanWindow(): void {
    for (const entry of this.#window.splice(0)) {
      entry.turn?.resolve();
      entry.onPassed?.();
      entry.isOrphan = true;
      if (entry.isProcessed) this.#count(entry, -1);
      else this.#orphans++;
    }
    if (this.#orphans > 0) this.#journal.set(ORPHANS_KEY, true);
  }

  #dropIfFull(): number {
    if (!this.#isAbove(1)) return 0;
    const dropped = this.#unread.splice(0);
    for (const message of dropped) {
      void this.#markProcessed(this.#entries.get(message)!, undefined);
    }
    return dropped.length;
  }

  #track({ sequenceId }: MessageFrame, bytes: number): Entry {
    const entry = {
      connectionId: this.#connectionId,
      sequenceId,
      bytes,
      isProcessed: false,
    };
    this.#ids.received = sequenceId;
    this.#window.push(entry);
    this.#count(entry, 1);
    return entry;
  }

  #markProcessed(entry: Entry, state: unknown): Promise<void> {
    if (this.#isClosed) {
      const failure = deferred();
      failure.reject(
        new ClosedError(
          "the client has stopped, so the message is not marked as processed",
        ),
      );
      return failure.promise;
    }
    if (entry.isProcessed) {
      if (state !== undefined) {
        throw new TypeError(
          'the message is already processed; a state needs the option acknowledge: "processed"',
        );
      }
      return this.#journal.flush();
    }
    entry.isProcessed = true;
    entry.state = state;
    if (this.isCurrent(entry)) return this.#advance(0);
    this.#orphans--;
    if (this.#orphans === 0) {
      this.#journal.set(ORPHANS_KEY, undefined);
      this.#journal.set(PASSED_KEY, undefined);
    }
    this.#release(entry);
    return this.#journal.flush();
  }

  /**
   * Moves the watermark over the processed messages at the start of the window,
   * and at least to `sequenceId`.
   */
  #advance(sequenceId: number): Promise<void> {
    while (this.#window[0]?.isProcessed) {
      const entry = this.#window.shift()!;
      sequenceId = Math.max(sequenceId, entry.sequenceId);
      entry.onPassed?.();
      this.#release(entry);
    }
    this.#window[0]?.turn?.resolve();
    const ids = this.#ids;
    if (sequenceId <= ids.processed) return this.#journal.flush();
    ids.processed = sequenceId;
    this.#journal.set(WATERMARK_KEY, `${this.#connectionId}:${sequenceId}`);
    const written = this.#journal.flush();
    written.then(() => {
      ids.stored = sequenceId;
      if (this.#isClosed) return;
      this.#ackTimer ??= setTimeout(() => {
        this.#ackTimer = undefined;
        this.#owner.acknowledge(this.#ids.stored);
      }, ACK_DELAY_MS);
    }, ignore);
    return written;
  }

  #release(entry: Entry): void {
    if (entry.state !== undefined) this.#journal.set(STATE_KEY, entry.state);
    this.#count(entry, -1);
  }

  #count({ bytes }: Entry, sign: 1 | -1): void {
    this.#backlog.messages += sign;
    this.#backlog.bytes += sign * bytes;
    if (!this.#isAbove(1 / 4)) this.#hasWarned = false;
    if (this.#hasWarned || !this.#isAbove(1 / 2)) return;
    this.#hasWarned = true;
    this.#owner.onBacklog({ ...this.#backlog });
  }

  #isAbove(share: number): boolean {
    return (
      this.#backlog.messages >= share * OUTBOX_MESSAGES_MAX ||
      this.#backlog.bytes >= share * OUTBOX_BYTES_MAX
    );
  }
}
