/**
 * The text that stands for a message and all before it. The application commits
 * it before the client's store knows that the message is processed. So it has
 * the places that the store may lack, from which a new session continues.
 */

/** Orders the messages of all sessions of a store. */
export interface MessageId {
  /** The number of the message's session, counted by the store. */
  readonly session: number;
  readonly sequenceId: number;
}

export interface Watermark extends MessageId {
  /** See `Session.clientId`. */
  readonly clientId: string;
  /** By group, the place after the message. */
  readonly places: [string, unknown][];
}

export function isAfter(one: MessageId, other: MessageId): boolean {
  if (one.session !== other.session) return one.session > other.session;
  return one.sequenceId > other.sequenceId;
}

export function formatWatermark(watermark: Watermark): string {
  const { clientId, session, sequenceId, places } = watermark;
  return JSON.stringify([clientId, session, sequenceId, places]);
}

/**
 * Throws a `TypeError` if `text` is no watermark. If that were ignored, messages
 * would be processed twice.
 */
export function parseWatermark(text: string): Watermark {
  try {
    const [clientId, session, sequenceId, places] = JSON.parse(text);
    if (typeof clientId === "string" && Array.isArray(places)) {
      return { clientId, session, sequenceId, places };
    }
  } catch {
    // The error below says more.
  }
  throw new TypeError(
    "watermark must return a message's watermark, or nothing",
  );
}
