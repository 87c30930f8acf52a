/**
 * Tells which join has brought a message. All readers of a group share the
 * session's messages, but a rewind is only for the reader that has asked for it.
 */

/** The messages after a sequence id, up to the revision of their join. */
export interface Rewind {
  readonly after: number;
  readonly revision: number;
  /** See `Reader.id`. Absent if the rewind is for nobody. */
  readonly readerId?: string;
  /**
   * True if the application has asked for the rewind. Its reader then also gets
   * the messages that it has had before.
   */
  readonly mayRepeat: boolean;
}

/** Returns the rewind that a kept message is part of, unless it is live. */
export function rewindOf(
  rewinds: readonly Rewind[],
  sequenceId: number,
  revision: number,
): Rewind | undefined {
  const latest = rewinds.filter(({ after }) => after < sequenceId).pop();
  return latest && revision <= latest.revision ? latest : undefined;
}

/**
 * Returns the list with another rewind, oldest first. It leaves out those that
 * have ended by `storedId`, because no restart brings their messages again.
 */
export function withRewind(
  rewinds: readonly Rewind[],
  added: Rewind,
  storedId: number,
): Rewind[] {
  const all = [...rewinds, added];
  all.sort((one, other) => one.revision - other.revision);
  while (all[1] && all[1].after <= storedId) all.shift();
  return all;
}
