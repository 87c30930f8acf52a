/** Sums of the lab's counters, and the words for them. */
import type { DeliveryChecker } from "./delivery_checker.js";
import type { Lab } from "./lab.js";
import type { Participant, SocketCounters } from "./participants.js";

/** What subscribers have received, and what they have not. */
export type Tally = Pick<
  DeliveryChecker,
  "delivered" | "missed" | "lost" | "duplicated" | "outOfOrder"
>;

/** The counters of the four participants at one moment. */
export interface Snapshot {
  counts: Tally & {
    replaced: number;
    suppressed: number;
    sentAgain: number;
    answeredDuplicate: number;
    uncertain: number;
  };
  sockets: Map<Participant, SocketCounters>;
}

export function tally(parts: readonly Tally[]): Tally {
  return {
    delivered: sum(parts, "delivered"),
    missed: sum(parts, "missed"),
    lost: sum(parts, "lost"),
    duplicated: sum(parts, "duplicated"),
    outOfOrder: sum(parts, "outOfOrder"),
  };
}

export function snapshot({
  publishers,
  subscribers,
  participants,
}: Lab): Snapshot {
  const sockets = new Map(participants.map((one) => [one, { ...one.sockets }]));
  const counts = {
    ...tally(subscribers.map(({ checker }) => checker)),
    replaced: sum([...sockets.values()], "replaced"),
    suppressed: sum(subscribers, "suppressed"),
    sentAgain: sum(publishers, "sentAgain"),
    answeredDuplicate: sum(publishers, "answeredDuplicate"),
    uncertain: sum(publishers, "uncertain"),
  };
  return { counts, sockets };
}

/** Returns how much each count has grown. */
export function subtract<Key extends string>(
  now: Record<Key, number>,
  before: Record<Key, number>,
): Record<Key, number> {
  const change = { ...now };
  for (const key in now) change[key] = now[key] - before[key];
  return change;
}

/** Counts the messages that did not arrive once and in order. */
export function harmOf({
  missed,
  lost,
  duplicated,
  outOfOrder,
}: Tally): number {
  return missed + lost + duplicated + outOfOrder;
}

/** Lists the harm. It says “0 lost” only if no message is missing at all. */
export function describeHarm({
  missed,
  lost,
  duplicated,
  outOfOrder,
}: Tally): string[] {
  const parts =
    missed + lost === 0
      ? ["0 lost"]
      : [`${missed} missed with a notice`, `${lost || "none"} lost silently`];
  parts.push(`${duplicated} duplicated`);
  if (outOfOrder > 0) parts.push(`${outOfOrder} out of order`);
  return parts;
}

/** Formats a count with its noun, such as "1 message" or "2 messages". */
export function plural(count: number, noun: string): string {
  return `${count} ${noun}${count === 1 ? "" : "s"}`;
}

function sum<Key extends string>(
  items: readonly Record<Key, number>[],
  key: Key,
): number {
  return items.reduce((total, item) => total + item[key], 0);
}
