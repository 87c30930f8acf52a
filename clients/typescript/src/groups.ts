/**
 * The session's groups, and their readers: any number of handles, and the inbox, from which `messages()` reads.
 *
 * Each reader joins for itself, with its own rewind, and has its own cursor. After a lost session, it joins again from there.
 * Only a group of the token, which the session may lack the right to join, is rewound by the new session's URL instead.
 */
import { ignore } from "./async.js";
import { epochOf, type Place, revisionOf, rewindAfter } from "./cursor.js";
import { ClosedError, RefusedError } from "./errors.js";
import type {
  ConnectedFrame,
  MessageFrame,
  Metadata,
  Response,
  Upstream,
} from "./frames.js";
import type { Journal, Stored } from "./journal.js";
import {
  hasStarted,
  isInternal,
  isJoining,
  isKeptByInbox,
  type Membership,
  newMembership,
  newReader,
  type Reader,
  readersOf,
  type Rejoined,
  type Rewind,
  rewindOf,
  type Sink,
  type StoredMembership,
  toStored,
} from "./membership.js";
import type { Request, Requests } from "./requests.js";

const KEY_PREFIX = "membership/";
const PLACE_KEY_PREFIX = "place/";
const EPOCH_KEY = "epoch";

/** The largest count of a rewind. */
const REWIND_ALL = "1000";

type JoinFrame = Extract<Upstream, { type: "joinGroup" | "leaveGroup" }>;

export interface JoinOptions {
  /** Asks for earlier messages: a count (`"20"`), a time (`"15m"`) or a position. Default: the group's `rewind_on_join`. */
  rewind?: string;
  /** The member's state for watchers, up to 1 KiB. A session has one for each group, and keeps it if a join has none. */
  metadata?: Metadata;
}

/** A handle's share in a group. */
export interface Hold {
  setMetadata(metadata: Metadata): Promise<void>;
  release(): void;
}

export interface GroupsOwner {
  /** `isInternal` is that of the group's sinks. */
  onRejoined(rejoined: Rejoined, isInternal: boolean): void;
  /** The highest sequence id that can't come again after a restart. */
  storedId(): number;
}

/** What the inbox gets of a message. */
export interface InboxNews {
  frame?: MessageFrame;
  /** Stores the cursor as it was after this message. Call it in the same step as the watermark passes the message. */
  onPassed?(): void;
}

export class Groups {
  readonly #journal: Journal;
  readonly #requests: Requests;
  readonly #owner: GroupsOwner;
  readonly #memberships = new Map<string, Membership>();
  /** The joins of the previous client, which may have read on since they took effect. */
  #restoredJoins = new WeakSet<Request>();
  /** The first half of every position in the hub's log. */
  #epoch: string | undefined;
  /** The last message of this session that history keeps. */
  #latest = { sequenceId: 0, revision: 0 };
  /** The rewind of the token's groups, until all its messages have arrived. */
  #opening: { awaited: number; revision: number } | undefined;
  #sweepTimer: ReturnType<typeof setTimeout> | undefined;
  /** The joins of handles that wait until the store has been read, which tells whether the session is a member. */
  #earlyJoins: (() => unknown)[] | undefined = [];
  #isClosed = false;

  constructor(journal: Journal, requests: Requests, owner: GroupsOwner) {
    this.#journal = journal;
    this.#requests = requests;
    this.#owner = owner;
  }

