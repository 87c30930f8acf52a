/** The state of one group and its readers, and its stored form. `groups.ts` changes it. */
import { Cursor, type Overlap } from "./cursor.js";
import type { MessageFrame, Metadata, Response } from "./frames.js";
import type { Request } from "./requests.js";

/** The start of a handle whose join has no ack yet. It gets no message that history keeps. */
export const NOT_STARTED = Infinity;

export interface Rejoined {
  group: string;
  /** True if history has filled the gap between the two sessions. False means that messages may be missing. */
  complete: boolean;
  /** Set if the gateway refused the join. The client is no longer in the group. */
  error?: Error;
}

/** Where a handle's messages go. */
export interface Sink {
  /** Set for the companion group of a presence, which is no concern of the application's. */
  readonly isInternal?: boolean;
  onJoined(response: Response): void;
  onMessage(frame: MessageFrame, bytes: number): void;
  /** Messages may be missing. */
  onGap(): void;
  /** The gateway has refused a join, or without an error, the client has stopped. */
  onEnd(error?: Error): void;
}

/** One consumer of a group: a handle, or the inbox. */
export interface Reader {
  /** Absent if the reader is the inbox. */
  readonly sink?: Sink;
  readonly cursor: Cursor;
  /** True once a join has succeeded. Otherwise the reader is in the group by the token or the server, or its join is under way. */
  isJoined: boolean;
  /** The rewind that the application has asked for. */
  rewind?: string;
  /** The revision of its first join. */
  joinedAt?: number;
  /** Of the messages that history keeps, it gets only those after this sequence id and revision. */
  start: { sequenceId: number; revision: number };
  /** The number of messages that its last rewind has yet to bring. */
  awaited: number;
}

/** The messages of one reader's rewind: those after a sequence id that precede the revision of the join. */
export interface Rewind {
  after: number;
  revision: number;
  reader?: Reader;
}

/** What the session has to do with one group. */
export interface Membership {
  readonly name: string;
  readonly handles: Set<Reader>;
  inbox?: Reader;
  isInToken: boolean;
  /** True if the session may be in the group on behalf of handles, also those of an earlier page. */
  isHeld: boolean;
  hasHistory?: boolean;
  metadata?: Metadata;
  /** Oldest first. */
  rewinds: Rewind[];
  /** The joins that have no outcome. */
  readonly joins: Map<Request, Reader>;
  /** Set from a new session's start until all readers have continued. */
  rejoined?: Rejoined;
}

export interface StoredMembership extends Pick<
  Membership,
  "isInToken" | "isHeld" | "hasHistory" | "metadata"
> {
  inbox?: Pick<Reader, "isJoined" | "start"> & {
    epoch?: string;
    overlap?: Overlap;
  };
  rewinds: { after: number; revision: number; isForInbox: boolean }[];
}

export function newMembership(name: string): Membership {
  return {
    name,
    handles: new Set(),
    isInToken: false,
    isHeld: false,
    rewinds: [],
    joins: new Map(),
  };
}

export function newReader(sink?: Sink, rewind?: string): Reader {
  const start = { sequenceId: sink ? NOT_STARTED : 0, revision: 0 };
  return {
    sink,
    rewind,
    cursor: new Cursor(),
    isJoined: false,
    start,
    awaited: 0,
  };
}

export function hasStarted({ start }: Reader): boolean {
  return start.sequenceId !== NOT_STARTED;
}

export function readersOf({ inbox, handles }: Membership): Reader[] {
  return inbox ? [inbox, ...handles] : [...handles];
}

/** True if a join of the reader has no outcome yet. */
export function isJoining({ joins }: Membership, reader: Reader): boolean {
  return [...joins.values()].includes(reader);
}

/** True if the group is read for a presence. */
export function isInternal({ handles }: Membership): boolean {
  return [...handles].some(({ sink }) => sink?.isInternal);
}

/** True if the session must stay in the group after its last handle has closed. */
export function isKeptByInbox(membership: Membership): boolean {
  const { inbox, isInToken } = membership;
  return (
    inbox !== undefined &&
    (isInToken || inbox.isJoined || isJoining(membership, inbox))
  );
}

/** Returns the rewind that a message is part of, or nothing if it is live. */
export function rewindOf(
  { rewinds }: Membership,
  sequenceId: number,
  revision: number,
): Rewind | undefined {
  const latest = rewinds.filter(({ after }) => after < sequenceId).pop();
  return latest && revision <= latest.revision ? latest : undefined;
}

/** Handles are left out, because they end with their client. */
export function toStored({
  inbox,
  isInToken,
  isHeld,
  hasHistory,
  metadata,
  rewinds,
}: Membership): StoredMembership {
  return {
    inbox: inbox && {
      isJoined: inbox.isJoined,
      start: inbox.start,
      epoch: inbox.cursor.epoch,
      overlap: inbox.cursor.overlap,
    },
    isInToken,
    isHeld,
    hasHistory,
    metadata,
    rewinds: rewinds.map(({ after, revision, reader }) => ({
      after,
      revision,
      isForInbox: reader === inbox,
    })),
  };
}
