/**
 * Checks one subscriber's deliveries for losses, duplicates and reordering. It
 * uses only the numbers that publishers put into their payloads, so it is
 * independent of sockets, sequence ids and client libraries.
 */
import { Ranges } from "./ranges.js";

/**
 * The maximum number of publishers tracked. It is limited because anyone can
 * publish to the group.
 */
const PUBLISHERS_MAX = 1_000;

/** Numbers further than this beyond the largest one received are ignored. */
const AHEAD_MAX = 1_000_000;

/** The numbers received from one publisher. */
interface PublisherProgress {
  /** The largest number that has arrived, or should have. */
  largest: number;
  /** The number given to {@link DeliveryChecker.expectUpTo}, or 0. */
  due: number;
  /** The numbers that were skipped right after a notice. */
  missed: Ranges;
  /** The numbers that were skipped without a notice. */
  lost: Ranges;
  /**
   * The numbers that were never acknowledged to the publisher, and so need not
   * arrive.
   */
  optional: Ranges;
  /** True from a notice until the publisher's next message. */
  hasNotice: boolean;
}

export type Arrival = "next" | "ahead" | "late" | "duplicate" | "ignored";

/** The serializable state of a checker. */
export interface CheckerState {
  publishers: [
    publisher: string,
    progress: Omit<PublisherProgress, "missed" | "lost" | "optional"> & {
      missed: Ranges["pairs"];
      lost: Ranges["pairs"];
      optional: Ranges["pairs"];
    },
  ][];
  delivered: number;
  duplicated: number;
  outOfOrder: number;
}

export class DeliveryChecker {
  readonly #publishers = new Map<string, PublisherProgress>();
  #delivered = 0;
  #duplicated = 0;
  #outOfOrder = 0;

  constructor(state?: CheckerState) {
    if (state === undefined) return;
    for (const [publisher, progress] of state.publishers) {
      this.#publishers.set(publisher, {
        ...progress,
        missed: new Ranges(progress.missed),
        lost: new Ranges(progress.lost),
        optional: new Ranges(progress.optional),
      });
    }
    this.#delivered = state.delivered;
    this.#duplicated = state.duplicated;
    this.#outOfOrder = state.outOfOrder;
  }

  get state(): CheckerState {
    const publishers = [...this.#publishers].map(
      ([publisher, progress]): CheckerState["publishers"][number] => [
        publisher,
        {
          ...progress,
          missed: progress.missed.pairs,
          lost: progress.lost.pairs,
          optional: progress.optional.pairs,
        },
      ],
    );
    return {
      publishers,
      delivered: this.#delivered,
      duplicated: this.#duplicated,
      outOfOrder: this.#outOfOrder,
    };
  }

  get delivered(): number {
    return this.#delivered;
  }

  /** The number of messages delivered to the application more than once. */
  get duplicated(): number {
    return this.#duplicated;
  }

  get outOfOrder(): number {
    return this.#outOfOrder;
  }

  /** The number of skipped messages of which the client gave notice. */
  get missed(): number {
    return this.#count(({ missed }) => missed.count());
  }

  /** The number of skipped messages of which the client gave no notice. */
  get lost(): number {
    return this.#count(({ lost }) => lost.count());
  }

  /** The ids of the tracked publishers. */
  get publishers(): string[] {
    return [...this.#publishers.keys()];
  }

  /**
   * Starts tracking a publisher at the number after `number`. Does nothing if
   * it is already tracked.
   */
  expectAfter(publisher: string, number: number): void {
    if (
      this.#publishers.has(publisher) ||
      this.#publishers.size >= PUBLISHERS_MAX
    ) {
      return;
    }
    this.#publishers.set(publisher, {
      largest: number,
      due: 0,
      missed: new Ranges(),
      lost: new Ranges(),
      optional: new Ranges(),
      hasNotice: false,
    });
  }

  /** Records that the gateway has accepted the messages up to `number`. */
  expectUpTo(publisher: string, number: number): void {
    const progress = this.#publishers.get(publisher);
    if (progress !== undefined) progress.due = number;
  }

  /**
   * Counts the messages that are still due as missed. Call it when the
   * subscriber has ended, so that no later message can show the gap.
   */
  giveUp(): void {
    this.notify();
    for (const [publisher, { due }] of this.#publishers) {
      this.skipTo(publisher, due);
    }
  }

  largest(publisher: string): number {
    return this.#publishers.get(publisher)?.largest ?? 0;
  }

  isTracking(publisher: string): boolean {
    return this.#publishers.has(publisher);
  }

  record(publisher: string, number: number): Arrival {
    this.expectAfter(publisher, number - 1);
    const progress = this.#publishers.get(publisher);
    if (progress === undefined || number > progress.largest + AHEAD_MAX) {
      return "ignored";
    }
    if (number > progress.largest) {
      const arrival = number === progress.largest + 1 ? "next" : "ahead";
      this.skipTo(publisher, number - 1);
      progress.hasNotice = false;
      progress.optional.remove(number);
      progress.largest = number;
      this.#delivered++;
      return arrival;
    }
    if (!removeSkipped(progress, number) && !progress.optional.remove(number)) {
      this.#duplicated++;
      return "duplicate";
    }
    this.#delivered++;
    this.#outOfOrder++;
    return "late";
  }

  /**
   * Marks a number as not acknowledged, so that it doesn't count as lost if it
   * never arrives.
   */
  markOptional(publisher: string, number: number): void {
    const progress = this.#publishers.get(publisher);
    if (progress === undefined) return;
    if (removeSkipped(progress, number) || number > progress.largest) {
      progress.optional.add(number, number);
    }
  }

  /**
   * Records the client's notice that messages may be missing. It covers only
   * those before each publisher's next message.
   */
  notify(): void {
    for (const progress of this.#publishers.values()) progress.hasNotice = true;
  }

  /** Counts the numbers up to `number` that have not arrived as skipped. */
  skipTo(publisher: string, number: number): void {
    const progress = this.#publishers.get(publisher);
    if (progress === undefined || number <= progress.largest) return;
    const skipped = progress.hasNotice ? progress.missed : progress.lost;
    const first = progress.largest + 1;
    skipped.add(first, number);
    for (const optional of progress.optional.within(first, number)) {
      skipped.remove(optional);
    }
    progress.largest = number;
  }

  #count(count: (progress: PublisherProgress) => number): number {
    return [...this.#publishers.values()].reduce(
      (sum, progress) => sum + count(progress),
      0,
    );
  }
}

/** Returns true if the number had been skipped. */
function removeSkipped(progress: PublisherProgress, number: number): boolean {
  return progress.missed.remove(number) || progress.lost.remove(number);
}

/**
 * Restores a checker from its serialized state. Returns `undefined` if the text
 * is invalid.
 */
export function parseChecker(text: string): DeliveryChecker | undefined {
  try {
    const state = JSON.parse(text) as CheckerState;
    const numbers = [state.delivered, state.duplicated, state.outOfOrder];
    for (const [
      publisher,
      { largest, due, missed, lost, optional },
    ] of state.publishers) {
      if (typeof publisher !== "string") return undefined;
      numbers.push(largest, due, ...[...missed, ...lost, ...optional].flat());
    }
    return numbers.every(Number.isSafeInteger)
      ? new DeliveryChecker(state)
      : undefined;
  } catch {
    return undefined;
  }
}
