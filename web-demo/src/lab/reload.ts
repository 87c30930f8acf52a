/** Compares what a page reload did to the two kinds of client. */
import type { Outcome } from "./incident.js";
import type { Lab } from "./lab.js";
import type { Publisher, Subscriber } from "./participants.js";
import type { SavedClients, SavedLab } from "./saved_lab.js";
import {
  describeHarm,
  harmOf,
  plural,
  subtract,
  tally,
  type Tally,
} from "./tally.js";

/** The effect of a reload on one kind of client. */
export interface ReloadSide {
  isSameSession: boolean;
  connectionBefore: string;
  connectionAfter: string;
  /** How much the subscriber's counts have grown. */
  change: Tally;
  /**
   * Publishes that had no ack before the reload, and were resent and
   * acknowledged after it.
   */
  sentAgain: number;
  /**
   * Publishes that were queued before the reload, and were first sent and
   * acknowledged after it.
   */
  sentFirst: number;
  /** Publishes whose outcome is unknown. */
  uncertain: number;
}

export interface ReloadReport {
  official: ReloadSide;
  protobuf: ReloadSide;
}

export function saveLab({
  rate,
  checkers,
  publishers,
  subscribers,
}: Lab): SavedLab {
  const side = (
    publisher: Publisher,
    subscriber: Subscriber,
  ): SavedClients => ({
    subscriber: subscriber.connectionId ?? "",
    counts: tally([subscriber.checker]),
    awaitingAck: publisher.awaitingAck,
  });
  return {
    rate,
    focus: document.activeElement?.id ?? "",
    checkers: checkers.map(({ state }) => JSON.stringify(state)),
    official: side(publishers[0], subscribers[0]),
    protobuf: side(publishers[1], subscribers[1]),
  };
}

/**
 * `acked` has the numbers from before the reload that the protobuf publisher
 * has finished since. `isResumed` is true if both protobuf clients resumed.
 */
export function compareReload(
  { subscribers }: Lab,
  saved: SavedLab,
  acked: number[],
  isResumed: boolean,
): ReloadReport {
  return {
    official: compareSide(subscribers[0], saved.official, [], false),
    protobuf: compareSide(subscribers[1], saved.protobuf, acked, isResumed),
  };
}

function compareSide(
  { connectionId, checker }: Subscriber,
  before: SavedClients,
  acked: number[],
  isResumed: boolean,
): ReloadSide {
  const sentAgain = acked.filter((number) =>
    before.awaitingAck.includes(number),
  ).length;
  return {
    isSameSession: isResumed && connectionId === before.subscriber,
    connectionBefore: before.subscriber,
    connectionAfter: connectionId ?? "",
    change: subtract(tally([checker]), before.counts),
    sentAgain,
    sentFirst: acked.length - sentAgain,
    uncertain: before.awaitingAck.length - sentAgain,
  };
}

/** Counts the messages that a subscriber never received. */
export function missingOf({ change }: ReloadSide): number {
  return change.missed + change.lost;
}

/**
 * The counters survive a reload, but the list of incidents does not. So this
 * outcome accounts for the whole `total`.
 */
export function describeReload(
  { official, protobuf }: ReloadReport,
  total: Tally,
): Outcome {
  const { isSameSession, sentAgain, uncertain } = protobuf;
  const earlier =
    total.missed + total.lost - missingOf(official) - missingOf(protobuf);
  const rest = earlier > 0 ? ` Earlier faults cost ${earlier} more.` : "";
  const session = isSameSession ? "same session" : "new session";
  const unknown = uncertain > 0 ? `, ${uncertain} in doubt` : "";
  return {
    state: harmOf(total) === 0 ? "good" : "bad",
    summary: `Our protobuf client ${isSameSession ? "kept" : "lost"} its session and missed ${plural(missingOf(protobuf), "message")}. The official client needed a new session and missed ${missingOf(official)}.${rest}`,
    details: [
      `protobuf client: ${session}, ${sentAgain} sent again${unknown}`,
      "official client: new session",
      ...describeHarm(total),
    ],
  };
}
