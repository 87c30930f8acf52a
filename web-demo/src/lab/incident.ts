/**
 * An injected fault and its outcome, described in words. The outcome is the
 * change in the counters between the fault and the end of the recovery.
 */
import type { Lab } from "./lab.js";
import type {
  Participant,
  Publisher,
  SocketCounters,
  Subscriber,
} from "./participants.js";
import {
  describeHarm,
  harmOf,
  plural,
  snapshot,
  type Snapshot,
  subtract,
  tally,
} from "./tally.js";

const WATCHING = "Watching what happens …";

/** What a fault did, in the words of the code that injected it. */
export type Outcome = Pick<Incident, "state" | "summary"> & {
  /** The parts of the full description that follow the title. */
  details: string[];
};

export class Incident {
  /** The full description, for the list of incidents. */
  text: string;
  /** A summary in one or two sentences. */
  summary = WATCHING;
  /**
   * `bad` means that messages or sessions were harmed, and `failed` that the
   * fault could not be injected.
   */
  state: "running" | "good" | "bad" | "failed" = "running";
  /**
   * In a cluster, the sessions' moves, such as
   * `Subscriber 1 moved from gw-1 to gw-3`.
   */
  moves: string[] = [];
  /** Why sessions are lost, if the lab knows better than their clients. */
  lossReason: string | undefined;
  /**
   * The peak number of acknowledged messages that a subscriber had not received
   * yet.
   */
  #waitingPeak = 0;
  #outboxPeak = 0;

  constructor(
    private readonly lab: Lab,
    /** The fault's description, such as `Subscriber 1 was cut off`. */
    readonly title: string,
    /** The affected participants. */
    readonly targets: readonly Participant[],
    /** True if the fault is expected to drop sockets. */
    private readonly drops: boolean,
    /** The counters from before the fault. */
    private readonly before: Snapshot = snapshot(lab),
  ) {
    this.text = `${title} …`;
  }

  /**
   * Updates the peaks and the summary. Call it often while the incident is
   * running.
   */
  watch(): void {
    if (this.state !== "running") return;
    for (const target of this.targets) {
      if (target.role === "subscriber") {
        const waiting = waitingFor(target as Subscriber, this.lab.publishers);
        this.#waitingPeak = Math.max(this.#waitingPeak, waiting);
      } else {
        this.#outboxPeak = Math.max(
          this.#outboxPeak,
          (target as Publisher).outboxDepth,
        );
      }
    }
    const down = this.targets.filter(
      (target) => target.socket !== "open",
    ).length;
    if (down > 0) {
      this.summary = "Reconnecting …";
    } else if (!this.drops && this.#waitingPeak > 0) {
      this.summary = "Messages are waiting …";
    } else {
      this.summary = WATCHING;
    }
  }

  /** Computes the outcome, once all clients have recovered. */
  close(): void {
    const change = subtract(snapshot(this.lab).counts, this.before.counts);
    const { replaced, uncertain, sentAgain, answeredDuplicate, suppressed } =
      change;
    const resumed = this.targets.filter((target) =>
      this.#hasGrown(target, "resumed"),
    );
    const outage = Math.round(
      Math.max(0, ...resumed.map((target) => target.lastOutageMs ?? 0)),
    );
    const details = [
      ...this.moves,
      // The gateway keeps nothing for a session that has ended.
      replaced === 0 &&
        this.#waitingPeak > 0 &&
        `${plural(this.#waitingPeak, "message")} waited at the gateway`,
      this.#outboxPeak > 1 && `${this.#outboxPeak} waited for an ack`,
      this.drops &&
        resumed.length > 0 &&
        (resumed.length === 1
          ? `resumed in ${outage} ms`
          : `${resumed.length} sessions resumed in ${outage} ms`),
      replaced > 0 && `${plural(replaced, "session")} lost and replaced`,
      uncertain > 0 && `${plural(uncertain, "message")} in doubt`,
      sentAgain > 0 && `${sentAgain} sent again with the same ack id`,
      answeredDuplicate > 0 &&
        `${answeredDuplicate} of them had been stored: answered “Duplicate”`,
      suppressed > 0 && `${suppressed} came twice, dropped by sequence id`,
      ...describeHarm(change),
    ].filter((part) => part !== false);
    const cause =
      replaced > 0
        ? this.#describeLostSessions(replaced)
        : this.#describeRecovery(resumed.length, answeredDuplicate, outage);
    // The verdict stands beside the totals, which also count other faults.
    const hasEarlierHarm = harmOf(tally(this.lab.checkers)) > harmOf(change);
    const scope = hasEarlierHarm ? "This time: " : "";
    const effect = `${scope}${describeHarm(change).join(", ")}.`;
    if (replaced > 0) {
      this.conclude({ state: "bad", summary: `${cause}\n${effect}`, details });
    } else if (harmOf(change) > 0) {
      this.conclude({ state: "bad", summary: effect, details });
    } else {
      const every = hasEarlierHarm ? "This time, every" : "Every";
      const summary = `${cause}\n${every} message arrived once.`;
      this.conclude({ state: "good", summary, details });
    }
  }

  conclude({ state, summary, details }: Outcome): void {
    this.state = state;
    this.summary = summary;
    this.text = [this.title, ...details].join(" · ");
  }

  #hasGrown(participant: Participant, counter: keyof SocketCounters): boolean {
    const before = this.before.sockets.get(participant)?.[counter] ?? 0;
    return participant.sockets[counter] > before;
  }

  /** A fault can end the sessions of other clients than its targets. */
  #describeLostSessions(count: number): string {
    const reasons = this.lab.participants
      .filter((participant) => this.#hasGrown(participant, "replaced"))
      .map(({ lossReason }) => lossReason);
    const reason = this.lossReason ?? reasons.find((text) => text !== "");
    const ended = `${plural(count, "session")} ended`;
    return reason === undefined ? `${ended}.` : `${ended}: “${reason}”`;
  }

  /** Describes the mechanism that prevented a loss. */
  #describeRecovery(
    resumed: number,
    duplicates: number,
    outageMs: number,
  ): string {
    const time =
      outageMs < 1_000
        ? `${outageMs} ms`
        : `${(outageMs / 1_000).toFixed(1)} s`;
    if (this.moves.length > 0) return `${this.moves.join(". ")}.`;
    if (resumed > 1) {
      return `${resumed} clients had their sessions back after ${time}.`;
    }
    if (duplicates > 0) {
      return `It sent ${plural(duplicates, "message")} again, and the gateway saw the repeat.`;
    }
    if (resumed > 0) return `It had its session back after ${time}.`;
    if (this.#waitingPeak > 0) {
      return `The gateway kept ${plural(this.#waitingPeak, "message")} for it.`;
    }
    return "The gateway caught up.";
  }

  /** Records that the fault could not be injected. */
  fail(error: unknown): void {
    const reason = error instanceof Error ? error.message : String(error);
    this.state = "failed";
    this.summary = `The lab could not do that: ${reason}`;
    this.text = `${this.title}: ${reason}`;
  }
}

/**
 * Returns the number of acknowledged messages that a subscriber has not
 * received yet.
 */
export function waitingFor(
  subscriber: Subscriber,
  publishers: readonly Publisher[],
): number {
  return publishers.reduce((waiting, publisher) => {
    if (!subscriber.checker.isTracking(publisher.id)) return waiting;
    return (
      waiting + publisher.ackedAfter(subscriber.checker.largest(publisher.id))
    );
  }, 0);
}
