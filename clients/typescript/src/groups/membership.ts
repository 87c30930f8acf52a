/**
 * The session's membership in one group, which all readers of that group share.
 * The application either opens handles for it, or calls `join`. If the token or
 * the `connect` handler names the group, `messages()` reads in both cases.
 *
 * Each reader has its own place. In a new session, it continues there by a join
 * of its own, its *rejoin*. That is so for a named group too.
 */
import { groupOf, isJoinOrLeave, type Request } from "../requests/request.js";
import { failureOf, type Requests } from "../requests/requests.js";
import type { Journal } from "../stores/journal.js";
import type {
  ErrorDetail,
  Metadata,
  Response,
  Upstream,
} from "../wire/frames.js";
import { ConsumedGroup, type Consumer } from "./consumer.js";
import type { DueGap, Gaps } from "./gaps.js";
import type { Inbox } from "./inbox.js";
import { fallsShort, joinFrame, optionsOf, rewindsAgain } from "./join.js";
import { PendingGap } from "./pending_gap.js";
import {
  awaitsContinuation,
  continuationOf,
  isBeyond,
  parsePosition,
  type Place,
  type Position,
} from "./place.js";
import type { Arrival, Listener, Reader, StoredReader } from "./reader.js";
import { Readers } from "./readers.js";
import { type Rewind, rewindOf, withRewind } from "./rewinds.js";
import {
  NOT_IN_GROUP,
  NOT_NAMED,
  REMOVED,
  SESSION_ENDED,
  type Standing,
} from "./standing.js";

export const MEMBERSHIP_KEY_PREFIX = "membership/";

/** What the memberships of a client share. */
export interface Context {
  readonly journal: Journal;
  readonly requests: Requests;
  readonly inbox: Inbox;
  readonly gaps: Gaps;
  /** The listener of `messages()`. */
  readonly messages: Listener;
  /** Present only with `acknowledge: "processed"`. */
  readonly consumer?: Consumer;
  /** Where the session began. */
  sessionStart(): Position;
  onHandleClosed(): void;
  /** Nobody has a use for this group any more. */
  onUnused(name: string): void;
}

/**
 * For whom the client has joined the group.
 *
 * ```text
 *    ┌─── ack of join() ──▶ messages ─── ack of leave() ───┐
 *    │                        │  ▲                         ▼
 * nobody              group() │  │ ack of join()        nobody
 *    │                        ▼  │                         ▲
 *    └────── group() ─────▶ handles ── ack of their leave ─┘
 * ```
 *
 * - `nobody`: the session is not in the group, or the token, the `connect`
 *   handler or the server has put it there.
 * - `messages`: `messages()` continues the group in each new session.
 * - `handles`: `messages()` reads the group only if it is named. The client
 *   leaves it once all handles are closed, also those of an earlier page.
 */
type JoinedFor = "nobody" | "messages" | "handles";

/** Handles are left out, because they end with their client. */
export interface StoredMembership {
  joinedFor: JoinedFor;
  isNamed: boolean;
  /** Absent in the stores of earlier releases. */
  standing?: Standing;
  messages?: StoredReader;
  metadata?: Metadata;
  /** A gap of `messages()` that has yet to be told. */
  gap?: DueGap;
  rewinds: readonly Rewind[];
  barredAfter?: number;
}

export class Membership {
  readonly name: string;
  readonly #context: Context;
  #joinedFor: JoinedFor = "nobody";
  /** True if the token or the `connect` handler has put the session in. */
  isNamed = false;
  #standing: Standing = "outside";
  readonly readers: Readers;
  #rewinds: readonly Rewind[] = [];
  #metadata: Metadata | undefined;
  readonly gap = new PendingGap();
  /** Not stored, because a handle may take over the previous client's join. */
  #lastCall: "join" | "leave" | undefined;
  readonly consumed: ConsumedGroup;

  constructor(name: string, context: Context) {
    this.name = name;
    this.#context = context;
    this.readers = new Readers(context.requests);
    this.consumed = new ConsumedGroup(this, context);
  }

  /** True from a call of `join` until it fails, or until a call of `leave`. */
  get isJoinCalled(): boolean {
    if (this.#lastCall !== "join") return false;
    return this.#joinedFor === "messages" || this.readers.isJoiningMessages;
  }

  get hasHandles(): boolean {
    return this.readers.handles.length > 0;
  }

  /** True if a new session would continue the group for the application. */
  get isContinued(): boolean {
    return this.isForMessages || this.readers.has("handle");
  }

  /** True unless only the server has put the session into the group. */
  get #isAskedFor(): boolean {
    return this.#joinedFor !== "nobody" || this.isNamed || this.#isJoining;
  }

