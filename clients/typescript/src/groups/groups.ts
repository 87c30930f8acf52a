/** The session's groups. It passes each frame to its group's `Membership`. */
import { ignore } from "../base/async.js";
import { ClosedError } from "../base/errors.js";
import type { Request } from "../requests/request.js";
import { OUTSTANDING_MAX, type Requests } from "../requests/requests.js";
import type { Journal, Stored } from "../stores/journal.js";
import type {
  AddedFrame,
  ConnectedFrame,
  MessageFrame,
  Metadata,
  RemovedFrame,
  RenewedFrame,
  Response,
  Upstream,
} from "../wire/frames.js";
import { DIRECT, type EmitGap, type GapReason, Gaps } from "./gaps.js";
import { type Inbox, ORPHANS_KEY, PLACE_KEY_PREFIX } from "./inbox.js";
import { joinFrame, type JoinOptions } from "./join.js";
import { LostStore } from "./lost_store.js";
import {
  type Context,
  Membership,
  MEMBERSHIP_KEY_PREFIX,
  type StoredMembership,
} from "./membership.js";
import { parsePosition, type Place, type Position } from "./place.js";
import { type Listener, Reader } from "./reader.js";

const START_KEY = "start";
export const NOTICE_KEY = "notice";

/** How long a `removed` frame may take after the `renewed` that lacks its group. */
const REMOVAL_WAIT_MS = 5_000;

/** Beyond this many groups that only owe a gap, the oldest is forgotten. */
const OWED_MAX = 10_000;

/** The server has added the session to groups, or has removed it. */
export type Notice = AddedFrame | RemovedFrame;

/** A notice's revision, and the sequence id of the message before it. */
interface LastNotice {
  revision: number;
  after: number;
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
  onMessage: Listener["onMessage"];
  onGap: EmitGap;
}

