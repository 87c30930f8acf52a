/** Messages as the gateway lists them. */
import type { Metadata, StreamPosition } from "../wire/frames.js";

/** The gateway's JSON for a message. Bytes are in base64. */
export type StoredMessage<Json = any> = {
  /** The message's number in its hub. */
  revision: number;
  /** Tells the messages of a revision apart. Absent if it is 0. */
  part?: number;
  /** When it was published, in RFC 3339. */
  time: string;
  fromUserId?: string;
  metadata?: Metadata;
  stream?: StreamPosition;
} & (
  | { dataType: "json"; data: Json }
  | { dataType: "text" | "binary" | "protobuf"; data: string }
);

/** A message of a subscription. The OpenAPI description has more properties. */
export type QueuedMessage<Json = any> = StoredMessage<Json> & {
  /** The job's idempotency key, which `replay` takes. */
  key: string;
  group: string;
  /** Its attempts so far, without those that were released. */
  attempts: number;
  /** The last reason that a worker has given. */
  reason?: string;
};

/** A route can pass it on to the `fetchHistory` of a page. */
export interface History<Json = any> {
  /** Oldest first. */
  value: StoredMessage<Json>[];
  /** The position after which history is still kept. */
  first: string;
  /** The position from which `historyAfter` continues. */
  end: string;
  /** The `before` of the older messages. Absent if there are none. */
  before?: string;
}

/**
 * Returns the text of each stream among the messages of a history, by the
 * stream's id. Only a job's latest attempt counts. A stream that is open or was
 * cancelled has its text so far. One that has failed, or that lacks a part, is
 * left out.
 */
export function streamTexts(
  messages: Iterable<StoredMessage>,
): Map<string, string> {
  const texts = new Map<string, string>();
  const writers = new Map<string, string>();
  const nextNumbers = new Map<string, number>();
  for (const { stream, fromUserId, dataType, data } of messages) {
    if (!stream) continue;
    const { streamId: id, streamSequenceId: number, parts = 1, error } = stream;
    const writer = JSON.stringify([fromUserId, stream.lease]);
    if (number === 1) {
      texts.set(id, "");
      writers.set(id, writer);
      nextNumbers.set(id, 1);
    }
    // Another user or lease can have a stream with this id at the same time.
    if (!texts.has(id) || writer !== writers.get(id)) continue;
    const followsDirectly = number === nextNumbers.get(id);
    nextNumbers.set(id, number + parts);
    const hasFailed = error !== undefined && error.name !== "Cancelled";
    if (hasFailed || !followsDirectly) texts.delete(id);
    else if (dataType === "text") texts.set(id, texts.get(id) + data);
  }
  return texts;
}