  /** The groups that a new session would continue. */
  get names(): string[] {
    const continues = ({ inbox, isInToken, handles }: Membership) =>
      isInToken ||
      inbox?.isJoined ||
      [...handles].some(({ sink }) => !sink?.isInternal);
    return [...this.#memberships.values()]
      .filter(continues)
      .map(({ name }) => name);
  }

  /** With `isBehind`, the application has processed messages that the store does not know of, so the stored places are useless. */
  restore(stored: Stored, requests: Request[], isBehind: boolean): void {
    for (const [
      name,
      { inbox, rewinds, ...rest },
    ] of stored.list<StoredMembership>(KEY_PREFIX)) {
      const membership = Object.assign(this.#membership(name), rest);
      if (inbox) {
        const reader = Object.assign(this.#inboxOf(membership), {
          isJoined: inbox.isJoined,
          start: inbox.start,
        });
        const place = isBehind
          ? undefined
          : stored.get<Place>(PLACE_KEY_PREFIX + name);
        Object.assign(reader.cursor, {
          epoch: inbox.epoch,
          overlap: inbox.overlap,
          place,
        });
      }
      membership.rewinds = rewinds.map(({ isForInbox, ...range }) => ({
        ...range,
        reader: isForInbox ? membership.inbox : undefined,
      }));
      if (isBehind) this.#storePlace(membership);
    }
    this.#restoredJoins = new WeakSet(requests);
    for (const request of requests) {
      if (request.frame.type !== "joinGroup") continue;
      const membership = this.#membership(request.frame.group);
      membership.joins.set(request, this.#inboxOf(membership));
      if (request.isRejoin)
        membership.rejoined = { group: membership.name, complete: false };
    }
    this.#epoch = stored.get(EPOCH_KEY);
    this.#runEarlyJoins();
  }

  /** Joins for the inbox. */
  join(name: string, { rewind, metadata }: JoinOptions): Promise<Response> {
    const request = this.#requests.submit({
      type: "joinGroup",
      group: name,
      rewind,
      metadata: metadata && { ...metadata },
    });
    const membership = this.#membership(name);
    membership.joins.set(request, this.#inboxOf(membership));
    return request.result.promise;
  }

  /** Leaves for the inbox. The session stays in the group while it has handles. */
  async leave(name: string): Promise<void> {
    const membership = this.#memberships.get(name);
    if (membership?.handles.size) return this.#removeInbox(membership);
    await this.#requests.submit({ type: "leaveGroup", group: name }).result
      .promise;
  }

  /** Joins for a handle. Throws if the request is invalid. */
  hold(name: string, { rewind, metadata }: JoinOptions, sink: Sink): Hold {
    const frame: Upstream = {
      type: "joinGroup",
      group: name,
      rewind,
      metadata: metadata && { ...metadata },
    };
    this.#requests.check(frame);
    if (this.#isClosed) {
      sink.onEnd();
      return {
        setMetadata: () =>
          Promise.reject(new ClosedError("the client has stopped")),
        release: ignore,
      };
    }
    const membership = this.#membership(name);
    const reader = newReader(sink, rewind);
    membership.handles.add(reader);
    const join = () =>
      membership.handles.has(reader) &&
      this.#submitFirstJoin(membership, reader, frame);
    if (this.#earlyJoins) this.#earlyJoins.push(join);
    else join();
    return {
      setMetadata: async (metadata) => {
        if (this.#earlyJoins)
          await new Promise<void>((resolve) => this.#earlyJoins!.push(resolve));
        if (!membership.handles.has(reader))
          throw new ClosedError("the handle is closed");
        await this.#requests.submit(
          { type: "joinGroup", group: name, metadata: { ...metadata } },
          { scope: "process" },
        ).result.promise;
      },
      release: () => this.#release(membership, reader),
    };
  }

  positionOf({ revision }: MessageFrame): string | undefined {
    return revision === undefined || this.#epoch === undefined
      ? undefined
      : `${this.#epoch}.${revision}`;
  }

  /** Whether a message must wait for the ack of a join, which tells whose it is. After a resume, a rewind can precede its ack. */
  awaitsAck({ group, revision, delivery }: MessageFrame): boolean {
    const joins =
      revision === undefined || delivery
        ? undefined
        : this.#memberships.get(group!)?.joins;
    return (
      joins !== undefined &&
      [...joins.keys()].some(({ isRejoin, copies }) => isRejoin || copies > 0)
    );
  }

  /** Gives a message to the handles, and returns what is left for the inbox. */
  route(frame: MessageFrame, bytes: number): InboxNews {
    const { group, revision, sequenceId } = frame;
    if (
      group === undefined ||
      (revision === undefined && !this.#memberships.has(group))
    )
      return { frame };
    const membership = this.#membership(group);
    if (!membership.isHeld && !membership.inbox) {
      this.#inboxOf(membership);
      this.#store(membership);
    }
    const { handles, inbox } = membership;
    if (revision === undefined) {
      for (const { sink } of handles) sink?.onMessage(frame, bytes);
      return inbox ? { frame } : {};
    }

    if (!membership.hasHistory) {
      membership.hasHistory = true;
      this.#store(membership);
    }
    for (const reader of handles) {
      const news = this.#accept(membership, reader, frame, revision);
      if (news) reader.sink?.onMessage(news, bytes);
    }
    const news = inbox && this.#accept(membership, inbox, frame, revision);
    const overlap = inbox?.cursor.overlap;
    if (
      overlap &&
      (overlap.lastId === sequenceId || overlap.repeats.includes(sequenceId))
    )
      this.#store(membership);
    this.#latest = { sequenceId, revision };
    if (membership.isInToken) this.#onTokenMessage(revision);
    const place = inbox?.cursor.place;
    const storePlace = () => {
      if (membership.inbox === inbox)
        this.#journal.set(PLACE_KEY_PREFIX + group, place);
    };
    return { frame: news, onPassed: place && storePlace };
  }

  /** Learns the epoch from a position in any response. */
  onPosition(position: string | undefined): void {
    if (!position || epochOf(position) === this.#epoch) return;
    this.#epoch = epochOf(position);
    this.#journal.set(EPOCH_KEY, this.#epoch);
  }

  /** `receivedId` is the sequence id of the last message that has preceded the response. */
  onOutcome(request: Request, response: Response, receivedId: number): void {
    const { frame } = request;
    const membership =
      frame.type === "joinGroup" || frame.type === "leaveGroup"
        ? this.#memberships.get(frame.group)
        : undefined;
    if (!membership) return;
    if (frame.type === "leaveGroup")
      return this.#onLeft(membership, request, response);
    if (frame.type !== "joinGroup") return;
    const reader = membership.joins.get(request);
    membership.joins.delete(request);
    if (response.error) {
      const error = new RefusedError(
        response.error.name,
        response.error.message ?? "",
        response.position,
      );
      if (reader && request.isRejoin)
        this.#onRejoinRefused(membership, reader, frame, error);
      else if (reader) this.#onJoinRefused(membership, reader, frame, error);
    } else {
      membership.metadata = frame.metadata ?? membership.metadata;
      if (reader)
        this.#onJoined(
          membership,
          reader,
          request,
          frame.rewind,
          response,
          receivedId,
        );
    }
    this.#store(membership);
    this.#reportRejoin(membership);
    this.#sweepSoon();
  }

  /** With `hasGap`, the inbox has dropped messages, so its cursors no longer say what the application has. */
  onSessionLost(hasGap: boolean): void {
    for (const membership of this.#memberships.values()) {
      const isRejoining =
        membership.rejoined !== undefined || this.#opening !== undefined;
      // Messages arrive in the order of the log, so a later one shows that nothing before it is missing.
      const haveRewindsBegun = membership.rewinds.every(
        ({ after }) => after < this.#latest.sequenceId,
      );
      const isCaughtUp =
        !isRejoining && membership.joins.size === 0 && haveRewindsBegun;
      for (const reader of readersOf(membership)) {
        const { cursor } = reader;
        if (hasGap && !reader.sink) cursor.reset();
        const wasMember = reader.isJoined || membership.isInToken;
        if (isCaughtUp && wasMember && cursor.place)
          cursor.advanceTo(this.#latest.revision - 1);
        cursor.epoch ??= this.#epoch;
        cursor.onSessionLost();
        if (hasStarted(reader)) reader.start = { sequenceId: 0, revision: 0 };
        reader.awaited = 0;
      }
      for (const request of membership.joins.keys())
        if (request.isRejoin) membership.joins.delete(request);
      membership.rewinds = [];
      this.#store(membership);
      this.#storePlace(membership);
    }
    this.#latest = { sequenceId: 0, revision: 0 };
    this.#opening = undefined;
    this.#epoch = undefined;
    this.#journal.set(EPOCH_KEY, undefined);
  }

  /**
   * The `oncewire_rewind` that continues the token's groups in a new session. A browser can't see why a handshake has failed, so
   * the attempts take turns in asking for the gap, for all that is kept, and for nothing.
   */
  rewindOfToken(groups: string[], attempt: number): string | undefined {
    const cursors = [];
    for (const name of groups) {
      const membership = this.#memberships.get(name);
      if (!membership?.isInToken) continue;
      for (const { isJoined, cursor } of readersOf(membership)) {
        if (!isJoined && cursor.place) cursors.push(cursor);
      }
    }
    const epoch = cursors[0]?.epoch;
    if (epoch === undefined || attempt % 3 === 2) return undefined;
    const base = Math.min(...cursors.map(({ place }) => place!.base));
    return attempt % 3 === 0 ? rewindAfter(epoch, base) : REWIND_ALL;
  }

  /** Continues the groups of a lost session. `groups` are the token's, and `rewind` is the result of `rewindOfToken`. */
  onNewSession(
    { position, rewound = 0, complete, historyGroups }: ConnectedFrame,
    groups: string[],
    rewind: string | undefined,
  ): void {
    this.onPosition(position);
    // All that is kept need not reach back to the lost session.
    const filled = new Set(
      rewind !== REWIND_ALL && complete ? historyGroups : [],
    );
    const inToken = new Set(groups);
    for (const name of inToken) this.#membership(name);
    for (const membership of this.#memberships.values()) {
      const outcome = { position, complete: filled.has(membership.name) };
      const wasInToken = membership.isInToken;
      membership.isInToken =
        inToken.has(membership.name) && !isInternal(membership);
      if (membership.isInToken) this.#inboxOf(membership);
      for (const reader of readersOf(membership)) {
        // A handle that asks for no rewind gets that of the token's group.
        if (
          membership.isInToken &&
          reader.rewind === undefined &&
          !hasStarted(reader)
        )
          reader.start.sequenceId = 0;
        const hasLostToken =
          wasInToken && !membership.isInToken && reader.sink !== undefined;
        if (reader.isJoined || (hasLostToken && hasStarted(reader)))
          this.#rejoin(membership, reader);
        else if (hasStarted(reader))
          this.#continueUnjoined(
            membership,
            reader,
            outcome,
            rewind,
            wasInToken,
          );
      }
      membership.isHeld = membership.handles.size > 0;
      this.#store(membership);
      this.#storePlace(membership);
    }
    this.#opening =
      position === undefined
        ? undefined
        : { awaited: rewound, revision: revisionOf(position) };
    if (rewound === 0) this.#onOpened();
  }

  /** Reports what a new session has decided without a request. With `hasGap`, the previous client has ended with unprocessed messages. */
  onAttached(hasGap: boolean): void {
    for (const membership of [...this.#memberships.values()]) {
      if (hasGap && (membership.isInToken || membership.inbox?.isJoined))
        membership.rejoined = { group: membership.name, complete: false };
      this.#reportRejoin(membership);
    }
    this.#sweepSoon();
  }

  /** Forgets the groups of the previous client. Joins that are under way stay. */
  clear(): void {
    for (const membership of this.#memberships.values()) {
      this.#removeIdleInbox(membership);
      Object.assign(membership, {
        isInToken: false,
        isHeld: membership.handles.size > 0,
        metadata: undefined,
        rejoined: undefined,
      });
      this.#store(membership);
    }
  }

  /** Ends all handles. With `keep`, the groups stay in the store for the next client. */
  close(keep: boolean): void {
    this.#isClosed = true;
    clearTimeout(this.#sweepTimer);
    for (const membership of this.#memberships.values()) {
      for (const { sink } of membership.handles) sink?.onEnd();
      membership.handles.clear();
      membership.joins.clear();
    }
    this.#runEarlyJoins();
    if (keep) return;
    this.clear();
    this.#journal.set(EPOCH_KEY, undefined);
  }

  #runEarlyJoins(): void {
    for (const join of this.#earlyJoins ?? []) join();
    this.#earlyJoins = undefined;
  }

  /** Returns what is new to a reader in a message. That is nothing if the message precedes its start, or is in another's rewind. */
  #accept(
    membership: Membership,
    reader: Reader,
    frame: MessageFrame,
    revision: number,
  ): MessageFrame | undefined {
    if (
      frame.sequenceId <= reader.start.sequenceId ||
      revision <= reader.start.revision
    )
      return undefined;
    const rewind = rewindOf(membership, frame.sequenceId, revision);
    if (rewind && rewind.reader !== reader) return undefined;
    // A count or a time that is asked for again in a new session may no longer reach back to the first join.
    if (!reader.cursor.place && revision > (reader.joinedAt ?? Infinity))
      reader.sink?.onGap();
    const news = reader.cursor.accept(frame, revision);
    if (rewind) {
      reader.awaited--;
      if (reader.awaited === 0) reader.cursor.advanceTo(rewind.revision);
    }
    return news;
  }

  #onJoined(
    membership: Membership,
    reader: Reader,
    request: Request,
    rewind: string | undefined,
    response: Response,
    receivedId: number,
  ): void {
    const { position, rewound = 0, rewoundAfter, complete } = response;
    const { cursor, sink } = reader;
    const { isRejoin } = request;
    const isFirst = !reader.isJoined && !isRejoin;
    const wasStarted = hasStarted(reader);
    reader.isJoined = true;
    membership.isHeld ||= sink !== undefined;
    membership.hasHistory = position !== undefined;
    if (isRejoin && complete !== true) this.#noteGap(membership, reader);
    if (isFirst) reader.rewind = rewind;
    if (!wasStarted) reader.start = { sequenceId: 0, revision: 0 };

    if (position !== undefined) {
      const revision = revisionOf(position);
      if (isFirst) reader.joinedAt = revision;
      if (isRejoin && !cursor.isContinuedAt(position)) cursor.reset();
      cursor.epoch = epochOf(position);

      // An ack precedes its rewind, unless it is the answer to a repeated request.
      const after = rewoundAfter ?? (response.duplicate ? 0 : receivedId);
      // The messages that precede the rewind are in it too, or were not asked for.
      const skipsEarlier = isRejoin ? rewind !== "0" : !wasStarted;
      if (skipsEarlier)
        reader.start = {
          sequenceId: after,
          revision: sink && rewound === 0 ? revision : 0,
        };

      const beginsHere =
        isFirst && !cursor.place && !this.#restoredJoins.has(request);
      if (rewound > 0) {
        if (!isRejoin) cursor.overlap = undefined;
        reader.awaited += rewound;
        this.#addRewind(membership, { after, revision, reader });
      } else if (isRejoin || beginsHere) {
        cursor.advanceTo(revision);
        if (!sink) this.#storePlace(membership);
      }
    }
    if (isFirst) sink?.onJoined(response);
  }

  #addRewind(membership: Membership, rewind: Rewind): void {
    const rewinds = [...membership.rewinds, rewind].sort(
      (one, other) => one.revision - other.revision,
    );
    while (rewinds[1] && rewinds[1].after <= this.#owner.storedId())
      rewinds.shift();
    membership.rewinds = rewinds;
  }

  #onJoinRefused(
    membership: Membership,
    reader: Reader,
    frame: JoinFrame,
    error: RefusedError,
  ): void {
    const { cursor, sink } = reader;
    if (!sink) {
      const wasMember =
        membership.isInToken || reader.isJoined || cursor.place !== undefined;
      if (!wasMember) this.#removeIdleInbox(membership);
      return;
    }
    const asksNothing =
      frame.rewind === undefined &&
      "metadata" in frame &&
      frame.metadata === undefined;
    if (error.code === "Forbidden" && membership.isInToken && asksNothing)
      return this.#followInbox(membership, reader);
    this.#release(membership, reader);
    sink.onEnd(error);
  }

  /** Asks for less: first for what is still kept, then for no earlier messages, and then as for a group without history. */
  #onRejoinRefused(
    membership: Membership,
    reader: Reader,
    { rewind }: JoinFrame,
    error: RefusedError,
  ): void {
    const { position } = error;
    const { cursor, sink } = reader;
    const hasLeft = sink
      ? !membership.handles.has(reader)
      : membership.inbox !== reader || this.#isLeaving(membership);
    if (hasLeft) return;
    this.#noteGap(membership, reader);
    if (
      rewind !== undefined &&
      ["Compacted", "BadRequest"].includes(error.code)
    ) {
      // A log with another epoch, or with fewer records, may be a restored copy, whose messages the application has had.
      const canContinue =
        position &&
        cursor.place &&
        epochOf(position) === cursor.epoch &&
        revisionOf(position) > cursor.place.base;
      if (canContinue)
        return this.#submitRejoin(
          membership,
          reader,
          rewindAfter(epochOf(position), revisionOf(position)),
        );
      if (error.code === "Compacted") cursor.reset();
      return this.#submitRejoin(
        membership,
        reader,
        rewind === "0" ? undefined : "0",
      );
    }
    membership.rejoined!.error = error;
    if (!sink) return this.#removeInbox(membership);
    if (sink.isInternal) this.#reportRejoin(membership);
    this.#release(membership, reader);
    sink.onEnd(error);
  }

