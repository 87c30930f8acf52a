/**
 * The session's membership in one group, which all readers of that group share.
 * The application either opens handles for it, or calls `join`. In a group of
 * the token, `messages()` reads in both cases.
 *
 * Each reader joins for itself, with its own rewind. In a new session, it joins
 * again from its cursor. Only a group of the token, which the session may lack
 * the right to join, is rewound by the new session's URL instead.
 */
import { ClosedError, RefusedError } from "../base/errors.js";
import {
  failureOf,
  type Request,
  type Requests,
} from "../requests/requests.js";
import type { Journal } from "../stores/journal.js";
import type {
  MessageFrame,
  Metadata,
  Response,
  Upstream,
} from "../wire/frames.js";
import { check } from "../wire/validation.js";
import { epochOf, type Place, revisionOf } from "./cursor.js";
import {
  type Listener,
  type MessageNumbers,
  Reader,
  type ReaderKind,
  type Rewind,
  type StoredReader,
} from "./reader.js";

type JoinError = Error & { code?: string };

export const MEMBERSHIP_KEY_PREFIX = "membership/";

export interface Rejoined {
  group: string;
  /**
   * True if history has filled the gap between the two sessions. False means
   * that messages may be missing. If a gap shows only in the rewound text of a
   * stream, a second event with false follows.
   */
  complete: boolean;
  /**
   * Set if the gateway refused the join, or the new session's token does not
   * name a group that the old one did. The client is no longer in the group.
   */
  error?: Error;
}

/** What the memberships of a client share. */
export interface Context {
  readonly journal: Journal;
  readonly requests: Requests;
  /** The listener of `messages()`. */
  readonly messages: Listener;
  /** The highest sequence id that can't come again after a restart. */
  storedId(): number;
  /** See `Inbox.storePlace`. */
  storePlace(name: string, place: Place | undefined): void;
  onRejoined(rejoined: Rejoined): void;
  onHandleClosed(): void;
  /** Nobody has a use for this group any more. */
  onUnused(name: string): void;
}

export interface NewSession {
  epoch: string | undefined;
  /** Absent if no group of the token has history. */
  position: string | undefined;
  tokenGroups: Set<string>;
  /** The token's groups for which the URL's rewind brings the whole gap. */
  filledGroups: Set<string>;
  /** True if the URL has asked for earlier messages of the token's groups. */
  hasRewind: boolean;
}

/** Handles are left out, because they end with their client. */
export interface StoredMembership {
  messages?: StoredReader;
  isInToken: boolean;
  isForHandles: boolean;
  hasHistory?: boolean;
  metadata?: Metadata;
  /** Set until the application has been told. */
  rejoined?: Rejoined;
  rewinds: { after: number; revision: number; isForMessages: boolean }[];
}

export interface JoinOptions {
  /**
   * Asks for earlier messages: a count (`20`), a time (`"15m"`) or a position.
   * Default: the group's `rewind_on_join`.
   */
  rewind?: number | string;
  /**
   * The member's state for watchers, up to 1 KiB. A session has one for each
   * group, and keeps it if a join has none.
   */
  metadata?: Metadata;
}

/** The properties are set for a group with history. */
export interface JoinResult {
  /** The join's place in the hub's log. */
  position?: string;
  /** The number of earlier messages that come first. */
  rewound?: number;
  /**
   * The sequence id after which the rewind starts. From there on, the group's
   * messages have no gap or repeat.
   */
  rewoundAfter?: number;
  /** False if some of the messages that `rewind` asked for are gone. */
  complete?: boolean;
}

/** A join that has no outcome yet. */
interface Join {
  reader: Reader;
  /** True if the previous client has sent it. */
  isRestored: boolean;
}

