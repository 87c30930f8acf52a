/**
 * The session's groups. It passes each message and response to its group's
 * `Membership`, which has one `Reader` for each handle and one for
 * `messages()`.
 */
import { ignore } from "../base/async.js";
import { ClosedError, SessionLostError } from "../base/errors.js";
import type { Request, Requests } from "../requests/requests.js";
import type { Journal, Stored } from "../stores/journal.js";
import type {
  ConnectedFrame,
  MessageFrame,
  Metadata,
  Response,
} from "../wire/frames.js";
import { AddedGroups } from "./added.js";
import {
  continuationAfter,
  epochOf,
  type Place,
  revisionOf,
} from "./cursor.js";
import { PLACE_KEY_PREFIX } from "./inbox.js";
import {
  type Context,
  joinFrame,
  type JoinOptions,
  Membership,
  MEMBERSHIP_KEY_PREFIX,
  type NewSession,
  type Rejoined,
  type StoredMembership,
} from "./membership.js";
import { type Listener, NO_MESSAGE, Reader } from "./reader.js";

const EPOCH_KEY = "epoch";

/**
 * How soon after a message the stored places of the token's quiet groups follow
 * it. All of a token's groups share one rewind, from the oldest of their places.
 */
const CATCH_UP_MS = 100;

/** Controls a reader that `Groups.open` has added. */
export interface Handle {
  setMetadata(metadata: Metadata): Promise<void>;
  close(): void;
}

export interface GroupsOwner {
  /** Takes a message for `messages()`. */
  onMessage(frame: MessageFrame, bytes: number): void;
  onRejoined(rejoined: Rejoined): void;
  /** See `Inbox.storePlace`. */
  storePlace(name: string, place: Place | undefined): void;
  /** The highest sequence id that can't come again after a restart. */
  storedId(): number;
}

export class Groups {
  readonly #context: Context;
  readonly #memberships = new Map<string, Membership>();
  readonly #added: AddedGroups;
  /** The first half of every position in the hub's log. */
  #epoch: string | undefined;
  /** The last message of this session that history keeps. */
  #latest = NO_MESSAGE;
  /** The rewind of the token's groups, until all its messages have arrived. */
  #tokenRewind: { awaited: number; revision: number } | undefined;
  /**
   * For each group that was left, the last sequence id before the leave's ack.
   * Such a message can be routed later, if it waits for the ack of a join.
   */
  readonly #leftAfter = new Map<string, number>();
  #leaveTimer: ReturnType<typeof setTimeout> | undefined;
  #catchUpTimer: ReturnType<typeof setTimeout> | undefined;
  /** See the constructor. */
  readonly #outlastsClient: boolean;
  /**
   * What handles do once the store has been read, which tells whether the
   * session is a member. Absent from then on.
   */
  #postponed: (() => void)[] | undefined = [];
  #isClosed = false;
  /** Why the client has stopped, unless the application has stopped it. */
  #failure: Error | undefined;

  /**
   * With `outlastsClient`, the next client of the store continues the groups of
   * `messages()` even if the session has ended.
   */
  constructor(
    journal: Journal,
    requests: Requests,
    owner: GroupsOwner,
    outlastsClient: boolean,
  ) {
    this.#outlastsClient = outlastsClient;
    this.#added = new AddedGroups(journal);
    this.#context = {
      journal,
      requests,
      messages: { onMessage: owner.onMessage },
      storedId: owner.storedId,
      storePlace: owner.storePlace,
      onRejoined: owner.onRejoined,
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

  /** The groups that have delivered messages, and that no new session joins. */
  get notRejoined(): string[] {
    return this.#added.names.filter((name) => !this.#isAskedFor(name));
  }

  restore(stored: Stored, requests: Request[]): void {
    this.#added.restore(stored);
    const records = stored.list<StoredMembership>(MEMBERSHIP_KEY_PREFIX);
    for (const [name, record] of records) {
      this.#membership(name).restore(
        record,
        stored.get(PLACE_KEY_PREFIX + name),
      );
    }
    for (const request of requests) {
      if (request.frame.type !== "joinGroup") continue;
      this.#membership(request.frame.group).restoreJoin(request);
    }
    this.#epoch = stored.get(EPOCH_KEY);
    this.#runPostponed();
  }

  /** See `InboxOwner.onSkipped`. */
  skipTo(places: [string, unknown][], mayRepeat: boolean): void {
    for (const [name, place] of places) {
      if (place) this.#memberships.get(name)?.skipTo(place as Place, mayRepeat);
    }
  }