  /** Starts a handle of a token's group that the session has no right to join. */
  #followInbox(membership: Membership, reader: Reader): void {
    if (!hasStarted(reader)) {
      reader.start.sequenceId = 0;
      Object.assign(reader.cursor, {
        epoch: membership.inbox?.cursor.epoch,
        place: membership.inbox?.cursor.place,
      });
    }
    reader.sink?.onJoined({});
  }

  #onLeft(membership: Membership, request: Request, { error }: Response): void {
    // A leave with a scope is that of a handle, and no concern of the inbox.
    if (!error && !request.scope) this.#removeIdleInbox(membership);
    if (!error) membership.metadata = undefined;
    if (
      membership.handles.size + membership.joins.size === 0 &&
      (!error || request.scope)
    )
      membership.isHeld = false;
    this.#store(membership);
  }

  /** Joins again in a new session, with the rewind that continues the reader's cursor. */
  #rejoin(membership: Membership, reader: Reader): void {
    const { epoch, place } = reader.cursor;
    membership.rejoined ??= { group: membership.name, complete: true };
    if (epoch !== undefined && place) {
      if (!place.isExact) this.#noteGap(membership, reader);
      return this.#submitRejoin(
        membership,
        reader,
        rewindAfter(epoch, place.base),
      );
    }
    // None of the reader's own rewind has arrived.
    if (epoch !== undefined && reader.rewind !== undefined && reader.sink)
      return this.#submitRejoin(membership, reader, reader.rewind);
    this.#noteGap(membership, reader);
    // Without a rewind, the group's `rewind_on_join` could repeat messages.
    this.#submitRejoin(
      membership,
      reader,
      membership.hasHistory ? "0" : undefined,
    );
  }

  #submitRejoin(
    membership: Membership,
    reader: Reader,
    rewind: string | undefined,
  ): void {
    const frame: Upstream = {
      type: "joinGroup",
      group: membership.name,
      rewind,
      metadata: membership.metadata,
    };
    membership.joins.set(
      this.#requests.submit(frame, {
        isRejoin: true,
        isUrgent: true,
        scope: reader.sink && "process",
      }),
      reader,
    );
  }

  /** Continues a reader that is in its group by the token or the server. */
  #continueUnjoined(
    membership: Membership,
    reader: Reader,
    { position, complete }: Response,
    rewind: string | undefined,
    wasInToken: boolean,
  ): void {
    const { cursor } = reader;
    const isContinued =
      position !== undefined &&
      cursor.epoch !== undefined &&
      cursor.isContinuedAt(position);
    // A handle that was opened since the last session has nothing to continue.
    const isNew =
      isJoining(membership, reader) &&
      reader.sink !== undefined &&
      !cursor.place;
    if (wasInToken && membership.isInToken && !isNew) {
      membership.rejoined ??= { group: membership.name, complete: true };
      const isGapFilled =
        isContinued &&
        rewind !== undefined &&
        complete &&
        cursor.place?.isExact;
      if (!isGapFilled) this.#noteGap(membership, reader);
    }
    if (!isContinued) cursor.reset();
    cursor.epoch = this.#epoch;
    // The rewind that this client has asked for may be that of a restored copy.
    if (!isContinued && wasInToken && rewind === REWIND_ALL && position)
      reader.start = { sequenceId: 0, revision: revisionOf(position) };
    if (membership.isInToken && position !== undefined && !cursor.place)
      cursor.advanceTo(0);
    if (!membership.isInToken && !cursor.place && !reader.sink)
      this.#removeIdleInbox(membership);
  }

  #onTokenMessage(revision: number): void {
    if (!this.#opening) return;
    this.#opening.awaited--;
    if (this.#opening.awaited > 0 && revision <= this.#opening.revision) return;
    this.#onOpened();
  }

  /** The token's groups have caught up with the start of the session. */
  #onOpened(): void {
    const opening = this.#opening;
    if (!opening) return;
    this.#opening = undefined;
    for (const membership of this.#memberships.values()) {
      if (!membership.isInToken) continue;
      // Any other place is stored only when the application has processed the messages before it.
      const hasNoMessages =
        this.#latest.sequenceId === 0 ||
        membership.inbox?.cursor.place?.revision === 0;
      for (const { isJoined, cursor } of readersOf(membership))
        if (!isJoined && cursor.place) cursor.advanceTo(opening.revision);
      if (hasNoMessages) this.#storePlace(membership);
    }
  }

  #noteGap(membership: Membership, { sink }: Reader): void {
    if (membership.rejoined) membership.rejoined.complete = false;
    sink?.onGap();
  }

  #reportRejoin(membership: Membership): void {
    const { rejoined, joins } = membership;
    if (!rejoined || [...joins.keys()].some(({ isRejoin }) => isRejoin)) return;
    membership.rejoined = undefined;
    this.#owner.onRejoined(rejoined, isInternal(membership));
  }

  /** Only a new member gets the list of a presence, or `rewind_on_join`. So a handle that wants either may have to leave first. */
  #submitFirstJoin(
    membership: Membership,
    reader: Reader,
    frame: Upstream,
  ): void {
    const { name, isHeld, hasHistory, handles } = membership;
    const mustJoinAnew =
      reader.sink?.isInternal ||
      (isHeld && reader.rewind === undefined && hasHistory !== false);
    membership.isHeld = true;
    if (reader.sink?.isInternal) this.#removeInbox(membership);
    const isFirst =
      handles.values().next().value === reader && !isKeptByInbox(membership);
    if (mustJoinAnew && isFirst)
      this.#requests.submit(
        { type: "leaveGroup", group: name },
        { scope: "process" },
      );
    this.#store(membership);
    membership.joins.set(
      this.#requests.submit(frame, { scope: "process" }),
      reader,
    );
  }

  #release(membership: Membership, reader: Reader): void {
    if (!membership.handles.delete(reader)) return;
    for (const [request, owner] of membership.joins) {
      if (owner !== reader || request.copies > 0 || request.isRejoin) continue;
      membership.joins.delete(request);
      this.#requests.fail(request, new ClosedError("the handle is closed"));
    }
    this.#sweepSoon();
  }

  /** Leaves the groups whose handles are all closed. It waits a moment, so that a handle can be replaced by another. */
  #sweepSoon(): void {
    if (this.#isClosed) return;
    this.#sweepTimer ??= setTimeout(() => {
      this.#sweepTimer = undefined;
      for (const membership of this.#memberships.values())
        this.#sweep(membership);
    });
  }

  #sweep(membership: Membership): void {
    const { name, isHeld, handles } = membership;
    if (
      !isHeld ||
      handles.size > 0 ||
      isKeptByInbox(membership) ||
      this.#isLeaving(membership)
    )
      return;
    this.#requests.submit(
      { type: "leaveGroup", group: name },
      { scope: "process" },
    );
  }

  #isLeaving({ name }: Membership): boolean {
    return (
      this.#requests.filter(
        (frame) => frame.type === "leaveGroup" && frame.group === name,
      ).length > 0
    );
  }

  /** Removes the inbox from a group, unless it is about to join. */
  #removeIdleInbox(membership: Membership): void {
    const { inbox } = membership;
    if (!inbox || !isJoining(membership, inbox))
      return this.#removeInbox(membership);
    Object.assign(inbox, newReader());
    membership.isInToken = false;
    this.#storePlace(membership);
  }

  #removeInbox(membership: Membership): void {
    membership.inbox = undefined;
    membership.isInToken = false;
    this.#storePlace(membership);
    this.#store(membership);
  }

  #membership(name: string): Membership {
    let membership = this.#memberships.get(name);
    if (!membership) {
      membership = newMembership(name);
      this.#memberships.set(name, membership);
    }
    return membership;
  }

  #inboxOf(membership: Membership): Reader {
    return (membership.inbox ??= newReader());
  }

  /** Stores a membership, or forgets it if nobody has a use for it. */
  #store(membership: Membership): void {
    const { name, inbox, isHeld } = membership;
    if (
      !inbox &&
      !isHeld &&
      membership.joins.size + membership.handles.size === 0
    ) {
      this.#memberships.delete(name);
      return this.#journal.set(KEY_PREFIX + name, undefined);
    }
    this.#journal.set(KEY_PREFIX + name, toStored(membership));
  }

  #storePlace({ name, inbox }: Membership): void {
    this.#journal.set(PLACE_KEY_PREFIX + name, inbox?.cursor.place);
  }
}
