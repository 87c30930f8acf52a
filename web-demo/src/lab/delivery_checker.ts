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
  /** The first number expected. */
  first: number;
  /** The largest number received. */
  largest: number;
  /** The numbers below `largest` that have not arrived. */
  missing: Ranges;
  /**
   * The numbers that were never acknowledged to the publisher, and so need not
   * arrive.
   */
  optional: Ranges;
  /** Missing numbers up to this one count as lost. */
  finalizedUpTo: number;
}

export type Arrival = "next" | "ahead" | "late" | "duplicate" | "ignored";

/** The serializable state of a checker. */
export interface CheckerState {
  publishers: [
    publisher: string,
    progress: Omit<PublisherProgress, "missing" | "optional"> & {
      missing: Ranges["pairs"];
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
        missing: new Ranges(progress.missing),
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
          missing: progress.missing.pairs,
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

  /** The number of skipped messages that may still arrive. */
  get gaps(): number {
    return this.#count(
      ({ missing, finalizedUpTo }) =>
        missing.count() - missing.count(finalizedUpTo),
    );
  }

  /** The number of skipped messages that can no longer arrive. */
  get lost(): number {
    return this.#count(({ missing, finalizedUpTo }) =>
      missing.count(finalizedUpTo),
    );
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
    const [missing, optional] = [new Ranges(), new Ranges()];
    this.#publishers.set(publisher, {
      first: number + 1,
      largest: number,
      missing,
      optional,
      finalizedUpTo: 0,
    });
  }

  /**
   * Returns the first number expected from a publisher, or `undefined` if it is
   * not tracked.
   */
  first(publisher: string): number | undefined {
    return this.#publishers.get(publisher)?.first;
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
      progress.missing.add(progress.largest + 1, number - 1);
      for (const optional of progress.optional.within(
        progress.largest + 1,
        number - 1,
      )) {
        progress.missing.remove(optional);
      }
      progress.optional.remove(number);
      progress.largest = number;
      this.#delivered++;
      return arrival;
    }
    if (!progress.missing.remove(number) && !progress.optional.remove(number)) {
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
    if (progress.missing.remove(number) || number > progress.largest) {
      progress.optional.add(number, number);
    }
  }

  /**
   * Counts the missing numbers up to `number` as lost. Call it once a message
   * published after the recovery has arrived.
   */
  finalize(publisher: string, number: number): void {
    const progress = this.#publishers.get(publisher);
    if (progress !== undefined) {
      progress.finalizedUpTo = Math.max(progress.finalizedUpTo, number);
    }
  }

  /**
   * Like {@link finalize}, for all numbers received from all publishers,
   * including those that have left.
   */
  finalizeAll(): void {
    for (const progress of this.#publishers.values()) {
      progress.finalizedUpTo = Math.max(
        progress.finalizedUpTo,
        progress.largest,
      );
    }
  }

  #count(count: (progress: PublisherProgress) => number): number {
    return [...this.#publishers.values()].reduce(
      (sum, progress) => sum + count(progress),
      0,
    );
  }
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
      { first, largest, finalizedUpTo, missing, optional },
    ] of state.publishers) {
      if (typeof publisher !== "string") return undefined;
      numbers.push(
        first,
        largest,
        finalizedUpTo,
        ...missing.flat(),
        ...optional.flat(),
      );
    }
    return numbers.every(Number.isSafeInteger)
      ? new DeliveryChecker(state)
      : undefined;
  } catch {
    return undefined;
  }
}