export class Groups {
  readonly gaps: Gaps;
  readonly #context: Context;
  readonly #memberships = new Map<string, Membership>();
  /** Those that are kept only for their next reader, oldest first. */
  readonly #owed = new Set<string>();
  /** The groups whose leaves were answered since the last message. */
  readonly #justLeft = new Set<string>();
  /** The groups that `renewed` has lacked, until a frame explains that. */
  readonly #absent = new Set<string>();
  #noticeRevision = 0;
  #leaveTimer: ReturnType<typeof setTimeout> | undefined;
  #removalTimer: ReturnType<typeof setTimeout> | undefined;
  /**
   * What handles do once the store has been read, which tells whether the
   * session is a member. Absent from then on.
   */
  #postponed: (() => void)[] | undefined = [];
  #hasAttached = false;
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
    this.gaps = new Gaps(journal, inbox, owner.onGap);
    this.#context = {
      journal,
      requests,
      inbox,
      gaps: this.gaps,
      messages: { onMessage: owner.onMessage },
      lostStore: isConsumer ? new LostStore(journal) : undefined,
      onHandleClosed: () => this.#leaveUnreadSoon(),
      onStored: (name, use) => this.#onStored(name, use),
    };
  }

  /** The groups that a new session would continue. */
  get names(): string[] {
    const continued = this.#all.filter(({ isContinued }) => isContinued);
    return continued.map(({ name }) => name);
  }

  /** A copy, because a listener may open or close a handle. */
  get #all(): Membership[] {
    return [...this.#memberships.values()];
  }

  // From one client to the next

  restore(stored: Stored, requests: Request[]): void {
    const context = this.#context;
    this.gaps.restore(stored);
    context.lostStore?.restore(stored);
    context.start = stored.get(START_KEY);
    context.firstPlace = context.start;
    const records = stored.list<StoredMembership>(MEMBERSHIP_KEY_PREFIX);
    for (const [name, record] of records) {
      const place = stored.get<Place>(PLACE_KEY_PREFIX + name);
      this.#membership(name).restore(record, place);
    }
    // Takes over the joins that the previous client has left without an outcome.
    for (const join of requests) {
      if (join.frame.type !== "joinGroup") continue;
      this.#membership(join.frame.group).joinMessages(join, false);
    }
    // If the messages before the notice come again, it must follow them again.
    const notice = stored.get<LastNotice>(NOTICE_KEY);
    if (notice && notice.after <= context.inbox.storedId) {
      this.#noticeRevision = notice.revision;
    }
    this.#runPostponed();
  }

  /** See `InboxOwner.onSkipped`. */
  skipTo(places: [string, unknown][]): void {
    for (const [name, place] of places) {
      const isKnown =
        this.#memberships.has(name) || this.#context.inbox.hasLeft(name);
      this.#membership(name).skipTo(place as Place | undefined, !isKnown);
    }
  }

  /** See `LostStore.noteForeignWatermark`. */
  noteForeignWatermark(watermark: string): boolean {
    return this.#context.lostStore!.noteForeignWatermark(watermark);
  }

  /** See `Membership.onRestored`. */
  onRestored(stored: Stored, isCrashSafe: boolean): void {
    const hasOrphans = stored.get(ORPHANS_KEY) === true;
    for (const one of this.#all) one.onRestored(hasOrphans, isCrashSafe);
    if (!isCrashSafe) this.onMissed(undefined, "restart");
  }

  /** Forgets the previous client's groups, because another store has read on. */
  onStoreLost(): void {
    for (const membership of this.#all) membership.reset(false);
    this.gaps.clear();
    this.#context.inbox.takeLeft();
    this.onMissed(undefined, "restart");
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
    for (const membership of this.#all) membership.endHandles(failure);
    this.#runPostponed();
    if (keep || this.#context.lostStore) return;
    for (const membership of this.#all) membership.reset(true);
  }

  // What the application asks for

  /**
   * Joins for `messages()`. Rejects if the request is invalid, or the group has
   * a handle.
   */
  async join(name: string, options: JoinOptions): Promise<Response> {
    if (this.hasHandles(name)) throw mixedUseOf(name);
    const { lostStore, requests, journal } = this.#context;
    const request = requests.submit(joinFrame(name, options));
    const membership = this.#membership(name);
    membership.joinMessages(request, true);
    const response = await request.result.promise;
    if (!lostStore) return response;
    // A consumer also learns whether its group has come back with a gap.
    await membership.rejoin?.result.promise.catch(ignore);
    // From here on the application relies on its place, also after a crash.
    await journal.flush();
    const hasHadGap = membership.takeHadGap();
    return hasHadGap ? { ...response, complete: false } : response;
  }

  /** Undoes `join`. Rejects if the group has a handle. */
  async leave(name: string): Promise<void> {
    if (this.hasHandles(name)) throw mixedUseOf(name);
    const needsRequest = this.#memberships.get(name)?.onLeaveCalled() ?? true;
    if (!needsRequest) return this.#context.journal.flush();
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
    membership.addHandle(reader);
    this.#afterRestore(() => membership.joinHandle(reader, frame));
    return {
      setMetadata: (metadata) => this.#setMetadata(name, reader, metadata),
      onDropped: () => membership.onMissed("overflow", reader),
      close: () => membership.closeHandle(reader),
    };
  }

  hasHandles(name: string): boolean {
    return this.#memberships.get(name)?.hasHandles ?? false;
  }

  /** See `Membership.needsNoRight`. */
  needsNoRight(name: string, join: Request): boolean {
    return this.#memberships.get(name)?.needsNoRight(join) ?? false;
  }

  // Frames

  /** Returns a message's position, if history keeps the message. */
  positionOf({ revision, part = 0 }: MessageFrame): Position | undefined {
    const { start } = this.#context;
    if (revision === undefined || !start) return undefined;
    return { epoch: start.epoch, revision, part };
  }

  /** See `Membership.awaitsAck`. */
  awaitsAck({ group, delivery }: MessageFrame): boolean {
    if (group === undefined || delivery) return false;
    return this.#memberships.get(group)?.awaitsAck ?? false;
  }

  /** Gives a message to its readers. */
  route(frame: MessageFrame, bytes: number): void {
    if (this.#justLeft.size > 0) this.#justLeft.clear();
    if (frame.group === undefined) {
      return this.#context.messages.onMessage(frame, bytes, 0);
    }
    const position = this.positionOf(frame);
    this.#membership(frame.group).deliver({ frame, bytes, position });
  }

  /** `messages()` has missed something of a group, or else a direct message. */
  onMissed(group: string | undefined, reason: GapReason): void {
    if (group === undefined) this.gaps.tell({ group: DIRECT, reason }, true);
    else this.#membership(group).onMissed(reason);
  }

  /** Each resume repeats a notice, until a later message is acknowledged. */
  isNew({ revision }: Notice): boolean {
    return revision > this.#noticeRevision;
  }

  onNotice({ event, groups, revision }: Notice): void {
    const { inbox, journal } = this.#context;
    const last: LastNotice = { revision, after: inbox.receivedId };
    this.#noticeRevision = revision;
    journal.set(NOTICE_KEY, last);
    for (const name of groups) {
      this.#absent.delete(name);
      if (event === "added") this.#membership(name).onAdded();
      else this.#membership(name).onRemoved();
    }
  }

  /** The messages up to `arrivedId` have come before the response. */
  onOutcome(request: Request, response: Response, arrivedId: number): void {
    const { frame } = request;
    if (frame.type !== "joinGroup" && frame.type !== "leaveGroup") return;
    const membership = this.#membership(frame.group);
    if (!response.error) this.#absent.delete(frame.group);
    if (frame.type === "joinGroup") {
      membership.onJoinOutcome(request, response, arrivedId);
      return this.#leaveUnreadSoon();
    }
    membership.onLeaveOutcome(request, response, arrivedId);
    if (response.error) return;
    // No more leaves than that can overtake a message together.
    addWithin(this.#justLeft, frame.group, OUTSTANDING_MAX);
  }

  /**
   * The socket has ended, and its acks may have overtaken messages. That happens only
   * before a close for a refused token (R16), and under `Backpressure`.
   */
  onMessagesOvertaken(): void {
    for (const name of this.#justLeft) {
      this.#membership(name).onLeaveOvertaken();
    }
    this.#justLeft.clear();
  }

  /** See `Renewal.hasLostRights`. Call `reportGaps` afterwards. */
  onRenewed(frame: RenewedFrame, hasLostRights: boolean): void {
    const present = new Set(frame.groups);
    const named = new Set(frame.named);
    const interrupted = new Set(frame.interrupted);
    this.#absent.clear();
    for (const name of present) this.#membership(name);
    for (const membership of this.#all) {
      const { name } = membership;
      const isPresent = present.has(name);
      membership.onRenewed({
        isPresent,
        isNamed: named.has(name),
        isInterrupted: interrupted.has(name),
        hasLostRights,
      });
      if (!isPresent && membership.isStaying) this.#absent.add(name);
    }
    // The last messages of such a group follow, and then its notice.
    clearTimeout(this.#removalTimer);
    this.#removalTimer = setTimeout(() => {
      for (const name of this.#absent) this.#memberships.get(name)?.onRemoved();
    }, REMOVAL_WAIT_MS);
  }

  // Sessions

  /** See `Membership.disown`. */
  disown(error: Error): void {
    for (const membership of this.#all) membership.disown(error);
  }

  /** See `Membership.onSessionLost`. */
  onSessionLost(isVerified: boolean): void {
    this.gaps.onSessionLost();
    for (const membership of this.#all) membership.onSessionLost(isVerified);
    this.#absent.clear();
    this.#justLeft.clear();
    this.#noticeRevision = 0;
    this.#context.journal.set(NOTICE_KEY, undefined);
  }

  /**
   * Continues the groups of a lost session, and starts the named ones. If `start`
   * finds its session lost, only a consumer continues. Others join as at first.
   */
  onNewSession(frame: ConnectedFrame): void {
    const context = this.#context;
    if (context.start) this.onMissed(undefined, "session");
    context.start = parsePosition(frame.position!);
    context.firstPlace = frame.rewound ? undefined : context.start;
    context.journal.set(START_KEY, context.start);
    const named = new Set(frame.groups);
    for (const name of named) this.#membership(name);
    const startsOver = !this.#hasAttached && !context.lostStore;
    // Handles go first. All rewinds share the outbox, and perhaps nobody reads
    // `messages()`.
    const all = this.#all;
    all.sort((one, other) => Number(other.hasHandles) - Number(one.hasHandles));
    for (const membership of all) {
      if (startsOver) membership.startOver();
      const isNamed = named.has(membership.name);
      membership.onNewSession(isNamed, frame.complete === false);
    }
  }

  onAttached(): void {
    const { inbox, lostStore } = this.#context;
    const left = this.#hasAttached ? [] : inbox.takeLeft();
    this.#hasAttached = true;
    for (const name of left) this.onMissed(name, "restart");
    // A consumer has declared that it reads.
    if (lostStore) this.gaps.onMessagesCalled();
    this.gaps.onAttached();
    this.reportGaps();
    this.#leaveUnreadSoon();
  }

  reportGaps(): void {
    for (const membership of this.#all) membership.reportGap();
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
      for (const membership of this.#all) membership.leaveIfUnread();
    });
  }

  #onStored(name: string, use: "used" | "owed" | "unused"): void {
    if (use !== "owed") this.#owed.delete(name);
    if (use === "unused") this.#memberships.delete(name);
    if (use !== "owed") return;
    const oldest = addWithin(this.#owed, name, OWED_MAX);
    if (oldest !== undefined) this.#memberships.get(oldest)?.reset(false);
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

/** Adds a name. If there are then more than `max`, removes the oldest and returns it. */
function addWithin(
  names: Set<string>,
  name: string,
  max: number,
): string | undefined {
  names.add(name);
  if (names.size <= max) return undefined;
  const [oldest] = names;
  names.delete(oldest!);
  return oldest;
}

function mixedUseOf(group: string): TypeError {
  return new TypeError(
    `read the group ${JSON.stringify(group)} either through handles from group(), or through join() and leave(), but not both at once`,
  );
}
