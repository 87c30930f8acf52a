/**
 * The messages that have arrived and are not yet processed. Sequence acks are
 * cumulative, so the inbox stores, and only then acknowledges, the highest
 * sequence id up to which everything is processed. It stores each group's place
 * in the same write, so a restart never continues behind an unprocessed message.
 */
import { checkOptions } from "../base/arguments.js";
import { type Deferred, deferred, ignore } from "../base/async.js";
import { ClosedError, MessagesDroppedError } from "../base/errors.js";
import { Feed, OUTBOX_BYTES_MAX, OUTBOX_MESSAGES_MAX } from "../base/feed.js";
import { STATE_KEY } from "../requests/requests.js";
import type { Journal, Stored } from "../stores/journal.js";
import type { Metadata, MessageFrame, StreamPosition } from "../wire/frames.js";
import { copyJson, type Payload } from "../wire/payload.js";
import type { GapReason } from "./gaps.js";
import { Repeats } from "./repeats.js";
import {
  formatWatermark,
  isAfter,
  type MessageId,
  parseWatermark,
  type Watermark,
} from "./watermark.js";

/**
 * The share of an outbox that may wait behind an unread message, for an
 * application that is about to start reading.
 */
const UNREAD_SHARE_MAX = 1 / 32;

/** Messages that are processed within this time share a sequence ack. */
const ACK_DELAY_MS = 25;

export const PLACE_KEY_PREFIX = "place/";
const WATERMARK_KEY = "watermark";
const SESSION_NUMBER_KEY = "sessionNumber";
/**
 * It is set while there are orphans: unprocessed messages of a lost session,
 * which the current session does not have.
 */
export const ORPHANS_KEY = "orphans";
/**
 * It is set while messages that were acknowledged unread have been neither read
 * nor reported as dropped.
 */
const PASSED_KEY = "passed";
/** For a group that was left with unprocessed messages, the session that has them. */
const LEFT_KEY_PREFIX = "left/";

/** The properties that messages and jobs have in common. */
export interface Envelope<Json = any> {
  /**
   * The group to which the message was published. It is absent if your server
   * sent the message to the connection, to its user or to all clients.
   */
  readonly group?: string;
  /** The content: `{ text }`, `{ json }`, `{ binary }` or `{ protobuf }`. */
  readonly data: Payload<Json>;
  /** The strings that the publisher has attached to the message. */
  readonly metadata: Metadata;
  /**
   * The message id that the publisher has chosen, taken from the metadata.
   * Other publishers may use the same id.
   */
  readonly id?: string;
  /** The publisher's user id, if the publisher has one. */
  readonly fromUserId?: string;
}

/** A message that you read from a {@link Group}. */
export interface GroupMessage<Json = any> extends Envelope<Json> {
  /**
   * The message's number in its hub, if the group has history. The messages of
   * a transaction share one revision, and so can the messages of a stream.
   */
  readonly revision?: number;
  /**
   * The message's position in the group's history, if the group has history.
   * The format is `EPOCH.REVISION.PART`.
   *
   * Pass a position as `rewind` to get exactly the later messages. Pass it as
   * `before` to `hub.history` to get the earlier messages.
   */
  readonly position?: string;
  /** Set if the message is a part of a stream, or the end of a stream. */
  readonly stream?: StreamPosition;
  /**
   * How many gaps (times that messages may have been missed) lie between the
   * join and this message. It is absent if there are none. A handle's `gaps`
   * can be higher, because it includes gaps after messages that you have not
   * read yet.
   */
  readonly gapsBefore?: number;
}

