/**
 * How far a group with history has been read. A place is plain data, and is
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
   * Set from the ack of a join until its first earlier message. It is the rewind that
   * the join has asked for, and `revision` is that of the join.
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
  const { revision, part = Infinity } = position;
  if (revision !== place.revision) return revision > place.revision;
  return part > (place.part ?? Infinity);
}

/** Returns the place of a reader that gets the message at `position`. */
export function placeAfter(position: Position, previous?: Place): Place {
  if (previous?.epoch !== position.epoch) return position;
  const seen = previous.seen ?? previous.revision;
  return seen > position.revision ? { ...position, seen } : position;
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
