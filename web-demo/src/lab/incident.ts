/**
 * An injected fault and its outcome, described in words. The outcome is the
 * change in the counters between the fault and the end of the recovery.
 */
import type { Participant, Publisher, Subscriber } from "./participants.js";

/** The sums of the participants' counters at one moment. */
interface Snapshot {
  lost: number;
  duplicated: number;
  outOfOrder: number;
  resumed: number;
  replaced: number;
  suppressed: number;
  sentAgain: number;
  answeredDuplicate: number;
  uncertain: number;
}

export class Incident {
  /** The full description, for the list of incidents. */
  text: string;
  /** A summary in one or two sentences. */
  summary = "Watching what happens …";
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
  /**
   * The peak number of acknowledged messages that a subscriber had not received
   * yet.
   */
  #waitingPeak = 0;
  #outboxPeak = 0;
  readonly #before: Snapshot;

  constructor(
    /** The fault's description, such as `Subscriber 1 was cut off`. */
    readonly title: string,
    /** The affected participants. */
    readonly targets: readonly Participant[],
    private readonly publishers: readonly Publisher[],
    private readonly subscribers: readonly Subscriber[],
    /** True if the fault is expected to drop sockets. */
    private readonly drops: boolean,
  ) {
    this.text = `${title} …`;
    this.#before = this.#snapshot();
  }

  /**
   * Updates the peaks and the texts. Call it often while the incident is
   * running.
   */
  watch(): void {
    if (this.state !== "running") return;
    for (const target of this.targets) {
      if (target.role === "subscriber") {
        const waiting = waitingFor(target as Subscriber, this.publishers);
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
    this.text = this.#join(down > 0 && `${plural(down, "socket")} down`);
    if (down > 0) {
      this.summary = "Reconnecting …";
    } else if (!this.drops && this.#waitingPeak > 0) {
      this.summary = "Messages are waiting at the gateway …";
    }
  }

  /** Computes the outcome, once all clients have recovered. */
  close(): void {
    const now = this.#snapshot();
    const difference = (counter: keyof Snapshot) =>
      now[counter] - this.#before[counter];
    const [lost, duplicated, outOfOrder] = [
      difference("lost"),
      difference("duplicated"),
      difference("outOfOrder"),
    ];
    const outage = Math.round(
      Math.max(0, ...this.targets.map((target) => target.lastOutageMs ?? 0)),
    );
    const [resumed, replaced, uncertain] = [
      difference("resumed"),
      difference("replaced"),
      difference("uncertain"),
    ];
    const [again, duplicates, suppressed] = [
      difference("sentAgain"),
      difference("answeredDuplicate"),
      difference("suppressed"),
    ];
    this.text = this.#join(
      this.drops &&
        resumed > 0 &&
        (resumed === 1
          ? `resumed in ${outage} ms`
          : `${resumed} sessions resumed in ${outage} ms`),
      replaced > 0 && `${plural(replaced, "session")} lost and replaced`,
      uncertain > 0 && `${plural(uncertain, "message")} in doubt`,
      again > 0 && `${again} sent again with the same ack id`,
      duplicates > 0 &&
        `${duplicates} of them had been stored: answered “Duplicate”`,
      suppressed > 0 && `${suppressed} came twice, dropped by sequence id`,
      `${lost} lost`,
      `${duplicated} duplicated`,
      outOfOrder > 0 && `${outOfOrder} out of order`,
    );
    this.state =
      lost + duplicated + outOfOrder + replaced === 0 ? "good" : "bad";
    if (replaced > 0) {
      this.summary = `${plural(replaced, "session")} did not survive. Sessions need a store on disk, and a gateway that is back within 30 s.`;
    } else if (this.state === "bad") {
      this.summary = `${plural(lost, "message")} lost, ${duplicated} duplicated, ${outOfOrder} out of order.`;
    } else {
      this.summary = `${this.#describeRecovery(resumed, duplicates, outage)}\nEvery message arrived once.`;
    }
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
  fail(reason: string): void {
    this.state = "failed";
    this.summary = `The lab could not do that: ${reason}`;
    this.text = `${this.title}: ${reason}`;
  }

  #join(...parts: (string | false)[]): string {
    const waited =
      this.#waitingPeak > 0 &&
      `${plural(this.#waitingPeak, "message")} waited at the gateway`;
    const queued =
      this.#outboxPeak > 1 && `${this.#outboxPeak} waited for an ack`;
    return [this.title, ...this.moves, waited, queued, ...parts]
      .filter((part) => part !== false)
      .join(" · ");
  }

  #snapshot(): Snapshot {
    const sum = <T>(items: readonly T[], count: (item: T) => number) =>
      items.reduce((total, item) => total + count(item), 0);
    return {
      lost: sum(this.subscribers, ({ checker }) => checker.lost),
      duplicated: sum(this.subscribers, ({ checker }) => checker.duplicated),
      outOfOrder: sum(this.subscribers, ({ checker }) => checker.outOfOrder),
      resumed: sum(this.targets, ({ sockets }) => sockets.resumed),
      replaced: sum(this.targets, ({ sockets }) => sockets.replaced),
      suppressed: sum(this.subscribers, ({ suppressed }) => suppressed),
      sentAgain: sum(this.publishers, ({ sentAgain }) => sentAgain),
      answeredDuplicate: sum(
        this.publishers,
        ({ answeredDuplicate }) => answeredDuplicate,
      ),
      uncertain: sum(this.publishers, ({ uncertain }) => uncertain),
    };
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

/** Formats a count with its noun, such as "1 message" or "2 messages". */
export function plural(count: number, noun: string): string {
  return `${count} ${noun}${count === 1 ? "" : "s"}`;
}