/** A message that you read from {@link OncewireClient.messages}. */
export interface Message<Json = any> extends GroupMessage<Json> {
  /**
   * A number that increases with each message of a session. It is normal for
   * numbers to be skipped.
   */
  readonly sequenceId: number;
  /**
   * A string that stands for this message and all earlier ones. Save it in the
   * same database transaction as your work, and return it from the option
   * {@link ClientOptions.watermark | watermark}.
   *
   * Don't parse the string, or limit its length. It has about a hundred
   * characters for each group with history whose messages are on their way.
   */
  readonly watermark: string;
  /**
   * True if your program may have had this message before, in a loop that has
   * ended or before a restart. Only a
   * client with a `fileStore`, and without the option `acknowledge`, sets this
   * property. Messages that were still waiting at a crash can have it too.
   */
  readonly redelivered?: true;
  /**
   * Marks the message as processed. Call it with `acknowledge: "processed"`, or
   * with a `fileStore` before you leave the loop. The client acknowledges the
   * message once all earlier messages are processed too.
   *
   * You don't have to wait for the promise, which resolves when the client has
   * written its store.
   *
   * @example
   * ```ts
   * for await (const message of client.messages()) {
   *   console.log(message.data.json);
   *   await message.processed();
   * }
   * ```
   */
  processed(options?: {
    /**
     * A JSON value that the client saves in the same write as the
     * acknowledgement. After a restart, `start` returns the latest value.
     */
    state?: unknown;
  }): Promise<void>;
}

/**
 * How much your code has not yet processed. See the event
 * {@link ClientEvents.backlog | backlog}.
 */
export interface Backlog {
  /** The number of unprocessed messages. */
  messages: number;
  /** The total size of the unprocessed messages, in bytes. */
  bytes: number;
}

export interface Entry extends MessageId {
  readonly bytes: number;
  isProcessed: boolean;
  /** True if it is for `messages()`. */
  isPushed?: boolean;
  /** Set if it is for `messages()`, and of a group. */
  group?: string;
  /** True once it has left the window, which it can also do unread. */
  isPassed?: boolean;
  /** True while a transaction that will acknowledge this message is open. */
  isInTransaction?: boolean;
  state?: unknown;
  /** By group, the places to store when the message leaves the window. */
  places?: Map<string, unknown>;
  /** Resolves when all earlier messages are processed. */
  turn?: Deferred<void>;
  /** See `afterUnfinished`. */
  afterwards?: () => void;
}

/** One iteration of `messages()`. */
interface Loop {
  /** The messages that another loop has taken first. */
  readonly feed: Feed<Message>;
  /** Those, and the one in the application's hands. Oldest first. */
  readonly unfinished: Map<Entry, Message>;
  /** True if to finish a message marks it as processed. */
  readonly acknowledges: boolean;
  /** Aborted as soon as the application ends the loop. */
  readonly signal: AbortSignal;
}

export interface InboxOwner {
  acknowledge(sequenceId: number): void;
  onBacklog(backlog: Backlog): void;
  /** See `Session.clientId`. */
  clientId(): string;
  /** The previous client has processed more than the store knows. */
  onSkipped(places: Watermark["places"]): void;
  /** The inbox has given up messages of a group, or else direct ones. */
  onDropped(group: string | undefined, reason: GapReason): void;
}

export class Inbox {
  readonly #journal: Journal;
  readonly #owner: InboxOwner;
  readonly #repeats: Repeats;
  /** The key is a function, because the message may come back as a proxy. */
  readonly #entries = new WeakMap<Message["processed"], Entry>();
  /**
   * The messages that no iteration has taken yet, including those of lost
   * sessions.
   */
  readonly #unread: Message[] = [];
  readonly #loops = new Set<Loop>();
  /** Wakes the iterations. */
  #change: Deferred<void> | undefined;
  /** The messages from the oldest unprocessed one on, also of lost sessions. */
  #window: Entry[] = [];
  /** The messages that have left the window, until the store knows that. */
  readonly #storing: Entry[] = [];
  /** For each group, the last entry in the window that has its place. */
  readonly #placeEntries = new Map<string, Entry>();
  /** See `LEFT_KEY_PREFIX`. */
  readonly #left = new Map<string, unknown>();
  /** The message that `route` is giving to its readers. */
  #routing: Entry | undefined;
  /**
   * The number of the current session, or else of the next one, and its highest
   * sequence ids that were received and stored as processed.
   */
  #ids = { session: 1, received: 0, stored: 0 };
  /** The last message that has left the window. */
  #passed: MessageId = { session: 0, sequenceId: 0 };
  /** The messages that are unread or in the window. */
  readonly #backlog: Backlog = { messages: 0, bytes: 0 };
  /** The number of unprocessed messages that have left the window. */
  #passedUnread = 0;
  #hasOrphans = false;
  #allowsUnread = false;
  /** True if the next read must report that messages are gone. */
  #hasDropped = false;
  #hasWarned = false;
  #ackTimer: ReturnType<typeof setTimeout> | undefined;
  #isClosed = false;

