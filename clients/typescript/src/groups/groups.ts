/**
 * The session's groups. It passes each message and response to its group's
 * `Membership`, which has one `Reader` for each handle and one for
 * `messages()`.
 */
import { ignore } from "../base/async.js";
import { ClosedError } from "../base/errors.js";
import type { Request } from "../requests/request.js";
import { OUTSTANDING_MAX, type Requests } from "../requests/requests.js";
import type { Journal, Stored } from "../stores/journal.js";
import type {
  ConnectedFrame,
  MessageFrame,
  Metadata,
  RenewedFrame,
  Response,
  Upstream,
} from "../wire/frames.js";
import { Consumer } from "./consumer.js";
import { type EmitGap, Gaps } from "./gaps.js";
import { type Inbox, ORPHANS_KEY, PLACE_KEY_PREFIX } from "./inbox.js";
import { joinFrame, type JoinOptions } from "./join.js";
import {
  type Context,
  Membership,
  MEMBERSHIP_KEY_PREFIX,
  type StoredMembership,
} from "./membership.js";
import { parsePosition, type Place, type Position } from "./place.js";
import { type Listener, Reader } from "./reader.js";

const START_KEY = "start";
const OVERTAKEN_KEY = "overtaken";
const REMOVAL_KEY = "removal";

/**
 * How long a `removed` frame may take after the `renewed` that lacks its group. An
 * older gateway sends none.
 */
const REMOVAL_WAIT_MS = 5_000;

/** A `removed` frame's revision, and the sequence id of the message before it. */
interface LastRemoval {
  revision: number;
  after: number;
}

/** A `removed` frame, which waits for the messages before it. */
export interface Removal {
  readonly revision: number;
  readonly groups: Set<string>;
  /** The groups that a join has brought back since. */
  readonly rejoined: Set<string>;
}

/** Controls a reader that `Groups.open` has added. */
export interface Handle {
  setMetadata(metadata: Metadata): Promise<void>;
  /** The listener could not keep a message. */
  onDropped(): void;
  close(): void;
}

export interface GroupsOwner {
  /** Takes a message for `messages()`. */
  onMessage(frame: MessageFrame, bytes: number, gaps?: number): void;
  onGap: EmitGap;
}

export class Groups {
  readonly gaps: Gaps;
  readonly #context: Context;
  readonly #memberships = new Map<string, Membership>();
  /**
   * Where the session began. All its messages have this epoch, because a restore
   * ends the session. Absent before the first session.
   */
  #start: Position | undefined;
  /**
   * For each group that was left, the leave and the last sequence id before its ack.
   * Such a message can be routed later, if it waits for the ack of a join.
   */
  readonly #leftAfter = new Map<string, { leave: Request; id: number }>();
  /** See `onMessagesOvertaken`. A group stays until the ack of a later join or leave. */
  readonly #overtaken = new Set<string>();
  /** The groups that the previous client's handles were reading, until a join's ack. */
  readonly #endedHandles = new Set<string>();
  #leaveTimer: ReturnType<typeof setTimeout> | undefined;
  /** The revision of the session's last `removed` frame. */
  #removedAt = 0;
  #removalTimer: ReturnType<typeof setTimeout> | undefined;
  /**
   * What handles do once the store has been read, which tells whether the
   * session is a member. Absent from then on.
   */
  #postponed: (() => void)[] | undefined = [];
  #isClosed = false;
  /** Why the client has stopped, unless the application has stopped it. */
  #failure: Error | undefined;