  get isForMessages(): boolean {
    return this.isNamed || this.#joinedFor === "messages";
  }

  /** True if `messages()` reads the group only because the server has added it. */
  get #isAdded(): boolean {
    if (this.#joinedFor !== "nobody" || this.isNamed) return false;
    return this.mayBeMember;
  }

  /** False if the session is out of the group, and no message of it is on its way. */
  get mayBeMember(): boolean {
    return this.#standing === "member" || this.#standing === "absent";
  }

  get #isJoining(): boolean {
    return this.readers.joins.size > 0;
  }

  get isLeaving(): boolean {
    return this.#calls.some(({ frame }) => frame.type === "leaveGroup");
  }

  /** The application's joins and leaves that have no outcome yet. */
  get #calls(): Request[] {
    const all = this.#context.requests.outstanding.filter(isJoinOrLeave);
    return all.filter((call) => !call.isRejoin && groupOf(call) === this.name);
  }

  // What the application asks for

  /** Notes a join that was submitted for `messages()`. */
  joinMessages(request: Request): void {
    this.readers.joins.set(request, undefined);
    this.#lastCall = "join";
  }

  onLeaveCalled(): void {
    this.#lastCall = "leave";
    if (!this.consumed.isBarred) return;
    this.#noteUnprocessed();
    this.clear();
  }

  /** Joins for a handle, which has waited for the store to be read. */
  joinHandle(reader: Reader, frame: Upstream): void {
    if (reader.state === "closed") return;
    const mayBeIn = this.#joinedFor !== "nobody" || this.mayBeMember;
    this.#joinedFor = "handles";
    const isPresence = reader.kind === "presence";
    // `messages()` may still be reading, because the previous client has called
    // `join`, or because a leave has no ack yet.
    if (isPresence || !this.isNamed) this.#closeMessages();
    // Only a new member gets the list of a presence, so leave before the join.
    if (isPresence && mayBeIn && this.readers.all[0] === reader) this.#leave();
    const request = this.#context.requests.submit(frame, { scope: "process" });
    this.readers.joins.set(request, reader);
    this.#store();
  }

  /** Closes a handle, and withdraws its joins that have not been sent. */
  closeHandle(reader: Reader): void {
    if (reader.state === "closed") return;
    this.readers.close(reader);
    for (const request of this.readers.joinsOf(reader)) {
      if (request.copies > 0) continue;
      this.readers.withdraw(request);
      // The other readers' gap may have waited for it.
      if (request.isRejoin) this.reportGap();
    }
    this.#context.onHandleClosed();
  }

  /** Leaves the group if the session is in it only for closed handles. */
  leaveIfUnread(): void {
    if (this.#joinedFor !== "handles" || this.hasHandles) return;
    if (this.isNamed || this.#isJoining || this.isLeaving) return;
    // Without the right to the group, the gateway would refuse the leave.
    if (this.mayBeMember) return this.#leave();
    this.#releaseHandles();
    this.#store();
  }

  // Messages

  /** Offers a message to every reader. */
  deliver(arrival: Arrival): void {
    if (this.#isForClosedHandles(arrival)) {
      return this.#dropForClosedHandles(arrival);
    }
    // Otherwise the message is older than what the client knows.
    if (!this.mayBeMember && !arrival.leave) this.onMember();
    const state = this.readers.messages?.state ?? "outside";
    // The server has added the session, or the ack of a `join` has yet to come.
    if ((state === "outside" || state === "barred") && !this.hasHandles) {
      const reader = this.openMessages();
      reader.state = "reading";
      if (state === "barred") this.gap.note(reader);
      // The server's rewind may have what was processed with the lost store.
      if (this.consumed.noteGapIfStoreLost() && arrival.position) {
        reader.place ??= this.#context.sessionStart();
      }
      this.#store();
    }
    const { frame, position } = arrival;
    const rewind =
      position && rewindOf(this.#rewinds, frame.sequenceId, position.revision);
    const readers = this.readers.all.filter((reader) =>
      reader.accept(arrival, rewind),
    );
    // The message shows that the session is in the group, also before an ack.
    const hasGap = this.gap.isDue || readers.some(({ isGapDue }) => isGapDue);
    if (hasGap && readers.length > 0) this.#tellGap(readers);
    for (const reader of readers) reader.give(arrival);
    if (this.readers.messages) this.#storePlace();
  }

  /**
   * True if a message was on its way to handles that are closed. With it,
   * `messages()` would miss what was sent between their leave and its own join.
   */
  #isForClosedHandles({ leave, position }: Arrival): boolean {
    if (this.hasHandles || this.isNamed) return false;
    if (leave?.scope) {
      // The join's ack has told where the kept messages of `messages()` begin.
      const isPlaced = position && this.#joinedFor === "messages";
      return leave.copies === 1 || !isPlaced;
    }
    if (this.#joinedFor !== "handles" || this.readers.messages) return false;
    return this.isLeaving || !this.readers.isRepeatingJoin;
  }

  /**
   * After a resume, the messages that follow a join come before the acks too. So
   * the dropped one may have been for `messages()`.
   */
  #dropForClosedHandles({ leave }: Arrival): void {
    const isJoined = this.#joinedFor === "messages";
    const isLate = isJoined && leave !== undefined && leave.copies > 1;
    if (isLate || this.readers.isRepeatingJoin) this.gap.note();
    this.#store();
    if (isLate) this.reportGap();
  }

  // The gateway's responses

  onJoinOutcome(request: Request, response: Response): void {
    const { error } = response;
    if (!error) this.#metadata = optionsOf(request).metadata ?? this.#metadata;
    if (!error || error.name === "AlreadyUsed") this.#setMember();
    if (!this.readers.joins.has(request)) {
      this.#store();
      return this.reportGap();
    }
    const reader = this.readers.joins.get(request);
    this.readers.joins.delete(request);
    // The application has yet to get this ack.
    if (fallsShort(request, response)) response.complete = false;

    if (!reader) this.#onMessagesJoinOutcome(request, response);
    else if (reader.state === "closed") this.#onLateOutcome(response, reader);
    else if (request.isRejoin) this.#onRejoinOutcome(request, response, reader);
    else this.#onHandleJoinOutcome(request, response, reader);
    this.#store();
    this.reportGap();
  }

  /** True for a handle's join that adds nothing to being in a named group. */
  needsNoRight(join: Request, reader = this.readers.joins.get(join)): boolean {
    const { rewind, metadata } = optionsOf(join);
    const isPlain = rewind === undefined && metadata === undefined;
    return this.isNamed && isPlain && reader?.kind === "handle";
  }

  onLeaveOutcome(request: Request, { error }: Response): void {
    const isForHandles = request.scope !== undefined;
    if (!error) {
      this.#standing = "outside";
      if (!isForHandles) this.#leaveMessages();
      // The group was named after the last handle had asked to leave it.
      if (this.isNamed) this.#rejoin(this.openMessages());
      this.#metadata = undefined;
      const { newHandles } = this.readers;
      for (const reader of newHandles) reader.onEarlyInterruption();
    }
    if (!error || isForHandles) this.#releaseHandles();
    this.#store();
  }

  /**
   * Takes the ack of a join whose reader has been closed meanwhile. If that was a
   * handle, the session is now in the group for it, and will have to leave.
   */
  #onLateOutcome(ack: Response, { isHandle }: Reader): void {
    this.#noteRewind(ack);
    if (ack.error || !isHandle) return;
    if (this.#joinedFor === "nobody") this.#joinedFor = "handles";
  }

  #onMessagesJoinOutcome(request: Request, response: Response): void {
    if (response.error) return;
    // A handle has taken the group over from the previous client.
    if (this.hasHandles) return this.#noteRewind(response);
    const reader = this.openMessages();
    this.#dropRewindIfRepeating(response, reader);
    // The messages before this ack were meant for handles, or belong to the rewind
    // of this join's first try.
    const isLate = this.#joinedFor === "handles" || rewindsAgain(request);
    if (isLate && !this.isNamed && !reader.place) {
      reader.startAtJoin(response, optionsOf(request).rewind);
    }
    if (!this.consumed.isBarred) this.#onAccepted(request, response, reader);
    this.#joinedFor = "messages";
    this.consumed.noteGapIfStoreLost();
    if (response.complete === false) this.gap.note();
    this.consumed.regain();
  }

  /**
   * A consumer can't ask for a rewind, but its store may have such a join from an
   * earlier client. The rewind counts only in a group that it has never read.
   */
  #dropRewindIfRepeating(ack: Response, reader: Reader): void {
    const { consumer } = this.#context;
    if (!consumer || !ack.rewound) return;
    if (consumer.mayRewind(this.name) && !reader.place) return;
    this.#noteRewind(ack);
    ack.rewound = 0;
    ack.complete = false;
  }

  #onHandleJoinOutcome(join: Request, ack: Response, reader: Reader): void {
    const { error, position } = ack;
    if (!error) {
      this.#onAccepted(join, ack, reader);
      this.gap.reportJoin(reader, ack);
    } else if (error.name === "Forbidden" && this.needsNoRight(join, reader)) {
      if (reader.state === "joining") reader.start();
      if (reader.place) this.gap.reportJoin(reader, {});
      else this.#submitRejoin(reader);
    } else {
      this.#end(reader, failureOf(error, position));
    }
  }

  #onRejoinOutcome(join: Request, ack: Response, reader: Reader): void {
    const isAckLost = ack.duplicate || ack.error?.name === "AlreadyUsed";
    // After a lost ack, the reader joins again, because a renewal may since have
    // skipped the rewind or undone the join. It can't while the application has
    // later joins or leaves, which the new join would overtake.
    if (isAckLost && this.#calls.length === 0) {
      this.#noteRewind(ack);
      return this.#submitRejoin(reader);
    }
    if (ack.error) return this.#onRejoinRefused(join, ack.error, reader);

    if (reader.state === "continuing") {
      if (!ack.complete) this.gap.note(reader);
      reader.continueAtJoin(ack);
      this.#noteRewind(ack, reader);
    } else {
      this.#onAccepted(join, ack, reader);
    }
    // A handle without the right to join has waited for this ack.
    if (!this.readers.isNew(reader)) reader.listener.onJoined?.({});
  }

  #onRejoinRefused(join: Request, error: ErrorDetail, reader: Reader): void {
    if (this.isNamed && optionsOf(join).metadata) {
      // Only the metadata needs a role.
      this.#metadata = undefined;
      return this.#submitRejoin(reader);
    }
    if (this.#standing === "removed") this.#standing = "outside";
    if (this.consumed.keepsPlace) return this.consumed.bar(error);
    reader.noteGap();
    reader.reportGap();
    if (reader.isHandle || !this.isLeaving) this.#noteLoss(error, reader);
    this.#end(reader, failureOf(error));
  }

  /** Takes the ack of a join that does not continue the reader at its place. */
  #onAccepted(join: Request, ack: Response, reader: Reader): void {
    const { rewind } = optionsOf(join);
    this.#noteRewind(ack, reader, !join.isRejoin);
    if (join.wasUndone || join.mayFollowHole) this.gap.note(reader);
    if (reader.state === "continuing") {
      if (ack.rewound) this.#onRewindDropped(ack, reader);
    } else if (reader.state !== "reading" || ack.position === undefined) {
      reader.startAtJoin(ack, rewind);
    } else if (!reader.place) {
      this.#learnPlace(reader, ack, rewind);
    }
  }

  /**
   * A join has overtaken a rejoin that the gateway had refused for now. The reader
   * drops everything up to the rejoin's ack, and so that join's rewind too.
   */
  #onRewindDropped(ack: Response, reader: Reader): void {
    // `join` has yet to return this ack to the application.
    ack.complete = false;
    this.gap.note(reader);
  }

  /**
   * Gives a place to a reader that was in the group before its join. It must not
   * lose the earlier messages that the ack has overtaken.
   */
  #learnPlace(reader: Reader, ack: Response, rewind: string | undefined): void {
    const { position, rewound, rewoundAfter } = ack;
    const start = parsePosition(position!);
    if (rewoundAfter !== undefined && !rewound) {
      this.#context.inbox.afterMessage(rewoundAfter, () => {
        if (reader.state !== "reading") return;
        reader.place ??= start;
        this.#storePlace();
      });
    } else if (rewound || !this.isNamed || reader.isHandle) {
      // Nothing before its join is owed to this reader.
      reader.start({ ...start, rewind: rewind ?? position });
    }
  }

  #noteRewind(ack: Response, reader?: Reader, mayRepeat = false): void {
    const { position, rewound, rewoundAfter: after = 0 } = ack;
    if (position === undefined || !rewound) return;
    const { revision } = parsePosition(position);
    const rewind = { after, revision, readerId: reader?.id, mayRepeat };
    this.#rewinds = withRewind(
      this.#rewinds,
      rewind,
      this.#context.inbox.storedId,
    );
  }

  // Additions and removals by the server

  /** A message or `renewed` shows that the session is in the group. */
  onMember(): void {
    if (this.#standing === "member") return;
    this.#setMember();
    this.#store();
  }

  #setMember(): void {
    if (this.#standing === "removed") this.#noteReadersGap();
    this.#standing = "member";
  }

  #noteReadersGap(): void {
    for (const reader of this.readers.all) {
      if (!this.readers.isNew(reader)) this.gap.note(reader);
    }
  }

  /** Tells the application that the server has removed the session. */
  onRemoved(): void {
    const isForNobody = this.#joinedFor === "nobody" && !this.isNamed;
    this.#standing = "outside";
    // The server can't add a watch again.
    if (this.readers.has("presence")) {
      this.onOutside(true);
      return this.reportGap();
    }
    for (const reader of this.readers.newHandles) reader.onEarlyInterruption();
    const { handles, messages } = this.readers;
    const gap: DueGap = { refusal: REMOVED };
    if (handles.some((one) => !this.readers.isNew(one))) gap.isOfHandles = true;
    if ((messages || isForNobody) && !this.isLeaving) gap.isOfMessages = true;
    if (isForNobody) this.#setMessagesAside();
    else if (this.isContinued) this.#standing = "removed";
    this.#store();
    const { gaps } = this.#context;
    if (isForNobody && gap.isOfMessages) gaps.onLost(this.name);
    if (gap.isOfHandles || gap.isOfMessages) gaps.tell(this.name, gap);
  }

  /** Treats the session as removed, if `renewed` has said so and no frame has. */
  onRemovalOverdue(): void {
    if (this.#standing === "absent") this.onRemoved();
  }

  /** Stops reading a group into which only the server had put the session. */
  #setMessagesAside(): void {
    const reader = this.readers.messages;
    if (this.consumed.isBarred) return;
    if (reader?.place) reader.state = "outside";
    else this.#closeMessages();
  }

  // Renewals

  /**
   * See `Groups.onMessagesOvertaken`. Each reader that has joined since the leave gets
   * a gap, except for a handle whose place tells it which messages are too old.
   */
  onLeaveOvertaken(): void {
    if (!this.#isAskedFor) return;
    for (const reader of this.readers.all) {
      if (reader.isHandle && reader.place) continue;
      if (!this.readers.isNew(reader)) this.gap.note(reader);
    }
    this.#store();
  }

  /** See `Groups.onMessagesOvertaken`. The join's ack is about to be handled. */
  onJoinAfterOvertakenLeave(
    join: Request,
    ack: Response,
    hasBacklog: boolean,
  ): void {
    const reader = this.readers.joins.get(join) ?? this.readers.messages;
    // `messages()` has had its gap, at the close or at an earlier join.
    if (!reader?.isHandle && this.isForMessages) return;
    const getsPlace = reader?.isHandle && ack.position !== undefined;
    join.mayFollowHole = reader?.hasRead || (hasBacklog && !getsPlace);
  }

  /** The session is in the group, and its token or handler names it. */
  onNamed(): void {
    if (this.isNamed || this.readers.has("presence")) return;
    this.isNamed = true;
    const reader = this.openMessages();
    if (reader.state === "outside") reader.start();
    this.consumed.noteGapIfStoreLost();
    if (this.consumed.isBarred) this.consumed.regain();
    else if (!reader.place && !this.isLeaving) this.#submitRejoin(reader);
    this.#store();
  }

  /**
   * The session is in the group, but a token may have taken it out for a while,
   * and with it the messages that were waiting.
   */
  onInterrupted(): void {
    if (this.consumed.keepsPlace) {
      this.consumed.bar();
      return this.#store();
    }
    if (this.readers.isRepeatingJoin) this.gap.note();
    if (!this.isContinued && !this.#isAdded) return this.#store();
    this.onMessagesMissed();
    for (const reader of this.readers.all) {
      const hasJoined = this.readers
        .joinsOf(reader)
        .some(({ copies }) => copies > 0);
      if (hasJoined || !this.readers.isNew(reader)) reader.noteGap();
      else reader.onEarlyInterruption();
    }
    this.#store();
  }

  /**
   * The session is not in the group. Ends its readers, except for those whose
   * joins have yet to be answered. Without `mayBeRefused`, no token has taken a
   * group away, so a leave or the server has ended the membership.
   */
  onOutside(mayBeRefused: boolean): void {
    if (this.#standing === "removed") return;
    if (this.mayBeMember && !mayBeRefused && !this.isLeaving) {
      this.#standing = "absent";
      return this.#store();
    }
    const wasAdded = this.#isAdded;
    const isWanted = (this.isForMessages || wasAdded) && !this.isLeaving;
    if (mayBeRefused) this.#standing = "outside";
    if (this.consumed.keepsPlace) {
      this.consumed.onOutside(NOT_IN_GROUP, this.#joinedFor === "messages");
      return this.#store();
    }
    if (wasAdded && isWanted && !this.#isJoining) this.openMessages().start();
    // If closed handles have left the group, their last messages may still follow.
    const { hasHandles } = this;
    for (const reader of this.readers.all) {
      if (this.readers.isNew(reader)) {
        reader.onEarlyInterruption();
      } else if (this.readers.joinsOf(reader).length > 0) {
        if (reader.state === "reading") this.gap.note(reader);
      } else if (reader.state !== "outside") {
        if (reader.isHandle || isWanted) this.#noteLoss(NOT_IN_GROUP, reader);
        this.#end(reader, failureOf(NOT_IN_GROUP));
      }
    }
    if (hasHandles) this.#releaseHandles();
    if (!this.#isJoining) this.#metadata = undefined;
    this.#store();
  }

  // From one session to the next

  /** The joins that are under way have failed, because they are another user's. */
  disown(error: Error): void {
    const { newHandles } = this.readers;
    this.readers.joins.clear();
    this.#metadata = undefined;
    for (const reader of newHandles) this.#end(reader, error);
    this.#store();
  }

  /** `messages()` has missed something that no rejoin brings back. */
  onMessagesMissed(): void {
    const isRead = this.isForMessages || this.#isAdded;
    if (isRead || this.consumed.isBarred) this.gap.note();
  }

  onSessionLost(): void {
    for (const reader of this.readers.all) reader.skipThrough = 0;
    const { joins, rejoins } = this.readers;
    for (const rejoin of rejoins) joins.delete(rejoin);
    this.#rewinds = [];
    this.consumed.barredAfter = undefined;
    this.#store();
  }

  /**
   * Begins a new session, and must precede `continueMessages`. With `isNamed`, that
   * session is in the group from `start` on.
   */
  continueHandles(isNamed: boolean, start: Place | undefined): void {
    if (this.#standing === "removed") this.#noteReadersGap();
    this.isNamed = isNamed && !this.readers.has("presence");
    for (const reader of this.readers.handles) {
      this.#continueHandle(reader, start);
    }
  }

  /** `wasNamed` says whether the lost session's token or handler named the group. */
  continueMessages(wasNamed: boolean, start: Place | undefined): void {
    this.#continueMessages(wasNamed, start);
    this.#standing = this.isNamed ? "member" : "outside";
    if (this.isNamed) this.consumed.noteGapIfStoreLost();
    this.#releaseHandles();
    this.#store();
  }

  #continueMessages(wasNamed: boolean, start: Place | undefined): void {
    const reader = this.readers.messages;
    const isJoined = this.#joinedFor === "messages";
    const isConsumer = this.#context.consumer !== undefined;
    const { isBarred } = this.consumed;
    // Such a reader stays barred until a join is accepted. Otherwise it would lose
    // its place with a join that is refused or given up.
    const awaitsRight = isBarred || (wasNamed && isConsumer);
    const isWanted =
      this.isForMessages || (this.readers.isJoiningMessages && !awaitsRight);
    const wasInGroup =
      isJoined || wasNamed || isBarred || reader?.place !== undefined;
    // Only a reader that stays in the group catches up on what the join has missed.
    const catchesUp = wasInGroup && !this.isLeaving;
    if (!catchesUp && this.readers.hasJoinWithGap()) {
      this.#context.gaps.onLost(this.name);
    }
    if (reader) this.#forgetPlaceIfRolledBack(reader);
    if (reader && isWanted && wasInGroup) {
      this.#rejoin(reader);
    } else if (this.isNamed) {
      const opened = this.openMessages();
      if (this.mayBeMember && this.#joinedFor === "nobody") this.gap.note();
      opened.start(start);
      if (!opened.place) this.#submitRejoin(opened);
    } else if (isBarred) {
      // It waits for a token or a join that brings the group back.
    } else if (wasNamed) {
      if (isConsumer && !this.isLeaving) return this.consumed.bar(NOT_NAMED);
      this.#noteLoss(NOT_NAMED);
      this.#closeMessages();
    } else {
      if (this.#isAdded && !this.isLeaving) {
        this.#context.gaps.onLost(this.name);
        if (!isWanted) this.gap.noteLoss(SESSION_ENDED);
      }
      this.#setMessagesAside();
    }
  }

  #continueHandle(reader: Reader, start: Place | undefined): void {
    const isContinued = reader.hasRead && reader.place !== undefined;
    if (isContinued || !this.readers.isNew(reader)) {
      this.#forgetPlaceIfRolledBack(reader);
      return this.#rejoin(reader);
    }
    if (this.readers.hasJoinWithGap(reader)) reader.noteGap();
    reader.onEarlyInterruption();
    if (this.isNamed && reader.state === "joining") reader.start(start);
  }

  /** After a rollback, the log uses old revisions again. */
  #forgetPlaceIfRolledBack(reader: Reader): void {
    if (!reader.place) return;
    const start = this.#context.sessionStart();
    if (!isBeyond(start, reader.place)) reader.place = undefined;
  }

  /** Continues `messages()` from its place, within the session. */
  rejoinMessages(reader = this.openMessages()): void {
    this.#rejoin(reader);
    this.#store();
  }

  #rejoin(reader: Reader): void {
    reader.state = reader.place ? "continuing" : "reading";
    if (!reader.place) this.gap.note(reader);
    this.#submitRejoin(reader);
  }

  /**
   * A continuing reader joins from its place. Any other joins only to learn its
   * place from the ack. In a named group, it asks for a continuation of no
   * messages, because that needs no role.
   */
  #submitRejoin(reader: Reader): void {
    this.readers.withdrawRejoins(reader);
    let rewind;
    if (reader.state === "continuing") {
      rewind = continuationOf(reader.place!);
    } else if (this.isNamed) {
      const start = this.#context.sessionStart();
      rewind = continuationOf({ ...start, rewind: "0" });
    }
    const frame = joinFrame(this.name, { rewind, metadata: this.#metadata });
    const request = this.#context.requests.submit(frame, {
      isRejoin: true,
      isUrgent: true,
      scope: "process",
    });
    this.readers.joins.set(request, reader);
  }

  // Gaps

  /** Notes that a reader, or else `messages()`, has lost the group. */
  #noteLoss(refusal: ErrorDetail, reader?: Reader): void {
    this.gap.noteLoss(refusal, reader);
    if (!reader?.isHandle) this.#context.gaps.onLost(this.name, "refused");
  }

  /** Tells of a gap, unless a rejoin or the server has yet to end it. */
  reportGap(): void {
    if (this.#standing === "removed") return;
    if (this.readers.rejoins.length === 0) this.#tellGap([]);
  }

  /**
   * Tells the readers of their gaps, and then the application of one for all. A
   * handle whose first join has no ack waits, unless it is among `receivers`.
   */
  #tellGap(receivers: readonly Reader[]): void {
    const readers = this.readers.all.filter(
      (reader) => !this.readers.isNew(reader) || receivers.includes(reader),
    );
    const gap = this.gap.end(readers);
    if (!gap) return;
    // The store is written only after this function, so a crash can repeat the
    // event but can't suppress it.
    this.#store();
    this.#context.gaps.tell(this.name, gap);
  }

  /** See `Handle.onDropped`. */
  onHandleDropped(reader: Reader): void {
    reader.noteGap();
    this.#tellGap([reader]);
  }

  // From one client to the next

  restore(record: StoredMembership, place: Place | undefined): void {
    this.#joinedFor = record.joinedFor;
    this.isNamed = record.isNamed;
    const isOutside = record.messages?.state === "outside";
    this.#standing = record.standing ?? (isOutside ? "outside" : "member");
    this.#metadata = record.metadata;
    this.gap.restore(record.gap);
    this.#rewinds = record.rewinds;
    this.consumed.barredAfter = record.barredAfter;
    if (!record.messages) return;
    Object.assign(this.#restoreMessages(isOutside), record.messages, { place });
  }

  /** See `InboxOwner.onSkipped`. */
  skipTo(place: Place): void {
    const isOutside = this.readers.messages?.state === "outside";
    this.#restoreMessages(isOutside).place = place;
    this.#store();
  }

  /** A reader that is outside must have its gap at its return, and no earlier. */
  #restoreMessages(isOutside: boolean): Reader {
    if (!isOutside) return this.openMessages();
    return this.readers.openMessages(this.#context.messages);
  }

  /**
   * The client resumes the previous one's session. `messages()` must rejoin from
   * its stored place if that client stopped during a rejoin. It must also with
   * `hasOrphans`: that client had unprocessed messages of an earlier session,
   * which this session won't bring again. The same goes for the unprocessed
   * messages that it had when it was barred.
   */
  onRestored(hasOrphans: boolean): void {
    const reader = this.readers.messages;
    if (!reader || this.consumed.isBarred) return;
    const isContinuing = reader.state === "continuing";
    if (this.#standing === "removed" && !isContinuing) return;
    const barredAfter = this.consumed.barredAfter ?? 0;
    const isBehind = hasOrphans || this.#context.inbox.storedId < barredAfter;
    const wasRejoining = isContinuing || awaitsContinuation(reader.place);
    const isInterrupted = isBehind || wasRejoining || this.gap.isDue;
    const isWanted = this.isForMessages || isContinuing;
    if (isInterrupted && isWanted) this.rejoinMessages(reader);
  }

  /**
   * The previous client's session has ended, and this client does not catch up. The
   * gap's error is void if the group is back before `messages()` is called.
   */
  startOver(): void {
    const wasRead = (this.isForMessages || this.#isAdded) && !this.isLeaving;
    this.clear();
    if (!wasRead) return;
    const { gaps } = this.#context;
    gaps.onLost(this.name);
    gaps.tell(this.name, { isOfMessages: true, refusal: SESSION_ENDED });
  }

  /** Forgets the previous client's membership. Joins that are under way stay. */
  clear(): void {
    this.#standing = "outside";
    this.#closeMessages();
    this.#releaseHandles();
    this.#metadata = undefined;
    this.gap.clear();
    this.#store();
  }

  /** Ends all handles, because the client has stopped. */
  endHandles(failure?: Error): void {
    for (const reader of this.readers.handles) {
      this.readers.close(reader);
      reader.listener.onEnd?.(failure);
    }
    this.readers.joins.clear();
  }

  /** Stores the membership, or forgets it if nobody has a use for it. */
  #store(): void {
    this.#storePlace();
    const key = MEMBERSHIP_KEY_PREFIX + this.name;
    const isUsed = this.#isAskedFor || this.readers.all.length > 0;
    if (!isUsed && !this.mayBeMember && !this.gap.isDue) {
      this.#context.onUnused(this.name);
      this.#context.journal.set(key, undefined);
      return;
    }
    const reader = this.readers.messages;
    const record: StoredMembership = {
      joinedFor: this.#joinedFor,
      isNamed: this.isNamed,
      standing: this.#standing,
      messages: reader && {
        state: reader.state,
        skipThrough: reader.skipThrough,
      },
      metadata: this.#metadata,
      gap: this.gap.stored,
      rewinds: this.#rewinds,
      barredAfter: this.consumed.barredAfter,
    };
    this.#context.journal.set(key, record);
  }

  #storePlace(): void {
    this.#context.inbox.storePlace(this.name, this.readers.messages?.place);
  }

  // Readers and their requests

  /** Returns the reader of `messages()`. A lost group comes back with a gap. */
  openMessages(): Reader {
    if (this.#context.gaps.takeLoss(this.name)) this.gap.note();
    return this.readers.openMessages(this.#context.messages);
  }

  /** Stops reading for `messages()`, without leaving the group. */
  #closeMessages(): void {
    const reader = this.readers.messages;
    if (reader) this.readers.close(reader);
    if (this.#joinedFor === "messages") this.#joinedFor = "nobody";
    this.isNamed = false;
  }

  /**
   * Stops reading for `messages()` after a leave. Closing the reader forgets its
   * `skipThrough`. If a restart redelivered the skipped messages, the client would
   * accept them, and drop the rewind as repeats. So the group comes back with a gap.
   */
  #leaveMessages(): void {
    const { gaps, inbox } = this.#context;
    const skipThrough = this.readers.messages?.skipThrough ?? 0;
    if (skipThrough > inbox.storedId) gaps.onLeftTooEarly(this.name);
    this.#noteUnprocessed();
    this.#closeMessages();
  }

  /** Without a reader, a restart won't catch up on what a lost session had brought. */
  #noteUnprocessed(): void {
    const { gaps, inbox } = this.#context;
    if (inbox.hasOrphansOf(this.name)) gaps.onLeftTooEarly(this.name);
    // This session may be lost too. See `Groups.onSessionLost`.
    else inbox.onLeft(this.name);
  }

  /** The session is not in the group for closed handles any more. */
  #releaseHandles(): void {
    if (this.#joinedFor !== "handles" || this.hasHandles) return;
    if (!this.#isJoining) this.#joinedFor = "nobody";
  }

  /** Ends a reader that can't be in the group. */
  #end(reader: Reader, error: Error): void {
    if (reader.isHandle) this.closeHandle(reader);
    else this.#closeMessages();
    reader.listener.onEnd?.(error);
  }

  /** Leaves on behalf of handles. */
  #leave(): void {
    const frame: Upstream = { type: "leaveGroup", group: this.name };
    this.#context.requests.submit(frame, { scope: "process" });
  }
}