  constructor(journal: Journal, owner: InboxOwner) {
    this.#journal = journal;
    this.#owner = owner;
    this.#repeats = new Repeats(journal);
  }

  /** The highest sequence id that may be acknowledged. */
  get storedId(): number {
    return this.#ids.stored;
  }

  get receivedId(): number {
    return this.#ids.received;
  }

  /** The backlog, and the entries that wait for the store. */
  get held(): Backlog {
    const { messages, bytes } = this.#backlog;
    return { messages: messages + this.#storing.length, bytes };
  }

  /** Continues after the store's watermark. */
  restore(stored: Stored, hasSession: boolean): void {
    const last = stored.get<number>(SESSION_NUMBER_KEY) ?? 0;
    const session = hasSession ? last : last + 1;
    this.#passed = stored.get(WATERMARK_KEY) ?? this.#passed;
    const id = this.#passed.session === session ? this.#passed.sequenceId : 0;
    this.#ids = { session, received: id, stored: id };
    this.#hasDropped = hasSession && stored.get(PASSED_KEY) === true;
    this.#repeats.restore(stored);
    for (const [group, number] of stored.list(LEFT_KEY_PREFIX)) {
      this.#left.set(group, number);
    }
  }

  /** True while the application iterates over `messages()`. */
  get hasLoop(): boolean {
    return [...this.#loops].some(({ signal }) => !signal.aborted);
  }

  /** True if the next read will report that messages are gone. */
  get hasDropped(): boolean {
    return this.#hasDropped;
  }

  /**
   * `messages()` leaves a group, so no restart will continue it. With `isTangled`, not
   * even this session can bring the unprocessed messages again in their order.
   */
  onLeft(group: string, isTangled: boolean): void {
    if (!this.#placeEntries.has(group)) return;
    const oldest = this.#window.find((entry) => entry.group === group);
    if (!oldest) return;
    const session = isTangled ? 0 : oldest.session;
    this.#left.set(group, session);
    this.#journal.set(LEFT_KEY_PREFIX + group, session);
  }

  hasLeft(group: string): boolean {
    return this.#left.has(group);
  }

  /** Returns the left groups whose messages this session won't bring, and forgets them. */
  takeLeft(): string[] {
    const groups = [...this.#left.keys()].filter(
      (group) => this.#left.get(group) !== this.#ids.session,
    );
    for (const group of groups) this.#forgetLeft(group);
    return groups;
  }

  onSession(): void {
    this.#journal.set(SESSION_NUMBER_KEY, this.#ids.session);
    this.#journal.set(PASSED_KEY, undefined);
  }

  /**
   * Keeps the unread messages, which the next session won't bring. If they would
   * fill an outbox, it drops them instead, so that session after session can't
   * exhaust the memory. Returns the number dropped.
   */
  onSessionLost(): number {
    this.#ids = { session: this.#ids.session + 1, received: 0, stored: 0 };
    this.#setHasOrphans(this.#window.length > 0);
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
    if (!this.#allowsUnread || this.#loops.size > 0) return;
    if (this.#window.length === 0 || !this.#isAbove(UNREAD_SHARE_MAX)) return;
    void this.#pass(this.#window.length);
    const dropped = this.#dropIfFull();
    this.#journal.set(PASSED_KEY, true);
    this.#hasDropped ||= dropped > 0;
  }

  isRedelivery({ sequenceId }: MessageFrame): boolean {
    return sequenceId <= this.#ids.received;
  }

  /**
   * Takes a message, and calls `deliver` to give it to its readers. Unless that
   * calls `push`, the message is for others, and counts as processed.
   */
  route(
    { sequenceId }: MessageFrame,
    bytes: number,
    deliver: () => void,
  ): void {
    const { session } = this.#ids;
    this.#add({ session, sequenceId, bytes, isProcessed: false }, deliver);
  }

  /** Queues the message that is being routed for the application. */
  push(fields: GroupMessage): void {
    const entry = this.#routing!;
    entry.isPushed = true;
    entry.group = fields.group;
    const redelivered = this.#repeats.onArrival(entry, fields.revision);
    const watermark = () => this.#watermarkOf(entry);
    const processed = (options: { state?: unknown } = {}) => {
      checkOptions(options, ["state"]);
      if (entry.isInTransaction) {
        throw new TypeError("a transaction is acknowledging this message");
      }
      return this.#markProcessed(entry, copyJson(options.state));
    };
    const message = {
      ...fields,
      ...(redelivered && { redelivered }),
      sequenceId: entry.sequenceId,
      get watermark() {
        return watermark();
      },
      processed,
    };
    this.#entries.set(processed, entry);
    this.#unread.push(message);
    this.#wake();
  }

  /**
   * Stores a group's place, or deletes it, as soon as the group's messages so
   * far have left the window.
   */
  storePlace(group: string, place: unknown): void {
    const entry = this.#routing ?? this.#placeEntries.get(group);
    if (!entry) return this.#journal.set(PLACE_KEY_PREFIX + group, place);
    entry.places ??= new Map();
    entry.places.set(group, place);
    this.#placeEntries.set(group, entry);
  }

  /**
   * Gives out the messages until the client stops or `signal` is aborted. Each
   * of several loops gets all of them. With `acknowledges`, the store knows of
   * each message first, and the message is processed once every loop has asked
   * for more.
   */
  async *read(
    signal: AbortSignal,
    acknowledges: boolean,
  ): AsyncGenerator<Message, void> {
    if (this.#hasDropped) {
      this.#hasDropped = false;
      this.#journal.set(PASSED_KEY, undefined);
      throw new MessagesDroppedError();
    }
    const feed = new Feed<Message>();
    const loop: Loop = { feed, unfinished: new Map(), acknowledges, signal };
    this.#loops.add(loop);
    signal.addEventListener("abort", () => this.#wake());
    try {
      // A loop that starts in the same step must get the first message too.
      await Promise.resolve();
      for (;;) {
        if (this.#isClosed || signal.aborted) return;
        if (feed.isIdle && this.#unread.length === 0) {
          this.#change ??= deferred();
          await this.#change.promise;
        } else if (acknowledges && feed.isIdle && !this.#isNextStored) {
          await this.#repeats.store();
        } else if (!feed.isIdle || this.#shareNext()) {
          const message = (await feed.take())!;
          yield message;
          this.#finish(loop, this.#entryOf(message));
        }
      }
    } finally {
      this.#end(loop);
    }
  }

  /**
   * Calls `action` when a loop gets past the group's messages so far. Returns false,
   * and never calls it, if all loops are past them already.
   */
  afterUnfinished(group: string | undefined, action: () => void): boolean {
    const lastOf = (messages: Message[]) =>
      messages.filter((message) => message.group === group).slice(-1);
    let last = lastOf(this.#unread);
    if (last.length === 0) {
      const loops = [...this.#loops];
      last = loops.flatMap(({ unfinished }) =>
        lastOf([...unfinished.values()]),
      );
    }
    for (const message of last) this.#entryOf(message).afterwards = action;
    return last.length > 0;
  }

  /** Reserves a message as the input of a transaction. */
  reserve(message: Message): Entry {
    const entry = this.#entries.get(message.processed);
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
    if (entry.isPassed || this.#window[0] === entry || this.#isClosed) {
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
    return entry.session === this.#ids.session && !entry.isPassed;
  }

  /**
   * Takes the messages up to a watermark as processed, because a transaction or
   * the application has committed it. They may be those of the previous client.
   * Throws a `TypeError` if `text` is no watermark.
   */
  onCommitted(text: string): void {
    const watermark = parseWatermark(text);
    if (!isAfter(watermark, this.#passed)) return;
    if (this.#window.length === 0) {
      const { session, sequenceId, places } = watermark;
      const entry = { session, sequenceId, bytes: 0, isProcessed: false };
      return this.#add(entry, () => this.#owner.onSkipped(places));
    }
    for (const entry of this.#window) {
      if (isAfter(entry, watermark)) break;
      entry.isProcessed = true;
    }
    void this.#advance();
  }

  /** With `keep`, the next client resumes the session. */
  close(keep: boolean): void {
    this.#isClosed = true;
    const isHandling = [...this.#loops].some(
      ({ acknowledges, unfinished }) => acknowledges && unfinished.size > 0,
    );
    this.#repeats.close(keep, isHandling || !!this.#unread[0]?.redelivered);
    clearTimeout(this.#ackTimer);
    for (const entry of this.#window) entry.turn?.resolve();
    this.#unread.length = 0;
    this.#wake();
  }

  get #isNextStored(): boolean {
    return this.#repeats.isStored(this.#entryOf(this.#unread[0]!));
  }

  #entryOf(message: Message): Entry {
    return this.#entries.get(message.processed)!;
  }

  /**
   * Moves the oldest unread message to all loops. Returns false if a
   * transaction has acknowledged it meanwhile.
   */
  #shareNext(): boolean {
    const message = this.#unread.shift()!;
    const entry = this.#entryOf(message);
    if (entry.isProcessed) {
      entry.afterwards?.();
      return false;
    }
    for (const loop of this.#loops) {
      const isKept = loop.feed.push(message, entry.bytes);
      if (isKept) loop.unfinished.set(entry, message);
      // It has fallen so far behind that it will throw.
      else this.#finishAll(loop);
    }
    return true;
  }

  /** A loop is done with a message. The last one marks it as processed. */
  #finish(loop: Loop, entry: Entry): void {
    if (!loop.unfinished.delete(entry) || this.#isClosed) return;
    entry.afterwards?.();
    if (!loop.acknowledges || entry.isInTransaction) return;
    for (const { unfinished } of this.#loops) {
      if (unfinished.has(entry)) return;
    }
    void this.#markProcessed(entry);
  }

  #finishAll(loop: Loop): void {
    for (const entry of loop.unfinished.keys()) this.#finish(loop, entry);
  }

  /**
   * An exception looks like `break`, so the end of a loop acknowledges nothing. Its
   * messages go to the next loop. But running loops have had them, and so can't get
   * them again: then the one in its hands is a gap.
   */
  #end(loop: Loop): void {
    this.#loops.delete(loop);
    if (this.#isClosed) return;
    const open = [...loop.unfinished].filter(([entry]) => !entry.isProcessed);
    if (loop.acknowledges && this.#loops.size === 0) {
      for (const [entry, message] of open.reverse()) {
        loop.unfinished.delete(entry);
        this.#unread.unshift(Object.assign(message, { redelivered: true }));
      }
    } else if (loop.acknowledges && open[0]) {
      this.#owner.onDropped(open[0][0].group, "doubt");
    }
    this.#finishAll(loop);
  }

  #watermarkOf(last: Entry): string {
    const places = new Map<string, unknown>();
    for (const entries of [this.#storing, this.#window]) {
      for (const entry of entries) {
        if (isAfter(entry, last)) break;
        for (const [group, place] of entry.places ?? []) {
          places.set(group, place);
        }
      }
    }
    const { session, sequenceId } = last;
    const clientId = this.#owner.clientId();
    return formatWatermark({
      clientId,
      session,
      sequenceId,
      places: [...places],
    });
  }

  #wake(): void {
    this.#change?.resolve();
    this.#change = undefined;
  }

  #setHasOrphans(hasOrphans: boolean): void {
    if (hasOrphans === this.#hasOrphans) return;
    this.#hasOrphans = hasOrphans;
    this.#journal.set(ORPHANS_KEY, hasOrphans || undefined);
  }

  #dropIfFull(): number {
    if (!this.#isAbove(1)) return 0;
    const dropped = this.#unread.splice(0);
    for (const message of dropped) {
      void this.#markProcessed(this.#entryOf(message));
    }
    const groups = new Set(dropped.map(({ group }) => group));
    for (const group of groups) this.#owner.onDropped(group, "overflow");
    return dropped.length;
  }

  /** Adds an entry to the window. It gets the places that `deliver` stores. */
  #add(entry: Entry, deliver: () => void): void {
    if (this.isCurrent(entry)) this.#ids.received = entry.sequenceId;
    this.#window.push(entry);
    this.#count(entry, 1);
    this.#routing = entry;
    try {
      deliver();
    } finally {
      this.#routing = undefined;
    }
    if (entry.isPushed) return;
    entry.isProcessed = true;
    void this.#advance();
  }

  #markProcessed(entry: Entry, state?: unknown): Promise<void> {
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
    if (!entry.isPassed) return this.#advance();
    this.#passedUnread--;
    if (this.#passedUnread === 0) this.#journal.set(PASSED_KEY, undefined);
    this.#release(entry);
    return this.#journal.flush();
  }

  /** Moves the watermark over the processed messages at the start of the window. */
  #advance(): Promise<void> {
    let count = 0;
    while (this.#window[count]?.isProcessed) count++;
    return count === 0 ? this.#journal.flush() : this.#pass(count);
  }

  /** Takes at least one message from the window, and stores that. */
  #pass(count: number): Promise<void> {
    for (let index = 0; index < count; index++) {
      const entry = this.#window.shift()!;
      entry.isPassed = true;
      this.#storePlacesOf(entry);
      if (entry.isProcessed) this.#release(entry);
      else this.#passedUnread++;
      this.#storing.push(entry);
    }
    const [next] = this.#window;
    next?.turn?.resolve();
    this.#setHasOrphans(next !== undefined && !this.isCurrent(next));

    const { session, sequenceId } = this.#storing.at(-1)!;
    this.#passed = { session, sequenceId };
    this.#journal.set(WATERMARK_KEY, this.#passed);
    const written = this.#journal.flush();
    written.then(() => {
      for (let index = 0; index < count; index++) this.#storing.shift();
      if (session === this.#ids.session) this.#ids.stored = sequenceId;
      this.#acknowledgeSoon();
    }, ignore);
    return written;
  }

  #storePlacesOf(entry: Entry): void {
    for (const [group, place] of entry.places ?? []) {
      this.#journal.set(PLACE_KEY_PREFIX + group, place);
      if (this.#placeEntries.get(group) === entry) {
        this.#placeEntries.delete(group);
        this.#forgetLeft(group);
      }
    }
  }

  #forgetLeft(group: string): void {
    if (!this.#left.delete(group)) return;
    this.#journal.set(LEFT_KEY_PREFIX + group, undefined);
  }

  #acknowledgeSoon(): void {
    if (this.#isClosed) return;
    this.#ackTimer ??= setTimeout(() => {
      this.#ackTimer = undefined;
      this.#owner.acknowledge(this.#ids.stored);
    }, ACK_DELAY_MS);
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