export class Membership {
  readonly name: string;
  readonly #context: Context;
  /**
   * `messages()` comes first. The array is replaced, never changed, because a
   * listener may open or close a handle.
   */
  #readers: readonly Reader[] = [];
  readonly #joins = new Map<Request, Join>();
  /** Oldest first. */
  #rewinds: Rewind[] = [];
  #isInToken = false;
  /**
   * True if the session may be in the group on behalf of handles, also those of
   * an earlier page.
   */
  #isForHandles = false;
  /** True from a call of `join` until it fails, or until a call of `leave`. */
  #isJoinCalled = false;
  #hasHistory: boolean | undefined;
  #metadata: Metadata | undefined;
  /** Set from a new session's start until all readers have continued. */
  #rejoined: Rejoined | undefined;
  /** From a restart until a `join` returns: false if a rejoin was incomplete. */
  #isCompleteSinceRestart: boolean | undefined;

  constructor(name: string, context: Context) {
    this.name = name;
    this.#context = context;
  }

  get isInToken(): boolean {
    return this.#isInToken;
  }

  get isJoinCalled(): boolean {
    return this.#isJoinCalled;
  }

  get hasHandles(): boolean {
    return this.#readers.some(({ isHandle }) => isHandle);
  }

  /** True if a new session would continue the group for the application. */
  get isContinued(): boolean {
    return this.#isForMessages || this.#has("handle");
  }

  /** True if the application or its token has asked for the group. */
  get isAskedFor(): boolean {
    return this.#isForHandles || this.#isForMessages || this.#joins.size > 0;
  }

  /** True if a join that has no ack yet may have taken effect. */
  get awaitsAck(): boolean {
    const requests = [...this.#joins.keys()];
    return requests.some(({ isRejoin, copies }) => isRejoin || copies > 0);
  }

  /** The readers that only the token keeps in the group. */
  get tokenReaders(): Reader[] {
    if (!this.#isInToken) return [];
    return this.#readers.filter(({ state }) => state !== "joined");
  }

  get #messages(): Reader | undefined {
    return this.#readers.find(({ isHandle }) => !isHandle);
  }

  get #isForMessages(): boolean {
    return this.#isInToken || this.#messages?.state === "joined";
  }

  // What the application asks for

  /** Notes a join that was submitted for `messages()`. */
  joinMessages(request: Request): void {
    const reader = this.#openMessages();
    this.#joins.set(request, { reader, isRestored: false });
    this.#isJoinCalled = true;
  }

  onLeaveCalled(): void {
    this.#isJoinCalled = false;
  }

  /**
   * Returns the result of a `join`. After a restart, the rejoin precedes the
   * application's own, which must not hide its gap.
   */
  resultOfJoin(response: Response): Response {
    const isComplete = this.#isCompleteSinceRestart ?? true;
    this.#isCompleteSinceRestart = undefined;
    return isComplete ? response : { ...response, complete: false };
  }

  /** Adds a handle, which waits until `joinHandle` is called. */
  addHandle(reader: Reader): void {
    this.#readers = [...this.#readers, reader];
  }