  /**
   * With `isConsumer`, the next client of the store continues the groups of
   * `messages()` even if the session has ended.
   */
  constructor(
    journal: Journal,
    requests: Requests,
    inbox: Inbox,
    owner: GroupsOwner,
    isConsumer: boolean,
  ) {
    this.gaps = new Gaps(journal, owner.onGap, isConsumer);
    this.#context = {
      journal,
      requests,
      inbox,
      gaps: this.gaps,
      messages: { onMessage: owner.onMessage },
      sessionStart: () => this.#start!,
      consumer: isConsumer ? new Consumer(journal) : undefined,
      onHandleClosed: () => this.#leaveUnreadSoon(),
      onUnused: (name) => this.#memberships.delete(name),
    };
  }

  /** The groups that a new session would continue. */
  get names(): string[] {
    return [...this.#memberships.values()]
      .filter(({ isContinued }) => isContinued)
      .map(({ name }) => name);
  }

  restore(stored: Stored, requests: Request[]): void {
    this.gaps.restore(stored);
    this.#context.consumer?.restore(stored);
    const records = stored.list<StoredMembership>(MEMBERSHIP_KEY_PREFIX);
    for (const [name, record] of records) {
      const place = stored.get<Place>(PLACE_KEY_PREFIX + name);
      this.#membership(name).restore(record, place);
    }
    // Takes over the joins that the previous client has left without an outcome.
    for (const join of requests) {
      if (join.frame.type !== "joinGroup") continue;
      this.#membership(join.frame.group).readers.joins.set(join, undefined);
    }
    this.#start = stored.get(START_KEY);
    // If the messages before the frame come again, the frame must follow them again.
    const removal = stored.get<LastRemoval>(REMOVAL_KEY);
    if (removal && removal.after <= this.#context.inbox.storedId) {
      this.#removedAt = removal.revision;
    }
    for (const name of stored.get<string[]>(OVERTAKEN_KEY) ?? []) {
      this.#overtaken.add(name);
    }
    this.#runPostponed();
  }

  /** A handle that follows one of the previous client has missed what came between. */
  noteEndedHandles(stored: Stored): void {
    const records = stored.list<StoredMembership>(MEMBERSHIP_KEY_PREFIX);
    for (const [name, { joinedFor }] of records) {
      if (joinedFor === "handles") this.#endedHandles.add(name);
    }
  }

  /** See `InboxOwner.onSkipped`. */
  skipTo(places: [string, unknown][]): void {
    for (const [name, place] of places) {
      if (place) this.#membership(name).skipTo(place as Place);
    }
  }

  /** See `Consumer.noteForeignWatermark`. */
  noteForeignWatermark(watermark: string): boolean {
    return this.#context.consumer!.noteForeignWatermark(watermark);
  }

  /** See `Membership.onRestored`. */
  onRestored(stored: Stored): void {
    for (const membership of this.#memberships.values()) {
      membership.onRestored(stored.get(ORPHANS_KEY) === true);
    }
  }

  /** `messages()` has dropped some that the application has not had. */
  onMessagesDropped(): void {
    for (const membership of this.#memberships.values()) {
      membership.onMessagesMissed();
    }
    this.reportGaps();
  }

  /** The input of a transaction may or may not have had its effect. */
  onInputUnknown(name: string): void {
    this.#memberships.get(name)?.onMessagesMissed();
  }

  /**
   * Joins for `messages()`. Rejects if the request is invalid, or the group has
   * a handle.
   */
  async join(name: string, options: JoinOptions): Promise<Response> {
    if (this.hasHandles(name)) throw mixedUseOf(name);
    const { consumer, requests } = this.#context;
    const request = requests.submit(joinFrame(name, options));
    const membership = this.#membership(name);
    membership.joinMessages(request);
    const response = await request.result.promise;
    if (consumer) {
      // Only the rejoin tells whether a group that has come back has a gap.
      const { rejoins } = membership.readers;
      await Promise.allSettled(rejoins.map(({ result }) => result.promise));
      // From here on the application relies on its place, also after a crash.
      await this.#context.journal.flush();
    }
    return membership.gap.resultOfJoin(response);
  }

  /** Undoes `join`. Rejects if the group has a handle. */
  async leave(name: string): Promise<void> {
    const membership = this.#memberships.get(name);
    if (membership?.hasHandles) throw mixedUseOf(name);
    const isRefused =
      membership?.consumed.isBarred || this.gaps.isRefused(name);
    const mayBeIn = membership?.mayBeMember || membership?.readers.joins.size;
    membership?.onLeaveCalled();
    this.gaps.onLeaveCalled(name);
    // The gateway refuses even a leave without the right.
    if (isRefused && !mayBeIn) return this.#context.journal.flush();
    const frame: Upstream = { type: "leaveGroup", group: name };
    await this.#context.requests.submit(frame).result.promise;
  }

  /**
   * Adds a handle's reader, and joins for it. Throws if the request is invalid,
   * or `join` has joined the group.
   */
  open(
    name: string,
    kind: "handle" | "presence",
    options: JoinOptions,
    listener: Listener,
  ): Handle {
    const frame = joinFrame(name, options);
    this.#context.requests.check(frame);
    if (this.#isClosed) {
      listener.onEnd?.(this.#failure);
      const error = this.#failure ?? new ClosedError("the client has stopped");
      const setMetadata = () => Promise.reject(error);
      return { setMetadata, onDropped: ignore, close: ignore };
    }
    const membership = this.#membership(name);
    if (membership.isJoinCalled) throw mixedUseOf(name);
    const reader = new Reader(kind, listener, frame.rewind);
    membership.readers.addHandle(reader);
    this.#afterRestore(() => {
      const startsNow = kind === "handle" && frame.rewind === undefined;
      if (startsNow && this.#endedHandles.has(name)) reader.noteGap();
      membership.joinHandle(reader, frame);
    });
    return {
      setMetadata: (metadata) => this.#setMetadata(name, reader, metadata),
      onDropped: () => membership.onHandleDropped(reader),
      close: () => membership.closeHandle(reader),
    };
  }

  /** Returns a message's position, if history keeps the message. */
  positionOf({ revision, part = 0 }: MessageFrame): Position | undefined {
    if (revision === undefined || !this.#start) return undefined;
    return { epoch: this.#start.epoch, revision, part };
  }

  /** See `Readers.awaitsAck`. After a resume, a rewind can precede its ack. */
  awaitsAck(frame: MessageFrame): boolean {
    if (frame.group === undefined || frame.delivery) return false;
    return (
      this.#memberships.get(frame.group)?.readers.awaitsAck(frame) ?? false
    );
  }

  /** Gives a message to its readers. */
  route(frame: MessageFrame, bytes: number): void {
    const { group, sequenceId } = frame;
    const { messages } = this.#context;
    if (group === undefined) return messages.onMessage(frame, bytes);
    const left = this.#leftAfter.get(group);
    const leave = left && sequenceId <= left.id ? left.leave : undefined;
    const position = this.positionOf(frame);
    this.#membership(group).deliver({ frame, bytes, position, leave });
  }

  /** Each resume repeats a `removed` frame, until a later message is acknowledged. */
  isNewRemoval(revision: number): boolean {
    return revision > this.#removedAt;
  }

  onRemoved({ revision, groups, rejoined }: Removal): void {
    const { inbox, journal } = this.#context;
    this.#removedAt = revision;
    const last: LastRemoval = { revision, after: inbox.receivedId };
    journal.set(REMOVAL_KEY, last);
    for (const name of groups) {
      this.#membership(name).onRemoved();
      if (!rejoined.has(name)) continue;
      const membership = this.#membership(name);
      membership.onMember();
      membership.reportGap();
    }
  }

  hasHandles(name: string): boolean {
    return this.#memberships.get(name)?.hasHandles ?? false;
  }

  /** With `hasBacklog`, messages from before the response have yet to be routed. */
  onOutcome(request: Request, response: Response, hasBacklog: boolean): void {
    const { frame } = request;
    if (frame.type !== "joinGroup" && frame.type !== "leaveGroup") return;
    const membership = this.#memberships.get(frame.group);
    if (!membership) return;
    if (frame.type === "leaveGroup") {
      return membership.onLeaveOutcome(request, response);
    }
    if (!response.error && this.#overtaken.has(frame.group)) {
      membership.onJoinAfterOvertakenLeave(request, response, hasBacklog);
      // This ack has come behind all messages from before the leave.
      const isLastJoin = membership.readers.joins.size <= 1;
      if (isLastJoin && !hasBacklog) this.#overtaken.delete(frame.group);
      this.#storeOvertaken();
    }
    if (!response.error) this.#endedHandles.delete(frame.group);
    membership.onJoinOutcome(request, response);
    this.#leaveUnreadSoon();
  }

  /** The ack of a leave has arrived behind the message `receivedId`. */
  onLeft(name: string, leave: Request, receivedId: number): void {
    const storedId = this.#context.inbox.storedId;
    for (const [other, { id }] of this.#leftAfter) {
      // `onMessagesOvertaken` needs the leaves that can be in flight at once.
      if (this.#leftAfter.size < OUTSTANDING_MAX) break;
      if (id <= storedId) this.#leftAfter.delete(other);
    }
    this.#leftAfter.set(name, { leave, id: receivedId });
    if (this.#overtaken.delete(name)) this.#storeOvertaken();
  }

  /**
   * The socket has ended, and its acks may have overtaken messages. That happens only
   * before a close for a refused token (R16), and under `Backpressure`. So unless a
   * message has followed a leave's ack, the next socket may bring some from before it.
   * A reader that gets one misses what was sent between the leave and its join.
   */
  onMessagesOvertaken(): void {
    for (const [name, { id }] of this.#leftAfter) {
      if (id < this.#context.inbox.receivedId) continue;
      if (this.#overtaken.has(name)) continue;
      this.#overtaken.add(name);
      this.#memberships.get(name)?.onLeaveOvertaken();
    }
    this.#storeOvertaken();
  }

  /** See `Membership.needsNoRight`. */
  needsNoRight(name: string, join: Request): boolean {
    return this.#memberships.get(name)?.needsNoRight(join) ?? false;
  }

  /**
   * With `hasLostRights`, a token has taken a group away since the last such frame.
   * Call `reportGaps` afterwards.
   */
  onRenewed(frame: RenewedFrame, hasLostRights: boolean): void {
    const { groups = [], named = [], interrupted = [] } = frame;
    const present = new Set(groups);
    for (const name of interrupted) {
      this.#memberships.get(name)?.onInterrupted();
    }
    for (const name of present) this.#membership(name).onMember();
    for (const name of named) {
      if (!present.has(name)) continue;
      const membership = this.#membership(name);
      const isBack = this.#overtaken.has(name) && !membership.isForMessages;
      membership.onNamed();
      if (isBack) membership.onLeaveOvertaken();
    }
    for (const [name, membership] of [...this.#memberships]) {
      if (!present.has(name)) membership.onOutside(hasLostRights);
      membership.consumed.regain();
    }
    clearTimeout(this.#removalTimer);
    this.#removalTimer = setTimeout(() => {
      for (const one of [...this.#memberships.values()]) one.onRemovalOverdue();
    }, REMOVAL_WAIT_MS);
  }

  /** See `Membership.disown`. */
  disown(error: Error): void {
    for (const membership of this.#memberships.values()) {
      membership.disown(error);
    }
  }

  /**
   * With `hasDropped`, `messages()` has dropped some that the application has
   * not had.
   */
  onSessionLost(hasDropped: boolean): void {
    for (const membership of this.#memberships.values()) {
      if (hasDropped) membership.onMessagesMissed();
      membership.onSessionLost();
    }
    for (const name of this.#context.inbox.takeLeft()) {
      this.gaps.onLeftTooEarly(name);
    }
    clearTimeout(this.#removalTimer);
    this.#removedAt = 0;
    this.#context.journal.set(REMOVAL_KEY, undefined);
    this.#leftAfter.clear();
    this.#overtaken.clear();
    this.#storeOvertaken();
  }

  /** Continues the groups of a lost session, and starts the named ones. */
  onNewSession(frame: ConnectedFrame): void {
    const { groups = [], position, rewound, complete } = frame;
    const isFirst = this.#start === undefined;
    if (!isFirst) this.gaps.onDirectLost();
    this.#setStart(parsePosition(position!));
    const named = new Set(groups);
    for (const name of named) this.#membership(name);
    // If the URL has asked for a rewind, earlier messages follow. The session's
    // start is then no place, because a reader would drop them.
    const firstPlace = rewound ? undefined : this.#start;
    // Handles go first. All rewinds share the outbox, and perhaps nobody reads
    // `messages()`.
    const wereNamed = new Set<string>();
    for (const [name, membership] of this.#memberships) {
      if (membership.isNamed) wereNamed.add(name);
      membership.continueHandles(named.has(name), firstPlace);
    }
    for (const [name, membership] of this.#memberships) {
      membership.continueMessages(wereNamed.has(name), firstPlace);
      // Later sessions continue from the readers' places instead.
      if (isFirst && complete === false) membership.onMessagesMissed();
    }
  }

  onAttached(): void {
    this.gaps.reportDirect();
    // A consumer has declared that it reads.
    if (this.#context.consumer) this.gaps.onMessagesCalled();
    this.reportGaps();
    this.#leaveUnreadSoon();
  }

  /** Tells the gap of each group that does not wait for a rejoin's ack. */
  reportGaps(): void {
    for (const membership of [...this.#memberships.values()]) {
      membership.reportGap();
    }
  }

  /** See `Membership.startOver`. */
  startOver(): void {
    for (const membership of this.#memberships.values()) membership.startOver();
  }

  /**
   * Forgets the groups of the previous client. Joins that are under way stay.
   */
  clear(): void {
    for (const membership of this.#memberships.values()) membership.clear();
    this.gaps.clear();
    this.#context.inbox.takeLeft();
    this.#overtaken.clear();
    this.#storeOvertaken();
  }

  /**
   * Ends all handles, with `failure` if there is one. With `keep`, the groups
   * stay in the store for the next client.
   */
  close(keep: boolean, failure?: Error): void {
    this.#isClosed = true;
    this.#failure = failure;
    clearTimeout(this.#leaveTimer);
    clearTimeout(this.#removalTimer);
    for (const membership of this.#memberships.values()) {
      membership.endHandles(failure);
    }
    this.#runPostponed();
    if (keep || this.#context.consumer) return;
    this.clear();
    this.#setStart(undefined);
  }

  async #setMetadata(
    name: string,
    reader: Reader,
    metadata: Metadata,
  ): Promise<void> {
    if (this.#postponed) {
      await new Promise<void>((resolve) => this.#afterRestore(resolve));
    }
    if (reader.state === "closed") {
      throw new ClosedError("the handle is closed");
    }
    const frame = joinFrame(name, { metadata: { ...metadata } });
    const request = this.#context.requests.submit(frame, { scope: "process" });
    await request.result.promise;
  }

  #afterRestore(action: () => void): void {
    if (this.#postponed) this.#postponed.push(action);
    else action();
  }

  #runPostponed(): void {
    for (const action of this.#postponed ?? []) action();
    this.#postponed = undefined;
  }

  /**
   * Waits a moment, so that a handle can be replaced by another without
   * leaving.
   */
  #leaveUnreadSoon(): void {
    if (this.#isClosed) return;
    this.#leaveTimer ??= setTimeout(() => {
      this.#leaveTimer = undefined;
      for (const membership of this.#memberships.values()) {
        membership.leaveIfUnread();
      }
    });
  }

  #storeOvertaken(): void {
    const names = this.#overtaken.size > 0 ? [...this.#overtaken] : undefined;
    this.#context.journal.set(OVERTAKEN_KEY, names);
  }

  #setStart(start: Position | undefined): void {
    this.#start = start;
    this.#context.journal.set(START_KEY, start);
  }

  /** Returns a group's membership, which it adds if there is none. */
  #membership(name: string): Membership {
    let membership = this.#memberships.get(name);
    if (!membership) {
      membership = new Membership(name, this.#context);
      this.#memberships.set(name, membership);
    }
    return membership;
  }
}

function mixedUseOf(group: string): TypeError {
  return new TypeError(
    `read the group ${JSON.stringify(group)} either through handles from group(), or through join() and leave(), but not both at once`,
  );
}