  /** See `Membership.rejoinMessages`. */
  rejoinMessages(): void {
    const { requests } = this.#context;
    // These would bring their rewinds after the new ones.
    requests.failAll(({ isRejoin }) => !!isRejoin, new SessionLostError());
    for (const membership of this.#memberships.values()) {
      membership.onSessionLost(this.#epoch, false);
      membership.rejoinMessages();
    }
  }

  /** See `Membership.onInputUnknown`. */
  onInputUnknown(name: string): void {
    this.#memberships.get(name)?.onInputUnknown();
  }

  /**
   * Joins for `messages()`. Rejects if the request is invalid, or the group has
   * a handle.
   */
  async join(name: string, options: JoinOptions): Promise<Response> {
    if (this.#memberships.get(name)?.hasHandles) throw mixedUseOf(name);
    const request = this.#context.requests.submit(joinFrame(name, options));
    const membership = this.#membership(name);
    membership.joinMessages(request);
    return membership.resultOfJoin(await request.result.promise);
  }

  /** Undoes `join`. Rejects if the group has a handle. */
  async leave(name: string): Promise<void> {
    const membership = this.#memberships.get(name);
    if (membership?.hasHandles) throw mixedUseOf(name);
    membership?.onLeaveCalled();
    const request = this.#context.requests.submit({
      type: "leaveGroup",
      group: name,
    });
    await request.result.promise;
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
      return { setMetadata: () => Promise.reject(error), close: ignore };
    }
    const membership = this.#membership(name);
    if (membership.isJoinCalled) throw mixedUseOf(name);
    const reader = new Reader(kind, listener, frame.rewind);
    membership.addHandle(reader);
    this.#afterRestore(() => membership.joinHandle(reader, frame));
    return {
      setMetadata: (metadata) => this.#setMetadata(name, reader, metadata),
      close: () => membership.closeHandle(reader),
    };
  }

  positionOf({ revision }: MessageFrame): string | undefined {
    if (revision === undefined || this.#epoch === undefined) return undefined;
    return `${this.#epoch}.${revision}`;
  }

  /**
   * Whether a message must wait for the ack of a join, which tells whose it is.
   * After a resume, a rewind can precede its ack.
   */
  awaitsAck({ group, revision, delivery }: MessageFrame): boolean {
    if (group === undefined || revision === undefined || delivery) return false;
    return this.#memberships.get(group)?.awaitsAck ?? false;
  }

  /** Gives a message to its readers. */
  route(frame: MessageFrame, bytes: number): void {
    const { group, revision, sequenceId } = frame;
    const { messages } = this.#context;
    if (group === undefined) return messages.onMessage(frame, bytes);
    const precedesLeave = sequenceId <= (this.#leftAfter.get(group) ?? 0);
    if (!precedesLeave && !this.#isAskedFor(group)) this.#added.add(group);
    // Without history, a group that nobody has joined needs no cursor.
    if (revision === undefined && !this.#memberships.has(group)) {
      return messages.onMessage(frame, bytes);
    }
    const membership = this.#membership(group);
    membership.deliver(frame, bytes, precedesLeave);
    if (revision === undefined) return;

    this.#latest = { sequenceId, revision };
    if (membership.isInToken) this.#onTokenMessage(revision);
    if (this.#outlastsClient) this.#catchUpSoon();
  }

  /** Learns the epoch from a position in any response. */
  onPosition(position: string | undefined): void {
    if (!position || epochOf(position) === this.#epoch) return;
    this.#setEpoch(epochOf(position));
  }

  /**
   * `precedingId` is the sequence id of the last message that is known to precede
   * the request's effect.
   */
  onOutcome(request: Request, response: Response, precedingId: number): void {
    const { frame } = request;
    if (frame.type !== "joinGroup" && frame.type !== "leaveGroup") return;
    const membership = this.#memberships.get(frame.group);
    if (!membership) return;
    if (frame.type === "leaveGroup") {
      membership.onLeaveOutcome(request, response);
    } else {
      membership.onJoinOutcome(request, response, precedingId);
      this.#leaveUnreadSoon();
    }
  }

  /** The ack of a leave has arrived behind the message `receivedId`. */
  onLeft(name: string, receivedId: number): void {
    const storedId = this.#context.storedId();
    for (const [other, id] of this.#leftAfter) {
      if (id <= storedId) this.#leftAfter.delete(other);
    }
    this.#leftAfter.set(name, receivedId);
    this.#added.delete(name);
  }

  /** See `Membership.needsNoRight`. */
  needsNoRight(name: string, join: Request): boolean {
    return this.#memberships.get(name)?.needsNoRight(join) ?? false;
  }

  /**
   * See `RenewedFrame` and `RenewalOwner.onRenewed`. Returns the groups that
   * the application has lost.
   */
  onRenewed(
    groups: string[],
    named: string[],
    interrupted: string[],
  ): string[] {
    const present = new Set(groups);
    for (const name of interrupted) {
      this.#memberships.get(name)?.onInterrupted();
    }
    for (const name of named) {
      if (present.has(name)) this.#membership(name).onNamed();
    }
    for (const name of this.#added.names) {
      if (!present.has(name)) this.#added.delete(name);
    }
    const lost = [];
    for (const [name, membership] of [...this.#memberships]) {
      if (!present.has(name) && membership.onOutside()) lost.push(name);
    }
    return lost;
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
      if (!this.#tokenRewind) membership.catchUp(this.#latest);
      membership.onSessionLost(this.#epoch, hasDropped);
    }
    this.#latest = NO_MESSAGE;
    this.#tokenRewind = undefined;
    this.#leftAfter.clear();
    this.#added.clear();
    this.#setEpoch(undefined);
  }

  /** The `oncewire_rewind` that continues the token's groups in a new session. */
  rewindOfToken(groups: string[]): string | undefined {
    const cursors = groups
      .flatMap((name) => this.#memberships.get(name)?.tokenReaders ?? [])
      .map(({ cursor }) => cursor)
      .filter(({ progress }) => progress);
    const epoch = cursors[0]?.epoch;
    if (epoch === undefined) return undefined;
    return continuationAfter(
      epoch,
      cursors.map(({ progress }) => progress!),
    );
  }

  /**
   * Continues the groups of a lost session. `groups` are the token's, and
   * `rewind` is the result of `rewindOfToken`.
   */
  onNewSession(
    frame: ConnectedFrame,
    groups: string[],
    rewind: string | undefined,
  ): void {
    const { position, rewound = 0, complete, historyGroups } = frame;
    this.onPosition(position);
    const fillsGap = rewind !== undefined && complete;
    const session: NewSession = {
      epoch: this.#epoch,
      position,
      tokenGroups: new Set(groups),
      filledGroups: new Set(fillsGap ? historyGroups : []),
      hasRewind: rewind !== undefined,
    };
    for (const name of groups) this.#membership(name);
    for (const membership of this.#memberships.values()) {
      membership.onNewSession(session);
    }

    this.#tokenRewind = undefined;
    if (position === undefined) return;
    const revision = revisionOf(position);
    if (rewound === 0) this.#onTokenRewound(revision);
    else this.#tokenRewind = { awaited: rewound, revision };
  }

  /** Reports what a new session has decided without a request. */
  onAttached(): void {
    for (const membership of [...this.#memberships.values()]) {
      membership.reportRejoin();
    }
    this.#leaveUnreadSoon();
  }

  /**
   * Forgets the groups of the previous client. Joins that are under way stay.
   */
  clear(): void {
    for (const membership of this.#memberships.values()) membership.clear();
  }

  /**
   * Ends all handles, with `failure` if there is one. With `keep`, the groups
   * stay in the store for the next client.
   */
  close(keep: boolean, failure?: Error): void {
    this.#isClosed = true;
    this.#failure = failure;
    clearTimeout(this.#leaveTimer);
    clearTimeout(this.#catchUpTimer);
    for (const membership of this.#memberships.values()) {
      membership.endHandles(failure);
    }
    this.#runPostponed();
    if (this.#outlastsClient) return this.#catchUp();
    if (keep) return;
    this.clear();
    this.#setEpoch(undefined);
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

  #onTokenMessage(revision: number): void {
    const rewind = this.#tokenRewind;
    if (!rewind) return;
    rewind.awaited--;
    if (rewind.awaited > 0 && revision <= rewind.revision) return;
    this.#tokenRewind = undefined;
    this.#onTokenRewound(rewind.revision);
  }

  /** The token's groups have caught up with the start of the session. */
  #onTokenRewound(revision: number): void {
    for (const membership of this.#memberships.values()) {
      membership.onTokenRewound(revision);
    }
  }

  #catchUpSoon(): void {
    this.#catchUpTimer ??= setTimeout(() => {
      this.#catchUpTimer = undefined;
      this.#catchUp();
    }, CATCH_UP_MS);
  }

  #catchUp(): void {
    if (this.#tokenRewind) return;
    for (const membership of this.#memberships.values()) {
      if (membership.isInToken) membership.catchUp(this.#latest);
    }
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

  #isAskedFor(name: string): boolean {
    return this.#memberships.get(name)?.isAskedFor ?? false;
  }

  #setEpoch(epoch: string | undefined): void {
    this.#epoch = epoch;
    this.#context.journal.set(EPOCH_KEY, epoch);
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
