/** The options and results of a join, and its frame. */
import type { Request } from "../requests/request.js";
import type { Metadata, Response, Upstream } from "../wire/frames.js";
import { check } from "../wire/validation.js";

/**
 * The options of {@link OncewireClient.group} and {@link OncewireClient.join}.
 */
export interface JoinOptions {
  /**
   * Asks for earlier messages from the group's history, which arrive before the
   * new ones. Pass a number of messages (`20`), a duration (`"15m"`), or the
   * `position` of the last message that you have. If the group has no history,
   * the join fails with the code `BadRequest`.
   */
  rewind?: number | string;
  /**
   * What watchers of the group's presence see about this member, such as a
   * display name, up to 1 KiB. A session has one such object for each group. A
   * join without this option keeps the previous metadata.
   */
  metadata?: Metadata;
}

/**
 * The result of a join. The properties are set only if the group has history.
 */
export interface JoinResult {
  /** The position in the hub's log at which the join took effect. */
  position?: string;
  /** The number of earlier messages that arrive before the new ones. */
  rewound?: number;
  /**
   * The `sequenceId` after which the earlier messages start. From there on,
   * none of the group's messages is missing or repeated.
   */
  rewoundAfter?: number;
  /**
   * False if history no longer has all the messages that `rewind` asked for.
   */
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

/** True for a rewind by count or by time, which means other messages at each try. */
export function isRelative(rewind = ""): boolean {
  return /^\d+[smh]?$/.test(rewind);
}

/**
 * True if the rewind of an interrupted join may not reach back to its first try.
 * The last 20 messages do if there are only 19. A position always does.
 */
export function fallsShort(join: Request, { rewound = 0 }: Response): boolean {
  const { rewind = "" } = optionsOf(join);
  if (!join.isInterrupted || !isRelative(rewind)) return false;
  const isCount = /^\d+$/.test(rewind);
  return !isCount || rewound >= Number(rewind);
}