  joinHandle(reader: Reader, frame: Upstream): void {
    if (reader.state === "closed") return;
    const isPresence = reader.kind === "presence";
    // Only a new member gets the list of a presence, or `rewind_on_join`.
    const wantsRewindOnJoin =
      !reader.asksForRewind && this.#hasHistory !== false;
    const mustBeNew = isPresence || (this.#isForHandles && wantsRewindOnJoin);
    this.#isForHandles = true;
    // The previous client may have called `join`, or a leave may have no ack yet.
    if (isPresence || !this.#isInToken) this.#closeMessages();
    else this.#messages?.unjoin();

    const isFirst = this.#readers.find(({ isHandle }) => isHandle) === reader;
    if (mustBeNew && isFirst && !this.#isInToken) this.#leave();
    this.#store();
    const request = this.#context.requests.submit(frame, { scope: "process" });
    this.#joins.set(request, { reader, isRestored: false });
  }

  /** Closes a handle, and withdraws its join if that has not been sent. */
  closeHandle(reader: Reader): void {
    if (reader.state === "closed") return;
    this.#remove(reader);
    for (const [request, join] of this.#joins) {
      if (join.reader !== reader) continue;
      if (request.copies > 0 || request.isRejoin) continue;
      this.#joins.delete(request);
      const error = new ClosedError("the handle is closed");
      this.#context.requests.fail(request, error);
    }
    this.#context.onHandleClosed();
  }

  /**
   * Leaves the group if the session is in it only for handles that are closed.
   */
  leaveIfUnread(): void {
    if (!this.#isForHandles || this.hasHandles) return;
    if (this.#isForMessages || this.#isJoinCalled || this.#isLeaving()) return;
    this.#leave();
  }

  // Messages

  /**
   * Offers a message to every reader. With `precedesLeave`, it has arrived
   * before the ack of a leave that has been handled since.
   */
  deliver(frame: MessageFrame, bytes: number, precedesLeave: boolean): void {
    // The server has added the session to the group.
    if (!this.#isForHandles && !this.#messages) {
      this.#openMessages();
      this.#store();
    }
    if (frame.revision !== undefined && !this.#hasHistory) {
      this.#hasHistory = true;
      this.#store();
    }
    const rewind = this.#rewindOf(frame);
    // A handle would miss what followed the leave, and count no gap. Its cursor
    // sees to the messages that history keeps, and a presence gets a new list.
    const isStale = precedesLeave && frame.revision === undefined;
    for (const reader of this.#readers) {
      if (isStale && reader.kind === "handle") continue;
      const outcome = reader.read(frame, bytes, rewind);
      if (outcome === "gap") this.#reportGap(reader);
    }
    if (frame.revision === undefined || !this.#messages) return;
    if (this.#messages.cursor.hasNoted(frame.sequenceId)) this.#store();
    else this.#storePlace();
  }

  /** The rewind of the token's groups has arrived, up to `revision`. */
  onTokenRewound(revision: number): void {
    if (!this.#isInToken) return;
    for (const { cursor } of this.tokenReaders) {
      if (cursor.progress) cursor.advanceTo(revision);
    }
    this.#storePlace();
  }

  /**
   * Moves the cursors up to the session's `latest` message. Messages arrive in
   * the order of the log, so a later one shows that nothing before it is missing.
   */
  catchUp(latest: MessageNumbers): void {
    if (this.#rejoined) return;
    // Until a join has its ack, only the token is known to keep the session in.
    if (this.#joins.size > 0 && !this.#isInToken) return;
    if (this.#rewinds.some(({ after }) => after >= latest.sequenceId)) return;
    for (const { state, cursor } of this.#readers) {
      const isMember = state === "joined" || this.#isInToken;
      if (isMember && cursor.progress) {
        cursor.advanceTo(latest.revision - 1, latest.revision);
      }
    }
    this.#storePlace();
  }

  /** Returns the rewind that a message is part of, or nothing if it is live. */
  #rewindOf({ sequenceId, revision }: MessageFrame): Rewind | undefined {
    if (revision === undefined) return undefined;
    const latest = this.#rewinds
      .filter(({ after }) => after < sequenceId)
      .pop();
    return latest && revision <= latest.revision ? latest : undefined;
  }

  #addRewind(rewind: Rewind): void {
    const rewinds = [...this.#rewinds, rewind];
    rewinds.sort((one, other) => one.revision - other.revision);
    const storedId = this.#context.storedId();
    while (rewinds[1] && rewinds[1].after <= storedId) rewinds.shift();
    this.#rewinds = rewinds;
  }

  // The gateway's responses

  /**
   * `precedingId` is the sequence id of the last message that is known to precede
   * the request's effect.
   */
  onJoinOutcome(
    request: Request,
    response: Response,
    precedingId: number,
  ): void {
    const join = this.#joins.get(request);
    this.#joins.delete(request);
    if (!response.error) {
      this.#metadata = optionsOf(request).metadata ?? this.#metadata;
      if (join) this.#onAccepted(request, join, response, precedingId);
    } else if (join && join.reader.state !== "closed") {
      const error = failureOf(response.error, response.position);
      if (request.isRejoin) this.#onRejoinRefused(request, join.reader, error);
      else this.#onJoinRefused(request, join.reader, error);
    }
    this.#store();
    this.reportRejoin();
  }

  /** True if a `Forbidden` would not end the reader of this join. */
  needsNoRight(join: Request): boolean {
    const isHandle = this.#joins.get(join)?.reader.isHandle ?? false;
    return isHandle && this.#isGivenByToken(join);
  }

  onLeaveOutcome(request: Request, { error }: Response): void {
    const wasForHandles = request.scope !== undefined;
    if (!error) {
      if (!wasForHandles) this.#resetMessages();
      this.#metadata = undefined;
      for (const reader of this.#readers) {
        if (reader.isHandle) reader.onOutside();
      }
    }
    const isIdle = !this.hasHandles && this.#joins.size === 0;
    if (isIdle && (!error || wasForHandles)) this.#isForHandles = false;
    this.#store();
  }

  #onAccepted(
    request: Request,
    { reader, isRestored }: Join,
    response: Response,
    precedingId: number,
  ): void {
    const { position, rewound, rewoundAfter, complete } = response;
    this.#isForHandles ||= reader.isHandle;
    this.#hasHistory = position !== undefined;

    const after = rewoundAfter ?? precedingId;
    const { rewind } = optionsOf(request);
    const join = { rewind, response, after, isRestored };
    if (request.isRejoin) {
      if (!complete) this.#noteGap(reader);
      reader.onRejoined(join);
    } else {
      reader.onJoined(join);
    }

    if (position !== undefined && rewound) {
      this.#addRewind({ after, revision: revisionOf(position), reader });
    }
  }

  #onJoinRefused(request: Request, reader: Reader, error: JoinError): void {
    if (!reader.isHandle) {
      const wasMember = this.#isForMessages || reader.cursor.progress;
      if (!wasMember) this.#resetMessages();
      this.#isJoinCalled &&=
        reader.state === "joined" || this.#isJoining(reader);
      return;
    }
    if (error.code === "Forbidden" && this.#isGivenByToken(request)) {
      reader.follow(this.#messages);
      reader.onReady({});
      return;
    }
    this.#end(reader, error);
  }

  /** The session needs no right to be in a group of its token. */
  #isGivenByToken(join: Request): boolean {
    const { rewind, metadata } = optionsOf(join);
    return this.#isInToken && rewind === undefined && metadata === undefined;
  }

  #onRejoinRefused(request: Request, reader: Reader, error: JoinError): void {
    if (!reader.isHandle && this.#isLeaving()) return;
    this.#noteGap(reader);

    if (error.code === "BadRequest" && optionsOf(request).rewind === "0") {
      // The group has lost its history rule.
      this.#submitRejoin(reader, undefined);
    } else if (this.#isInToken && !reader.isHandle) {
      // The token's rewind may repeat messages, which only this cursor knows.
      reader.unjoin();
    } else {
      if (this.#rejoined) this.#rejoined.error = error;
      reader.reportGap();
      this.#end(reader, error);
    }
  }

  // Renewals

  /** A new token has put the session into the group. */
  onNamed(): void {
    if (this.#has("presence")) return;
    this.#isInToken = true;
    this.#openMessages();
    this.#store();
  }

  /**
   * The session is in the group, but a token may have taken it out for a while,
   * and with it the messages that were waiting.
   */
  onInterrupted(): void {
    if (!this.isContinued) return;
    this.#rejoined ??= { group: this.name, complete: false };
    this.#rejoined.complete = false;
    for (const reader of this.#readers) {
      if (reader.state !== "waiting" || this.awaitsAck) reader.interrupt();
    }
    this.#store();
    this.reportRejoin();
  }

  /**
   * The session is not in the group. Ends its readers, except for those whose
   * joins have yet to be answered. Returns true if the application had any.
   */
  onOutside(): boolean {
    const lost = this.#readers.filter((reader) => {
      if (!reader.isHandle) return this.#isForMessages && !this.#isLeaving();
      return reader.state !== "waiting";
    });
    const ended = lost.filter((reader) => !this.#isJoining(reader));
    const error = new RefusedError(
      "Forbidden",
      "the session is no longer in the group",
    );
    this.#isInToken = false;
    for (const reader of ended) this.#end(reader, error);
    for (const reader of this.#readers) reader.onOutside();
    this.#isForHandles &&= this.hasHandles || this.#joins.size > 0;
    if (this.#joins.size === 0) this.#metadata = undefined;
    this.#store();
    return ended.length > 0;
  }

  // From one session to the next

  /** The joins that are under way have failed, because they are another user's. */
  disown(error: Error): void {
    const joins = [...this.#joins.values()];
    this.#joins.clear();
    this.#metadata = undefined;
    for (const { reader } of joins) {
      const isNew = reader.state === "waiting" || reader.state === "following";
      if (isNew) this.#end(reader, error);
    }
    this.#store();
  }

  /**
   * `epoch` is that of the session's log. With `hasDropped`, `messages()` has
   * dropped some, so that its cursor is ahead of the application.
   */
  onSessionLost(epoch: string | undefined, hasDropped: boolean): void {
    if (hasDropped) this.#messages?.cursor.reset();
    for (const reader of this.#readers) reader.onSessionLost(epoch);
    for (const request of this.#joins.keys()) {
      if (request.isRejoin) this.#joins.delete(request);
    }
    this.#rewinds = [];
    this.#store();
  }

  onNewSession(session: NewSession): void {
    const wasInToken = this.#isInToken;
    this.#isInToken =
      session.tokenGroups.has(this.name) && !this.#has("presence");
    if (this.#isInToken) this.#openMessages();

    for (const reader of this.#readers) {
      // The token's rewind may reach back to before the reader's first message.
      if (this.#isInToken) reader.cursor.dropOlder();
      // A handle that asks for no rewind gets that of the token's group.
      if (this.#isInToken && !reader.asksForRewind) reader.follow();
      if (reader.state === "joined") {
        this.#rejoin(reader);
      } else if (reader.state === "following") {
        // Only the token has let a handle follow, so now it needs a join.
        if (reader.isHandle && !this.#isInToken) this.#rejoin(reader);
        else this.#followOn(reader, session, wasInToken);
      }
    }
    this.#isForHandles = this.hasHandles;
    this.#store();
  }

  /**
   * Continues `messages()` from its stored place once more. The session has
   * continued from a later one, and the messages in between have ended with the
   * previous client.
   */
  rejoinMessages(): void {
    const reader = this.#messages;
    if (reader && this.#isForMessages) this.#rejoin(reader);
    this.#store();
  }

  /** The input of a transaction may or may not have had its effect. */
  onInputUnknown(): void {
    if (this.#isForMessages) {
      this.#rejoined = { group: this.name, complete: false };
    }
  }

  #rejoin(reader: Reader): void {
    this.#rejoined ??= { group: this.name, complete: true };
    // Each group of a token has a cursor if one of them has history.
    const continuation =
      this.#hasHistory === false ? undefined : reader.continuation();
    if (!continuation?.isExact || !this.#hasHistory) this.#noteGap(reader);
    // Without a rewind, the group's `rewind_on_join` could repeat messages.
    const nothing = this.#hasHistory ? "0" : undefined;
    this.#submitRejoin(reader, continuation?.rewind ?? nothing);
  }

  #submitRejoin(reader: Reader, rewind: string | undefined): void {
    const frame = joinFrame(this.name, { rewind, metadata: this.#metadata });
    const request = this.#context.requests.submit(frame, {
      isRejoin: true,
      isUrgent: true,
      scope: reader.isHandle ? "process" : undefined,
    });
    this.#joins.set(request, { reader, isRestored: false });
  }

  /** Continues a reader that is in its group by the token or the server. */
  #followOn(reader: Reader, session: NewSession, wasInToken: boolean): void {
    const { cursor } = reader;
    const { position } = session;
    const isSameLog =
      position !== undefined &&
      cursor.epoch !== undefined &&
      cursor.isContinuedAt(position);
    // A handle that was opened since the last session has nothing to continue.
    const isNew =
      reader.isHandle && this.#isJoining(reader) && !cursor.progress;
    if (wasInToken && this.#isInToken && !isNew) {
      this.#rejoined ??= { group: this.name, complete: true };
      const isFilled = isSameLog && session.filledGroups.has(this.name);
      if (!isFilled || !cursor.progress?.isExact) this.#noteGap(reader);
    } else if (wasInToken && !this.#isInToken) {
      this.#noteUnnamed(reader);
    }

    if (this.#isInToken && position && cursor.isReplacedAt(position)) {
      cursor.beginEpoch(epochOf(position));
    } else if (!isSameLog) {
      cursor.reset();
      // Without a cursor, nothing tells which of the rewind's messages repeat.
      if (wasInToken && session.hasRewind && position) {
        reader.skipTo(revisionOf(position));
      }
    }
    cursor.epoch = session.epoch;
    const { progress } = cursor;
    if (!this.#isInToken && !reader.isHandle && !progress) {
      this.#resetMessages();
    }
    if (!this.#isInToken || position === undefined) return;
    if (session.hasRewind && !wasInToken && !reader.isHandle) {
      // That rewind is for other groups. In this one, it may bring what
      // `messages()` has had, or what precedes that.
      cursor.advanceTo(progress?.revision ?? revisionOf(position));
      cursor.expectRepeats();
    } else if (!progress) {
      cursor.advanceTo(0);
    }
  }

  /** `messages()` was in the group by a token, and the new one does not name it. */
  #noteUnnamed(reader: Reader): void {
    this.#rejoined ??= { group: this.name, complete: false };
    this.#noteGap(reader);
    // A handle or a join may still get the session into the group.
    if (this.hasHandles || this.#isJoining(reader)) return;
    const message = "the new session's token does not name the group";
    this.#rejoined.error = new RefusedError("Forbidden", message);
  }

  #noteGap(reader: Reader): void {
    if (this.#rejoined) this.#rejoined.complete = false;
    reader.noteGap();
  }

  /** Reports a gap that has shown only in the messages of a rewind. */
  #reportGap(reader: Reader): void {
    this.#rejoined ??= { group: this.name, complete: false };
    this.#noteGap(reader);
    this.reportRejoin();
  }

  /** Reports the outcome for the group, once no reader waits for its own. */
  reportRejoin(): void {
    const rejoined = this.#rejoined;
    if (!rejoined) return;
    if ([...this.#joins.keys()].some(({ isRejoin }) => isRejoin)) return;
    this.#rejoined = undefined;
    this.#isCompleteSinceRestart &&= rejoined.complete;
    // The store is written only after this function, so a crash can repeat the
    // event but can't suppress it.
    this.#store();
    for (const reader of this.#readers) reader.reportGap();
    // A companion group concerns the application only if it is lost.
    if (rejoined.error || !this.#has("presence")) {
      this.#context.onRejoined(rejoined);
    }
  }

  // From one client to the next

  restore(record: StoredMembership, place: Place | undefined): void {
    this.#isInToken = record.isInToken;
    this.#isForHandles = record.isForHandles;
    this.#hasHistory = record.hasHistory;
    this.#metadata = record.metadata;
    this.#rejoined = record.rejoined;
    this.#isCompleteSinceRestart = true;
    if (record.messages) {
      const reader = this.#openMessages();
      reader.restore(record.messages);
      if (place) reader.cursor.place = place;
    }
    this.#rewinds = record.rewinds.map(({ after, revision, isForMessages }) => {
      const reader = isForMessages ? this.#messages : undefined;
      return { after, revision, reader };
    });
  }

  /** See `InboxOwner.onSkipped`. */
  skipTo(place: Place, mayRepeat: boolean): void {
    const cursor = this.#messages?.cursor;
    if (!cursor) return;
    cursor.place = place;
    if (mayRepeat) cursor.expectRepeats();
    this.#store();
  }

  /** Takes over a join that the previous client has left without an outcome. */
  restoreJoin(request: Request): void {
    this.#joins.set(request, {
      reader: this.#openMessages(),
      isRestored: true,
    });
  }

  /**
   * Forgets the membership of the previous client. Joins that are under way
   * stay.
   */
  clear(): void {
    this.#resetMessages();
    this.#isForHandles = this.hasHandles;
    this.#metadata = undefined;
    this.#rejoined = undefined;
    this.#store();
  }

  /** Ends all handles, because the client has stopped. */
  endHandles(failure?: Error): void {
    for (const reader of this.#readers) {
      if (!reader.isHandle) continue;
      this.#remove(reader);
      reader.listener.onEnd?.(failure);
    }
    this.#joins.clear();
  }

  /** Stores the membership, or forgets it if nobody has a use for it. */
  #store(): void {
    this.#storePlace();
    const key = MEMBERSHIP_KEY_PREFIX + this.name;
    const isUsed =
      this.#isForHandles || this.#readers.length > 0 || this.#joins.size > 0;
    if (!isUsed && !this.#rejoined) {
      this.#context.onUnused(this.name);
      this.#context.journal.set(key, undefined);
      return;
    }
    const messages = this.#messages;
    const record: StoredMembership = {
      messages: messages?.toStored(),
      isInToken: this.#isInToken,
      isForHandles: this.#isForHandles,
      hasHistory: this.#hasHistory,
      metadata: this.#metadata,
      rejoined: this.#rejoined && { ...this.#rejoined, error: undefined },
      rewinds: this.#rewinds.map(({ after, revision, reader }) => ({
        after,
        revision,
        isForMessages: reader === messages,
      })),
    };
    this.#context.journal.set(key, record);
  }

  #storePlace(): void {
    this.#context.storePlace(this.name, this.#messages?.cursor.place);
  }

  // Readers and their requests

  #has(kind: ReaderKind): boolean {
    return this.#readers.some((reader) => reader.kind === kind);
  }

  /** Returns the reader of `messages()`, which it adds if there is none. */
  #openMessages(): Reader {
    const existing = this.#messages;
    if (existing) return existing;
    const reader = new Reader("messages", this.#context.messages);
    this.#readers = [reader, ...this.#readers];
    return reader;
  }

  /** Stops reading for `messages()`, without leaving the group. */
  #closeMessages(): void {
    const reader = this.#messages;
    if (reader) this.#remove(reader);
    this.#isInToken = false;
    this.#isJoinCalled = false;
    this.#store();
  }

  /**
   * Takes `messages()` out of the group. If it is about to join, its reader
   * stays, and starts anew.
   */
  #resetMessages(): void {
    const reader = this.#messages;
    if (!reader || !this.#isJoining(reader)) return this.#closeMessages();
    reader.reset();
    this.#isInToken = false;
    this.#store();
  }

  /** Ends a reader that can't be in the group. */
  #end(reader: Reader, error: Error): void {
    if (reader.isHandle) this.closeHandle(reader);
    else this.#closeMessages();
    reader.listener.onEnd?.(error);
  }

  #remove(reader: Reader): void {
    reader.close();
    this.#readers = this.#readers.filter((other) => other !== reader);
  }

  #isJoining(reader: Reader): boolean {
    return [...this.#joins.values()].some((join) => join.reader === reader);
  }

  #isLeaving(): boolean {
    const leaves = this.#context.requests.filter(
      (frame) => frame.type === "leaveGroup" && frame.group === this.name,
    );
    return leaves.length > 0;
  }

  /** Leaves on behalf of handles. */
  #leave(): void {
    const frame: Upstream = { type: "leaveGroup", group: this.name };
    this.#context.requests.submit(frame, { scope: "process" });
  }
}

/** Copies the metadata, which the application may change later. */
export function joinFrame(
  group: string,
  { rewind, metadata }: JoinOptions,
): Upstream & { rewind?: string } {
  const isCount = typeof rewind === "number";
  check(
    !isCount || (Number.isSafeInteger(rewind) && rewind >= 0),
    "rewind must be a number of messages, a time or a position",
  );
  return {
    type: "joinGroup",
    group,
    rewind: isCount ? String(rewind) : rewind,
    metadata: metadata && { ...metadata },
  };
}

/** Returns what a join has asked for. */
function optionsOf({ frame }: Request): JoinOptions & { rewind?: string } {
  return frame.type === "joinGroup" ? frame : {};
}
