/**
 * One fault and what became of it, told in words. What it tells is the difference of counters between the fault and
 * the moment when all was healed.
 */
import type { Participant, Publisher, Subscriber } from "./participants.js";

/** Counters of all participants at one moment. */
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
  /** All that is known so far, for the list of faults. */
  text: string;
  /** What matters most, in a sentence or two. */
  summary = "Watching what happens …";
  /** `bad`: a message or a session was harmed. `failed`: the fault could not be made. */
  state: "running" | "good" | "bad" | "failed" = "running";
  /** In a cluster: where sessions went, such as `Subscriber 1 moved from gw-1 to gw-3`. */
  moves: string[] = [];
  /** Messages that the gateway had acknowledged and a subscriber had not got: the most at one time. */
  #waitingPeak = 0;
  #outboxPeak = 0;
  readonly #before: Snapshot;

  constructor(
    /** What was done, such as `Subscriber 1 was cut off`. */
    readonly title: string,
    /** Whom it hit. */
    readonly targets: readonly Participant[],
    private readonly publishers: readonly Publisher[],
    private readonly subscribers: readonly Subscriber[],
    /** Whether sockets were to drop. */
    private readonly drops: boolean,
  ) {
    this.text = `${title} …`;
    this.#before = this.#snapshot();
  }

  /** To be called often while the incident lasts. */
  watch(): void {
    if (this.state !== "running") return;
    for (const target of this.targets) {
      if (target.role === "subscriber") {
        const waiting = waitingFor(target as Subscriber, this.publishers);
        this.#waitingPeak = Math.max(this.#waitingPeak, waiting);
      } else {
        this.#outboxPeak = Math.max(this.#outboxPeak, (target as Publisher).outboxDepth);
      }
    }
    const down = this.targets.filter((target) => target.socket !== "open").length;
    this.text = this.#join(down > 0 && `${counted(down, "socket")} down`);
    if (down > 0) this.summary = "Reconnecting …";
    else if (!this.drops && this.#waitingPeak > 0) this.summary = "Messages are waiting at the gateway …";
  }

  /** All is healed. */
  close(): void {
    const now = this.#snapshot();
    const difference = (counter: keyof Snapshot) => now[counter] - this.#before[counter];
    const [lost, duplicated, outOfOrder] = [difference("lost"), difference("duplicated"), difference("outOfOrder")];
    const outage = Math.round(Math.max(0, ...this.targets.map((target) => target.lastOutageMs ?? 0)));
    const [resumed, replaced, uncertain] = [difference("resumed"), difference("replaced"), difference("uncertain")];
    const [again, duplicates, suppressed] = [
      difference("sentAgain"),
      difference("answeredDuplicate"),
      difference("suppressed"),
    ];
    this.text = this.#join(
      this.drops && resumed > 0 && (resumed === 1 ? `resumed in ${outage} ms` : `${resumed} sessions resumed in ${outage} ms`),
      replaced > 0 && `${counted(replaced, "session")} lost and replaced`,
      uncertain > 0 && `${counted(uncertain, "message")} in doubt`,
      again > 0 && `${again} sent again with the same ack id`,
      duplicates > 0 && `${duplicates} of them had been stored: answered “Duplicate”`,
      suppressed > 0 && `${suppressed} came twice, dropped by sequence id`,
      `${lost} lost`,
      `${duplicated} duplicated`,
      outOfOrder > 0 && `${outOfOrder} out of order`,
    );
    this.state = lost + duplicated + outOfOrder + replaced === 0 ? "good" : "bad";
    if (replaced > 0) {
      this.summary = `${counted(replaced, "session")} did not survive. Sessions need a store on disk, and a gateway that is back within 30 s.`;
    } else if (this.state === "bad") {
      this.summary = `${counted(lost, "message")} lost, ${duplicated} duplicated, ${outOfOrder} out of order.`;
    } else {
      this.summary = `${this.#rescue(resumed, duplicates, outage)}\nEvery message arrived once.`;
    }
  }

  /** What kept the messages safe. */
  #rescue(resumed: number, duplicates: number, outageMs: number): string {
    const time = outageMs < 1_000 ? `${outageMs} ms` : `${(outageMs / 1_000).toFixed(1)} s`;
    if (this.moves.length > 0) return `${this.moves.join(". ")}.`;
    if (resumed > 1) return `${resumed} clients had their sessions back after ${time}.`;
    if (duplicates > 0) return `It sent ${counted(duplicates, "message")} again, and the gateway saw the repeat.`;
    if (resumed > 0) return `It had its session back after ${time}.`;
    if (this.#waitingPeak > 0) return `The gateway kept ${counted(this.#waitingPeak, "message")} for it.`;
    return "The gateway caught up.";
  }

  /** It could not be done. */
  fail(reason: string): void {
    this.state = "failed";
    this.summary = `The lab could not do that: ${reason}`;
    this.text = `${this.title}: ${reason}`;
  }

  #join(...parts: (string | false)[]): string {
    const waited =
      this.#waitingPeak > 0 && `${counted(this.#waitingPeak, "message")} waited at the gateway`;
    const queued = this.#outboxPeak > 1 && `${this.#outboxPeak} waited for an ack`;
    return [this.title, ...this.moves, waited, queued, ...parts].filter((part) => part !== false).join(" · ");
  }

  #snapshot(): Snapshot {
    const sum = <T>(items: readonly T[], count: (item: T) => number) =>
      items.reduce((total, item) => total + count(item), 0);
    return {
      lost: sum(this.subscribers, ({ judge }) => judge.lost),
      duplicated: sum(this.subscribers, ({ judge }) => judge.duplicated),
      outOfOrder: sum(this.subscribers, ({ judge }) => judge.outOfOrder),
      resumed: sum(this.targets, ({ sockets }) => sockets.resumed),
      replaced: sum(this.targets, ({ sockets }) => sockets.replaced),
      suppressed: sum(this.subscribers, ({ suppressed }) => suppressed),
      sentAgain: sum(this.publishers, ({ sentAgain }) => sentAgain),
      answeredDuplicate: sum(this.publishers, ({ answeredDuplicate }) => answeredDuplicate),
      uncertain: sum(this.publishers, ({ uncertain }) => uncertain),
    };
  }
}

/** Acknowledged messages that a subscriber has not got yet. */
export function waitingFor(subscriber: Subscriber, publishers: readonly Publisher[]): number {
  return publishers.reduce((waiting, publisher) => {
    if (!subscriber.judge.knows(publisher.id)) return waiting;
    return waiting + publisher.ackedAfter(subscriber.judge.largest(publisher.id));
  }, 0);
}

/** "1 message", "2 messages". */
export function counted(count: number, noun: string): string {
  return `${count} ${noun}${count === 1 ? "" : "s"}`;
}
