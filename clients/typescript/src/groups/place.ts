/**
 * How far a reader has read a group with history. A place is plain data, and is
 * never changed, so an old one can be stored when its message is processed.
 */

/** A point in the hub's log. As text, it is `EPOCH.REVISION[.PART]`. */
export interface Position {
  readonly epoch: string;
  readonly revision: number;
  /** Only a message has one. Without it, the position follows all parts. */
  readonly part?: number;
}

export interface Place extends Position {
  /** A later revision, up to which the reader has been told of its gaps. */
  readonly seen?: number;
  /**
   * Set until the reader's first message. It is the rewind that the reader's join
   * has asked for, and `revision` is that of the join.
   */
  readonly rewind?: string;
}

/** Parses the position of an ack or of `connected`, which has no part. */
export function parsePosition(text: string): Position {
  const [epoch, revision] = text.split(".");
  return { epoch: epoch!, revision: Number(revision) };
}

export function formatPosition({ epoch, revision, part }: Position): string {
  const position = `${epoch}.${revision}`;
  return part === undefined ? position : `${position}.${part}`;
}

/** Whether `position` is new to a reader at `place`. */
export function isBeyond(position: Position, place: Place): boolean {
  if (place.rewind !== undefined || position.epoch !== place.epoch) return true;
  return follows(position, place);
}

/** Ignores the epochs. */
function follows(one: Position, other: Position): boolean {
  if (one.revision !== other.revision) return one.revision > other.revision;
  return (one.part ?? Infinity) > (other.part ?? Infinity);
}

/** Whether a reader has been continued, but has yet to get its first message. */
export function awaitsContinuation(place: Place | undefined): boolean {
  return place?.rewind !== undefined && place.seen !== undefined;
}

/** Returns the place of a reader that gets the message at `position`. */
export function placeAfter(position: Position, previous?: Place): Place {
  if (previous?.epoch !== position.epoch) return position;
  const seen = previous.seen ?? previous.revision;
  return seen > position.revision ? { ...position, seen } : position;
}

/**
 * Whether messages may be missing before a reader's first one. Say that it has
 * joined with a rewind of 5, and lost its session before the first of those. The
 * new session asks for 5 again, which may no longer reach back to the join.
 */
export function skipsStart(first: Position, place: Place): boolean {
  const isRelative = /^\d+[smh]?$/.test(place.rewind ?? "");
  return isRelative && awaitsContinuation(place) && follows(first, place);
}

/**
 * Returns the rewind that continues a reader at `place`. The gateway never
 * refuses it, leaves out what this client has published with `noEcho`, and says
 * whether anything is missing.
 */
export function continuationOf(place: Place): string {
  const { epoch, revision, seen = revision, rewind } = place;
  return `${rewind ?? formatPosition(place)}~${epoch}.${seen}`;
}
