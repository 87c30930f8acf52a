/** The options and results of a join, and its frame. */
import type { Request } from "../requests/request.js";
import type { Metadata, Response, Upstream } from "../wire/frames.js";
import { check } from "../wire/validation.js";

export interface JoinOptions {
  /** Asks for earlier messages: a count (`20`), a time (`"15m"`) or a position. */
  rewind?: number | string;
  /**
   * The member's state for watchers, up to 1 KiB. A session has one for each
   * group, and keeps it if a join has none.
   */
  metadata?: Metadata;
}

/** The properties are set for a group with history. */
export interface JoinResult {
  /** The join's place in the hub's log. */
  position?: string;
  /** The number of earlier messages that come first. */
  rewound?: number;
  /**
   * The sequence id after which the rewind starts. From there on, the group's
   * messages have no gap or repeat.
   */
  rewoundAfter?: number;
  /** False if some of the messages that `rewind` asked for are gone. */
  complete?: boolean;
}

/** Copies the metadata, which the application may change later. */
export function joinFrame(
  group: string,
  { rewind, metadata }: JoinOptions,
): Upstream & { rewind?: string } {
  const isCount = typeof rewind === "number";
  check(
    !isCount || (Number.isSafeInteger(rewind) && rewind >= 0),
    "rewind must be a number of messages, a time or a position",
  );
  return {
    type: "joinGroup",
    group,
    rewind: isCount ? String(rewind) : rewind,
    metadata: metadata && { ...metadata },
  };
}

/** Returns what a join has asked for. */
export function optionsOf({
  frame,
}: Request): JoinOptions & { rewind?: string } {
  return frame.type === "joinGroup" ? frame : {};
}

/**
 * True if the rewind of an interrupted join may not reach back to its first try.
 * The last 20 messages do if there are only 19. A position always does.
 */
export function fallsShort(join: Request, { rewound = 0 }: Response): boolean {
  const { rewind = "" } = optionsOf(join);
  if (!join.isInterrupted) return false;
  const isCount = /^\d+$/.test(rewind);
  const isTime = /^\d+[smh]$/.test(rewind);
  return isTime || (isCount && rewound >= Number(rewind));
}
