/**
 * Pages of history, which the application's server reads over REST and passes
 * on.
 */
import { isResponse } from "../base/host.js";
import type { GroupMessage, Metadata, StreamPosition } from "../index.js";
import type { Content } from "../wire/frames.js";
import { toPayload } from "../wire/payload.js";

/**
 * The gateway's response to `GET …/messages?last=N&before=POSITION`, with the
 * `value` of each `nextLink` appended.
 */
export interface HistoryPage {
  value: (Content & {
    revision: number;
    part?: number;
    fromUserId?: string;
    metadata?: Metadata;
    stream?: StreamPosition;
  })[];
  end: string;
  before?: string;
  nextLink?: string | null;
}

/**
 * Returns the page before a position, or a response whose body is that page.
 */
export type FetchHistory = (before: string) => Promise<Response | HistoryPage>;

/**
 * `fetchHistory` has returned an error status, or something other than a whole
 * page.
 */
export class HistoryError extends Error {
  override readonly name = "HistoryError";
}

/**
 * Fetches the page before a position. Throws a `HistoryError`, or the error of
 * `fetchHistory`.
 */
export async function readPage(
  fetchHistory: FetchHistory,
  group: string,
  before: string,
): Promise<{ messages: GroupMessage[]; before?: string }> {
  const result = await fetchHistory(before);
  if (isResponse(result) && !result.ok) {
    throw new HistoryError(
      `the request for older messages got the status ${result.status}`,
    );
  }
  const page: HistoryPage | undefined = isResponse(result)
    ? await result.json().catch(() => undefined)
    : result;
  if (!Array.isArray(page?.value) || typeof page.end !== "string") {
    throw new HistoryError(
      "fetchHistory must return the gateway's page, with `value` and `end`",
    );
  }
  if (page.nextLink) {
    throw new HistoryError(
      "the page has a `nextLink`, which the server must follow",
    );
  }
  if (page.before === before) {
    throw new HistoryError("the server must pass `before` on to the gateway");
  }

  const [epoch] = page.end.split(".");
  const messages: GroupMessage[] = [];
  for (const message of page.value) {
    const { revision, part = 0, fromUserId, metadata = {}, stream } = message;
    messages.push({
      group,
      data: toPayload(message),
      metadata,
      fromUserId,
      stream,
      revision,
      position: `${epoch}.${revision}.${part}`,
    });
  }
  return { messages, before: page.before ?? undefined };
}
