/**
 * The session's membership in one group, and the group's readers.
 *
 * A reader can miss a message in three ways: the client drops it, the session is out
 * of the group, or the program restarts. Each notes a gap, which the reader gets when
 * the session is next in the group. Only a complete continuation cancels one. So a
 * case that nobody has thought of gives a needless gap, and no silent loss.
 */
import { ClosedError } from "../base/errors.js";
import { groupOf, type Request, wasSentBefore } from "../requests/request.js";
import { failureOf, type Requests } from "../requests/requests.js";
import type { Journal } from "../stores/journal.js";
import type {
  ErrorDetail,
  Metadata,
  Response,
  Upstream,
} from "../wire/frames.js";
import { Cursor, positionOf, type StoredCursor } from "./cursor.js";
import type { GapReason, Gaps } from "./gaps.js";
import type { Inbox } from "./inbox.js";
import { fallsShort, isRelative, joinFrame, optionsOf } from "./join.js";
import type { LostStore } from "./lost_store.js";
import {
  continuationOf,
  isBeyond,
  type Place,
  type Position,
} from "./place.js";
import { type Arrival, type DueGap, type Listener, Reader } from "./reader.js";

export const MEMBERSHIP_KEY_PREFIX = "membership/";

/** The errors of gaps, other than a refused join. */
const NOT_IN_GROUP = forbidden("the session is no longer in the group");
const NOT_NAMED = forbidden("the new session's token does not name the group");
const REMOVED = forbidden("the server has removed the session");
const SESSION_ENDED = forbidden("the group's session has ended");

/** What the memberships of a client share. */
export interface Context {
  readonly journal: Journal;
  readonly requests: Requests;
  readonly inbox: Inbox;
  readonly gaps: Gaps;
  /** The listener of `messages()`. */
  readonly messages: Listener;
  /** Present only in a consumer, which has `acknowledge: "processed"`. */
  readonly lostStore?: LostStore;
  /** Where the session began. A restore ends the session, so this is its epoch. */
  start?: Position;
  /** The same, unless the session's URL has asked for earlier messages. */
  firstPlace?: Position;
  onHandleClosed(): void;
  /** An `owed` membership has no reader, and is kept only for the next one. */
  onStored(name: string, use: "used" | "owed" | "unused"): void;
}

/** `returning` means that the client itself is to join again, by a *rejoin*. */
export type Standing = "in" | "returning" | "out";

/** Why `messages()` reads: `join`, the token or the `connect` handler, or an addition. */
export type Ground = "join" | "token" | "server";

/** What a `renewed` frame says about the group. */
export interface Renewal {
  readonly isPresent: boolean;
  readonly isNamed: boolean;
  readonly isInterrupted: boolean;
  /** True if a token has taken any group away since the last such frame. */
  readonly hasLostRights: boolean;
}

/** Handles are left out, because they end with their client. */
export interface StoredMembership {
  standing: Standing;
  grounds: Ground[];
  isForHandles: boolean;
  cursor: StoredCursor;
  metadata?: Metadata;
  /** `Reader.after` and `Reader.gap` of `messages()`. */
  after: number;
  gap?: DueGap;
  handlesGap?: GapReason;
}

export class Membership {
  readonly name: string;
  readonly #context: Context;
  #standing: Standing = "out";
  #grounds = new Set<Ground>();
  /** True if the client has joined for handles, and so leaves when nobody reads. */
  #isForHandles = false;
  #cursor = new Cursor();
  readonly #messages: Reader;
  /** The array is replaced, never changed, because a listener may open a handle. */
  #readers: readonly Reader[];
  /** The readers' joins that have no outcome yet. */
  readonly #joins = new Map<Request, Reader>();
  #rejoin: { request: Request; isContinuation: boolean } | undefined;
  #metadata: Metadata | undefined;
  /** The gap that a closed handle has left for the next one. */
  #handlesGap: GapReason | undefined;
  #lastCall: "join" | "leave" | undefined;
  /** True if `messages()` has had a gap that no `join` has reported yet. */
  #hasHadGap = false;

  constructor(name: string, context: Context) {
    this.name = name;
    this.#context = context;
    this.#messages = new Reader("messages", context.messages);
    this.#readers = [this.#messages];
  }

