/**
 * The format and size limits of chat payloads. Anyone can publish to a room's
 * group, so all payloads are validated.
 */

/** The maximum number of message ids in one receipt. */
export const RECEIPT_IDS_MAX = 100;

export const TEXT_CHARACTERS_MAX = 2_000;
export const NAME_CHARACTERS_MAX = 30;
const ID_CHARACTERS_MAX = 64;

export interface Saying {
  /** Begins with the id of the tab that wrote the message. */
  id: string;
  from: string;
  text: string;
}

export type ChatPayload =
  { say: Saying } | { receipt: { by: string; ids: string[] } };

/**
 * Validates a group message. Returns `undefined` if it is not a chat payload.
 */
export function parsePayload(content: unknown): ChatPayload | undefined {
  const { say, receipt } = (content ?? {}) as {
    say?: unknown;
    receipt?: unknown;
  };
  if (say !== undefined) {
    const { id, from, text } = (say ?? {}) as Record<string, unknown>;
    const isValid =
      isText(id, ID_CHARACTERS_MAX) &&
      isText(from, NAME_CHARACTERS_MAX) &&
      isText(text, TEXT_CHARACTERS_MAX);
    return isValid ? { say: { id, from, text } } : undefined;
  }
  const { by, ids } = (receipt ?? {}) as Record<string, unknown>;
  if (
    !isText(by, NAME_CHARACTERS_MAX) ||
    !Array.isArray(ids) ||
    ids.length > RECEIPT_IDS_MAX
  ) {
    return undefined;
  }
  return ids.every((id) => isText(id, ID_CHARACTERS_MAX))
    ? { receipt: { by, ids } }
    : undefined;
}

function isText(value: unknown, charactersMax: number): value is string {
  return typeof value === "string" && value.length <= charactersMax;
}