  /** True from a call of `join` until it fails, or until a call of `leave`. */
  get isJoinCalled(): boolean {
    if (this.#lastCall !== "join") return false;
    return this.#grounds.has("join") || this.#isJoining(this.#messages);
  }

  get hasHandles(): boolean {
    return this.#readers.length > 1;
  }

  /** True if a new session would continue the group for the application. */
  get isContinued(): boolean {
    return this.#hasOwnGround || this.#has("handle");
  }

  /** True if the session is in the group, and means to stay. */
  get isStaying(): boolean {
    return this.#standing === "in" && !this.#isLeaving;
  }

  get rejoin(): Request | undefined {
    return this.#rejoin?.request;
  }

  /**
   * True while messages must wait for the ack of a join that was sent before. They may
   * follow that join, or be its rewind, and only the ack tells.
   */
  get awaitsAck(): boolean {
    for (const join of this.#joins.keys()) {
      if (wasSentBefore(join) || join.wasUndone) return true;
    }
    return false;
  }

  get #reading(): Reader[] {
    return this.#readers.filter(({ state }) => state === "reading");
  }

  get #hasOwnGround(): boolean {
    return this.#grounds.has("join") || this.#grounds.has("token");
  }

  /** False if only the server can put the session into the group. */
  get #mayRejoin(): boolean {
    const hasHandle = this.#reading.some((one) => one !== this.#messages);
    return this.#hasOwnGround || hasHandle;
  }

  get #isLeaving(): boolean {
    return this.#context.requests.outstanding.some(
      (one) => one.frame.type === "leaveGroup" && groupOf(one) === this.name,
    );
  }

  #has(kind: Reader["kind"]): boolean {
    return this.#readers.some((reader) => reader.kind === kind);
  }

  #joinsOf(reader: Reader): Request[] {
    const joins = [...this.#joins.keys()];
    return joins.filter((join) => this.#joins.get(join) === reader);
  }

  #isJoining(reader: Reader): boolean {
    return this.#joinsOf(reader).length > 0;
  }

  // What the application asks for

  /** Notes a join for `messages()`. It may be the previous client's. */
  joinMessages(join: Request, isCalled: boolean): void {
    this.#joins.set(join, this.#messages);
    if (isCalled) this.#lastCall = "join";
  }

  /** Returns true if `messages()` has had a gap since the last call. */
  takeHadGap(): boolean {
    const hasHadGap = this.#hasHadGap;
    this.#hasHadGap = false;
    return hasHadGap;
  }

  /**
   * Returns false if the leave needs no request, because the session has lost the
   * group. The gateway refuses even a leave without the right.
   */
  onLeaveCalled(): boolean {
    this.#lastCall = "leave";
    if (this.#standing !== "out" || !this.#messages.gap) return true;
    // The application has been told of that loss.
    this.#messages.gap = undefined;
    const isRemoved = this.#grounds.has("join") && !this.#cursor.isBehind;
    const needsRequest = isRemoved || this.#joins.size > 0;
    if (!needsRequest) this.#onMessagesLeft();
    this.#store();
    return needsRequest;
  }

  addHandle(reader: Reader): void {
    this.#readers = [...this.#readers, reader];
    this.#context.onStored(this.name, "used");
  }

  /** Joins for a handle, which has waited for the store to be read. */
  joinHandle(reader: Reader, frame: Upstream): void {
    if (reader.state === "closed") return;
    const gap = this.#handlesGap;
    if (reader.kind === "presence") {
      this.#stopMessages();
      // Only a new member gets the list of a presence.
      const mayBeIn = this.#standing !== "out" || this.#isForHandles;
      if (mayBeIn && this.#readers[1] === reader) this.#leave();
    } else if (gap && (gap !== "restart" || reader.isLive)) {
      reader.noteGap(gap);
    }
    reader.from = this.#context.firstPlace;
    this.#isForHandles = true;
    const join = this.#context.requests.submit(frame, { scope: "process" });
    this.#joins.set(join, reader);
    this.#store();
  }

  /** Closes a handle, and withdraws what has not been sent for it. */
  closeHandle(reader: Reader): void {
    if (reader.state === "closed") return;
    const isOut = reader.state === "reading" && this.#standing === "out";
    if (isOut) this.#handlesGap ??= reader.gap?.reason;
    reader.state = "closed";
    this.#readers = this.#readers.filter((other) => other !== reader);
    for (const join of this.#joinsOf(reader)) {
      if (this.#withdraw(join)) this.#joins.delete(join);
    }
    if (this.#reading.length === 0) {
      this.#stopReturning();
      this.#cursor.isBehind = false;
    }
    this.#store();
    this.#context.onHandleClosed();
  }

  /** Leaves the group if the session is in it only for closed handles. */
  leaveIfUnread(): void {
    if (!this.#isForHandles || this.hasHandles) return;
    if (this.#joins.size > 0 || this.#rejoin || this.#isLeaving) return;
    const isUnread = this.#standing === "in" && this.#grounds.size === 0;
    if (isUnread) return this.#leave();
    this.#isForHandles = false;
    this.#store();
  }

  // Messages

  deliver(arrival: Arrival): void {
    const cursor = this.#cursor;
    const rewind = cursor.takeRewound(arrival);
    if (rewind) return rewind.reader?.give(arrival);
    // A presence orders its messages by itself.
    const isStale = cursor.isStale(arrival) && !this.#has("presence");
    if (!isStale) this.#onSign();
    if (isStale || !cursor.advance(arrival)) return this.#drop(arrival);

    const readers = this.#readers.filter((one) => this.#takes(one, arrival));
    for (const reader of readers) this.#begin(reader);
    if (readers.some(({ gap }) => gap)) this.reportGap();
    for (const reader of readers) reader.give(arrival);
    if (this.#grounds.size > 0) this.#storePlace();
  }

  /**
   * A handle need not wait for its ack if the token has put the session in. One with a
   * gap does, because a restart can bring messages again that it has had.
   */
  #takes(reader: Reader, arrival: Arrival): boolean {
    if (reader.state === "reading") return reader.wants(arrival);
    if (reader.kind !== "handle") return reader.kind === "presence";
    const isEarly = reader.isLive && !reader.gap && this.#grounds.has("token");
    return isEarly && !this.#isLeaving && reader.wants(arrival);
  }

  /** Every message that the client drops comes here. */
  #drop(arrival: Arrival): void {
    if (this.#cursor.covers(arrival)) return;
    const readers = this.#reading.filter((reader) => reader.wants(arrival));
    this.#noteGap("doubt", readers);
    // The messages that have waited with this one share its gap.
    void Promise.resolve().then(() => this.reportGap());
  }

  // The gateway's responses

  /** The messages up to `arrivedId` have come before the response. */
  onJoinOutcome(join: Request, ack: Response, arrivedId: number): void {
    const { error } = ack;
    const reader = this.#joins.get(join);
    const isAllowed = error?.name === "Forbidden" && this.needsNoRight(join);
    if (!error) this.#metadata = optionsOf(join).metadata ?? this.#metadata;
    if (join === this.rejoin) this.#onRejoinOutcome(ack);
    else if (reader && !error) this.#onJoined(join, ack, reader);
    else if (reader && isAllowed) this.#begin(reader);
    else if (reader && error) this.#end(reader, failureOf(error, ack.position));
    this.#joins.delete(join);

    if (!error || error.name === "AlreadyUsed") {
      this.#isForHandles ||= !!join.scope && this.#grounds.size === 0;
      this.#enter(arrivedId);
    }
    this.#store();
    // This comes first, because a listener of the gap may close the handle.
    if (!error || isAllowed) reader?.listener.onJoined?.(error ? {} : ack);
    this.reportGap();
  }

  /** True for a handle's join that adds nothing to being in a named group. */
  needsNoRight(join: Request): boolean {
    const reader = this.#joins.get(join);
    const isPlain = reader?.isLive && optionsOf(join).metadata === undefined;
    return this.#grounds.has("token") && reader?.kind === "handle" && !!isPlain;
  }

  #onJoined(join: Request, ack: Response, reader: Reader): void {
    const cursor = this.#cursor;
    if (reader.state === "closed") return cursor.addRewind(ack);
    // The application has yet to get this ack.
    if (fallsShort(join, ack)) ack.complete = false;
    if (ack.rewound && this.#wouldRepeatWork) {
      cursor.addRewind(ack);
      ack.rewound = 0;
      ack.complete = false;
    }

    const isNew = reader.state === "waiting";
    // After a resume, a join's ack can precede that of an earlier join.
    const [oldest] = this.#joins.keys();
    const isAlone =
      join === oldest && this.#reading.every((other) => other === reader);
    if (isAlone && (ack.rewound || (isNew && !cursor.isBehind))) {
      cursor.startAt(ack, optionsOf(join).rewind);
    } else {
      cursor.addRewind(ack, reader);
    }
    if (isNew) {
      reader.from = isAlone ? undefined : positionOf(ack);
      reader.after = ack.rewoundAfter ?? 0;
    }
    if (reader === this.#messages) this.#addGround("join");
    else this.#begin(reader);

    if (join.wasUndone) reader.noteGap("doubt");
    if (ack.complete === false) {
      // A hook tells from the count whether more than the rewind's start is missing.
      reader.countGap();
      reader.noteGap("rewind");
    }
    if (reader === this.#messages && optionsOf(join).rewind) {
      this.#context.gaps.cancelRestart(this.name);
    }
    if (ack.position && !cursor.place) this.#submitRejoin();
  }

  /** A consumer can't ask for a rewind, but its store may have such a join. */
  get #wouldRepeatWork(): boolean {
    const { lostStore } = this.#context;
    if (!lostStore) return false;
    return !!this.#cursor.place || !lostStore.mayRewind(this.name);
  }

  #onRejoinOutcome(ack: Response): void {
    const { request, isContinuation } = this.#rejoin!;
    const { error, rewoundAfter = 0 } = ack;
    const cursor = this.#cursor;
    this.#rejoin = undefined;
    if (error?.name === "AlreadyUsed") return;
    if (error && this.#grounds.has("token") && optionsOf(request).metadata) {
      // Only the metadata needs a role.
      this.#metadata = undefined;
      return this.#submitRejoin();
    }
    if (error) return this.#exit("permission", error);

    if (isContinuation && cursor.isBehind) {
      this.#noteGap("doubt", cursor.interruptRewinds());
      cursor.continueAt(ack);
      if (cursor.isBehind) return;
      if (ack.complete) this.#cancelGaps();
    } else if (!isContinuation && !(cursor.isBehind && cursor.place)) {
      const isInOrder = rewoundAfter <= this.#context.inbox.receivedId;
      if (isInOrder || this.#standing !== "in") cursor.moveTo(ack);
      cursor.isBehind = false;
    }
    for (const reader of this.#reading) {
      if (!this.#isJoining(reader)) reader.listener.onJoined?.({});
    }
  }

  /** The messages up to `arrivedId` have come before the response. */
  onLeaveOutcome(leave: Request, ack: Response, arrivedId: number): void {
    const isOfHandles = leave.scope !== undefined;
    if (!ack.error || this.#standing !== "in") {
      this.#standing = "out";
      this.#metadata = undefined;
      if (!isOfHandles) this.#onMessagesLeft();
      this.#onLeft(arrivedId);
    }
    if (!this.hasHandles && this.#joins.size === 0) this.#isForHandles = false;
    this.#store();
  }

  #onLeft(arrivedId: number): void {
    this.#cursor.staleThrough = arrivedId;
    // A token or the server may have added the session while its handles were leaving.
    if (this.#hasOwnGround) {
      this.#interrupt("doubt");
      this.#standing = "returning";
      this.#catchUp();
    } else if (this.#grounds.size > 0) {
      this.#exit("doubt", NOT_IN_GROUP);
    } else {
      this.#cursor.place = undefined;
      this.#cursor.isBehind = false;
    }
  }

  #onMessagesLeft(): void {
    const { inbox } = this.#context;
    inbox.onLeft(this.name, inbox.storedId < this.#cursor.continuedAfter);
    this.#stopMessages();
    this.#messages.gaps = 0;
    this.#cursor.isBehind = false;
  }

  /** The ack of a leave may have overtaken messages, which the next socket brings. */
  onLeaveOvertaken(): void {
    if (this.#standing === "in") this.#noteGap("doubt");
    else this.#cursor.staleThrough = Number.MAX_SAFE_INTEGER;
    this.#store();
  }

  // Into the group and out of it

  /** A message or `renewed` shows that the session is in the group. */
  #onSign(): void {
    if (this.#standing === "in") return;
    const isUnasked = this.#grounds.size === 0 && !this.#isForHandles;
    if (isUnasked) this.#addGround("server");
    this.#enter();
    this.#store();
  }

  onAdded(): void {
    this.#addGround("server");
    this.#enter();
    this.#store();
    this.reportGap();
  }

  onRemoved(): void {
    const isUnknown = this.#grounds.size === 0 && !this.#isForHandles;
    if (isUnknown) this.#addGround("server");
    this.#exit("removal", REMOVED);
  }

  /** Call `reportGap` afterwards. */
  onRenewed(renewal: Renewal): void {
    const { isPresent, isNamed, isInterrupted, hasLostRights } = renewal;
    const cursor = this.#cursor;
    if (isInterrupted) {
      this.#loseRight();
      const joins = [...this.#joins].filter(([join]) => wasSentBefore(join));
      const readers = joins.map(([, reader]) => reader);
      const waiting = readers.filter(({ state }) => state === "waiting");
      this.#noteGap("permission", waiting);
    }
    const isBack = this.#standing !== "in";
    // This frame comes ahead of the messages that a leave has overtaken.
    const mayGetStale = cursor.staleThrough > this.#context.inbox.receivedId;
    if (isPresent && isNamed && (isBack || !this.#grounds.has("token"))) {
      this.#addGround("token");
      this.#enter();
      if (isBack || !cursor.place) this.#submitRejoin();
    } else if (isPresent && this.#joins.size === 0) {
      this.#onSign();
    } else if (!isPresent && !isBack && hasLostRights) {
      // A consumer's join is lost only if the gateway refuses it once more.
      const isRetried = this.#isConsumer && this.#grounds.has("join");
      this.#exit("permission", isRetried ? undefined : NOT_IN_GROUP);
    }
    if (isPresent && mayGetStale) this.#noteGap("doubt");
    const isBarred = this.#standing === "out" && cursor.isBehind;
    if (isBarred && this.#grounds.has("join")) this.#standing = "returning";
    this.#catchUp();
    if (isPresent || isInterrupted) this.#store();
  }

  get #isConsumer(): boolean {
    return this.#context.lostStore !== undefined;
  }

  /** The session is in the group, from the messages after `arrivedId` on. */
  #enter(arrivedId = this.#context.inbox.receivedId): void {
    const cursor = this.#cursor;
    this.#standing = "in";
    cursor.staleThrough = Math.min(cursor.staleThrough, arrivedId);
    this.#catchUp();
  }

  /** The session is out against the application's wish, which a `refusal` tells it. */
  #exit(reason: GapReason, refusal: ErrorDetail | undefined): void {
    const readers = this.#reading;
    const isForbidden = reason === "permission";
    this.#stopReturning();
    this.#standing = "out";
    for (const reader of readers) {
      if (reader.kind === "messages" || this.#isJoining(reader)) continue;
      // The server can add a handle again, but no watch.
      if (!isForbidden && reader.kind === "handle") continue;
      reader.countGap();
      reader.noteGap(reason);
      this.#end(reader, failureOf(refusal ?? NOT_IN_GROUP));
    }
    if (isForbidden) this.#loseRight();
    else this.#noteGap(reason);
    if (!isForbidden || !this.#isConsumer) this.#cursor.isBehind = false;

    this.#grounds.delete("server");
    if (isForbidden) this.#grounds.delete("token");
    if (isForbidden && !this.#isConsumer) this.#grounds.delete("join");
    if (this.#grounds.size === 0) this.#stopMessages();
    if (!this.#mayRejoin) this.#metadata = undefined;
    this.#store();
    if (refusal && !this.#isLeaving) this.#tell(readers, reason, refusal);
  }

  /** Only a consumer fetches what was sent while it had no right. */
  #loseRight(): void {
    if (this.#isConsumer) this.#interrupt("permission");
    else this.#noteGap("permission");
  }

  // From one session to the next

  /** Without `isVerified`, the gateway's storage may have been rolled back. */
  onSessionLost(isVerified: boolean): void {
    const cursor = this.#cursor;
    this.#rejoin = undefined;
    if (this.#standing !== "out") {
      this.#standing = "returning";
      this.#interrupt("session");
    }
    // To ask for the last 20 again may bring other messages.
    const isRewinding = isRelative(cursor.place?.rewind);
    const unfinished = cursor.interruptRewinds();
    this.#noteGap("session", isRewinding ? this.#reading : unfinished);
    const interrupted = this.#readers.filter(({ gap }) => gap);
    if (!isVerified) this.#noteGap("doubt", interrupted);
    cursor.onSessionLost();
    for (const reader of this.#readers) reader.after = 0;
    this.#store();
  }

  /** The previous client's session has ended, and this client does not catch up. */
  startOver(): void {
    this.#grounds.delete("join");
    this.#grounds.delete("token");
    this.#cursor.place = undefined;
    this.#metadata = undefined;
  }

  /** With `isShort`, history lacks some of what the session's URL has asked for. */
  onNewSession(isNamed: boolean, isShort: boolean): void {
    const { start, firstPlace } = this.#context;
    const cursor = this.#cursor;
    // After a rollback, the log uses old revisions again.
    const isUndone = (old?: Position) => old && !isBeyond(start!, old);
    if (isUndone(cursor.place)) cursor.place = undefined;
    for (const reader of this.#readers) {
      if (reader.state === "waiting") reader.from = firstPlace;
      else if (isUndone(reader.from)) reader.from = undefined;
    }

    const wasNamed = this.#grounds.delete("token");
    this.#grounds.delete("server");
    if (isNamed) this.#addGround("token");
    if (this.#grounds.size === 0) this.#loseMessages(wasNamed);
    if (!this.hasHandles && this.#joins.size === 0) this.#isForHandles = false;
    this.#standing = this.#mayRejoin ? "returning" : "out";
    if (this.#grounds.has("token")) {
      const isFresh = !cursor.place && !this.#reading.some(({ gap }) => gap);
      if (isFresh) cursor.place = firstPlace;
      this.#enter();
      if (!isFresh || !cursor.place) this.#submitRejoin();
      if (isShort && !cursor.isBehind) this.#messages.noteGap("rewind");
    }
    this.#catchUp();
    this.#store();
  }

  /** Nothing puts the new session into the group for `messages()`. */
  #loseMessages(wasNamed: boolean): void {
    const messages = this.#messages;
    if (messages.state !== "reading") return;
    const reason = wasNamed ? "permission" : "session";
    this.#stopMessages();
    if (!this.#isConsumer && !this.#mayRejoin) this.#cursor.isBehind = false;
    if (this.#isLeaving) return;
    this.#tell([messages], reason, wasNamed ? NOT_NAMED : SESSION_ENDED);
  }

  /** The joins that are under way have failed, because they are another user's. */
  disown(error: Error): void {
    const readers = [...this.#joins.values()];
    this.#joins.clear();
    this.#metadata = undefined;
    for (const reader of readers) this.#end(reader, error);
    this.#store();
  }

  // Catching up

  /** The readers may miss messages from here on, unless a continuation brings them. */
  #interrupt(reason: GapReason): void {
    for (const reader of this.#reading) {
      reader.noteGap(reason, false);
      this.#cursor.isBehind = true;
    }
  }

  /** The only way to lose a gap. */
  #cancelGaps(): void {
    for (const reader of this.#reading) {
      if (!reader.gap?.isCertain) reader.gap = undefined;
    }
  }

  /** Submits the rejoin that is due. If none can bring what is missing, the gaps stand. */
  #catchUp(): void {
    const cursor = this.#cursor;
    if (this.#standing === "out") return;
    const canContinue = cursor.place !== undefined && this.#mayRejoin;
    if (this.#standing === "in" && !canContinue) cursor.isBehind = false;
    if (this.#standing === "returning" || cursor.isBehind) this.#submitRejoin();
  }

  /**
   * Joins from the cursor's place if that is behind. Otherwise it asks for a
   * continuation of no messages, to learn the place. A named group needs no role for
   * either.
   */
  #submitRejoin(): void {
    if (this.#rejoin) return;
    const { requests, start } = this.#context;
    const place = this.#cursor.isBehind ? this.#cursor.place : undefined;
    const rewind = continuationOf(place ?? { ...start!, rewind: "0" });
    const frame = joinFrame(this.name, { rewind, metadata: this.#metadata });
    const request = requests.submit(frame, {
      isRejoin: true,
      isUrgent: true,
      scope: "process",
    });
    this.#rejoin = { request, isContinuation: place !== undefined };
  }

  #stopReturning(): void {
    if (this.rejoin && !this.#withdraw(this.rejoin)) return;
    this.#rejoin = undefined;
    if (this.#standing === "returning") this.#standing = "out";
  }

  // Gaps

  #noteGap(reason: GapReason, readers = this.#reading): void {
    for (const reader of readers) reader.noteGap(reason);
  }

  /** `messages()`, or else this handle, has missed what no rejoin brings back. */
  onMissed(reason: GapReason, reader = this.#messages): void {
    reader.noteGap(reason);
    this.#store();
    this.reportGap();
  }

  /** Tells the due gaps, once the readers will get every later message. */
  reportGap(): void {
    if (this.#standing !== "in" || this.#cursor.isBehind) return;
    const readers = this.#reading.filter(({ gap }) => gap);
    const reason = readers[0]?.gap!.reason;
    if (!reason) return;
    this.#hasHadGap ||= readers.includes(this.#messages);
    for (const reader of readers) reader.countGap();
    // The store is written only after this function, so a crash can repeat the
    // event but can't suppress it.
    this.#store();
    // A presence gets a new list instead.
    const others = readers.filter(({ kind }) => kind !== "presence");
    this.#tell(others, reason);
  }

  #tell(readers: Reader[], reason: GapReason, refusal?: ErrorDetail): void {
    const handles = readers.filter((reader) => reader !== this.#messages);
    const listeners = handles.map(({ listener }) => listener);
    const gap = { group: this.name, reason, refusal };
    this.#context.gaps.tell(gap, handles.length < readers.length, listeners);
  }

  // From one client to the next

  restore(record: StoredMembership, place: Place | undefined): void {
    const { cursor, grounds, isForHandles, gap } = record;
    // The previous client may have had no ack for a handle's join.
    const isOfHandles = isForHandles && grounds.length === 0;
    this.#standing = isOfHandles ? "in" : record.standing;
    this.#grounds = new Set(grounds);
    this.#isForHandles = isForHandles;
    this.#metadata = record.metadata;
    this.#handlesGap = record.handlesGap;
    Object.assign(this.#cursor, cursor, { place });
    this.#cursor.isBehind &&= !isOfHandles;
    this.#messages.state = grounds.length > 0 ? "reading" : "waiting";
    this.#messages.after = record.after;
    this.#messages.gap = gap;
  }

  /**
   * The application has processed the group up to `place`, which is more than the store
   * knows. With `isUnknown`, the store does not even know of the group.
   */
  skipTo(place: Place | undefined, isUnknown: boolean): void {
    if (isUnknown) this.#onSign();
    this.#cursor.place = place ?? this.#cursor.place;
    this.#store();
  }

  /**
   * The client resumes the previous one's session, which brings the unacknowledged
   * messages again. With `hasOrphans`, that client had unprocessed messages of an
   * earlier session. Without `isCrashSafe`, it has acknowledged some unprocessed.
   */
  onRestored(hasOrphans: boolean, isCrashSafe: boolean): void {
    const { storedId } = this.#context.inbox;
    this.#cursor.onRestored(storedId);
    if (!isCrashSafe) this.#noteGap("restart");
    const isBehind = hasOrphans || storedId < this.#cursor.continuedAfter;
    if (isBehind && this.#standing !== "out") this.#interrupt("restart");
    this.#catchUp();
    this.#store();
  }

  /** Ends all handles, because the client has stopped. */
  endHandles(failure?: Error): void {
    const handles = this.#readers.slice(1);
    this.#handlesGap = this.#storedHandlesGap;
    this.#readers = [this.#messages];
    this.#joins.clear();
    this.#rejoin = undefined;
    for (const reader of handles) {
      reader.state = "closed";
      reader.listener.onEnd?.(failure);
    }
  }

  /** The next reader starts without the group, and with `owesGaps` has a gap first. */
  reset(owesGaps: boolean): void {
    this.#noteGap("restart");
    this.#stopMessages();
    if (!owesGaps) this.#messages.gap = undefined;
    if (!owesGaps) this.#handlesGap = undefined;
    this.#standing = "out";
    this.#isForHandles = this.hasHandles;
    this.#cursor = new Cursor();
    this.#messages.after = 0;
    this.#metadata = undefined;
    this.#store();
  }

  /** What a handle that is open now leaves for the next client's. */
  get #storedHandlesGap(): GapReason | undefined {
    const handle = this.#reading.find(({ kind }) => kind === "handle");
    if (!handle) return this.#handlesGap;
    return this.#standing === "out" ? handle.gap?.reason : "restart";
  }

  /** Stores the membership, or forgets it if nobody has a use for it. */
  #store(): void {
    const { journal, inbox } = this.#context;
    const { after, gap } = this.#messages;
    const record: StoredMembership = {
      standing: this.#standing,
      grounds: [...this.#grounds],
      isForHandles: this.#isForHandles,
      cursor: this.#cursor.stored,
      metadata: this.#metadata,
      after,
      gap,
      handlesGap: this.#storedHandlesGap,
    };
    const isRead = this.#grounds.size > 0 || this.hasHandles;
    const isAsked = this.#isForHandles || this.#joins.size > 0 || this.#rejoin;
    const isOwed =
      gap || record.handlesGap || this.#cursor.mattersAfter(inbox.storedId);
    const idleUse = isOwed ? "owed" : "unused";
    const use = isRead || isAsked ? "used" : idleUse;
    const key = MEMBERSHIP_KEY_PREFIX + this.name;
    journal.set(key, use === "unused" ? undefined : record);
    this.#storePlace();
    this.#context.onStored(this.name, use);
  }

  #storePlace(): void {
    const isKept = this.#grounds.size > 0 || this.#messages.gap;
    const place = isKept ? this.#cursor.place : undefined;
    this.#context.inbox.storePlace(this.name, place);
  }

  // Readers and their requests

  #begin(reader: Reader): void {
    if (reader.state !== "waiting") return;
    reader.state = "reading";
    // The lost session may have been in the group, and only a rewind looks back.
    const isLate = this.#joinsOf(reader).some(
      (join) => join.isInterrupted && optionsOf(join).rewind === undefined,
    );
    if (isLate && !reader.gap) reader.noteGap("session");
    if (reader.kind !== "handle") return;
    this.#handlesGap = undefined;
    this.#store();
  }

  #addGround(ground: Ground): void {
    const { lostStore, start, firstPlace } = this.#context;
    const messages = this.#messages;
    if (this.#has("presence")) return;
    if (messages.state === "waiting" && ground !== "join") {
      // The cursor may yet fetch what the handles have missed.
      messages.from =
        this.#cursor.isBehind && this.hasHandles ? firstPlace : undefined;
    }
    this.#grounds.add(ground);
    this.#begin(messages);
    if (!lostStore?.takeGap(this.name)) return;
    messages.noteGap("restart");
    // The server's rewind may have what was processed with the lost store.
    this.#cursor.place ??= start;
  }

  /** The cursor moves on without `messages()`, so nothing cancels its gap any more. */
  #stopMessages(): void {
    const messages = this.#messages;
    this.#grounds.clear();
    messages.state = "waiting";
    const staysBehind = this.#isConsumer && this.#cursor.isBehind;
    if (messages.gap && !staysBehind) messages.noteGap(messages.gap.reason);
  }

  /** Ends a handle that can't be in the group. */
  #end(reader: Reader, error: Error): void {
    if (reader.kind === "messages" || reader.state === "closed") return;
    this.closeHandle(reader);
    reader.listener.onEnd?.(error);
  }

  /** Gives up a join, and returns true, unless it has been sent. */
  #withdraw(join: Request): boolean {
    if (join.copies > 0) return false;
    this.#context.requests.fail(join, new ClosedError("the join is withdrawn"));
    return true;
  }

  /** Leaves on behalf of handles. */
  #leave(): void {
    const frame: Upstream = { type: "leaveGroup", group: this.name };
    this.#context.requests.submit(frame, { scope: "process" });
  }
}

function forbidden(message: string): ErrorDetail {
  return { name: "Forbidden", message };
}
