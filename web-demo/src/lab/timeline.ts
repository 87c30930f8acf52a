/**
 * The timeline's data: recent events and outages. A `lane` is the index of a
 * participant's row in the drawing.
 */

/** The maximum number of entries. The oldest are dropped first. */
const ENTRIES_MAX = 6_000;
const OUTAGES_MAX = 200;

export type Entry =
  | {
      kind: "publish";
      at: number;
      lane: number;
      publisher: number;
      number: number;
      isRetry: boolean;
    }
  | {
      kind: "ack";
      at: number;
      lane: number;
      publisher: number;
      number: number;
      duplicate: boolean;
    }
  | {
      kind: "deliver";
      at: number;
      lane: number;
      publisher: number;
      number: number;
      publishedAt: number | undefined;
    }
  | {
      kind: "suppressed";
      at: number;
      lane: number;
      publisher: number;
      number: number;
    }
  | { kind: "sequenceAck"; at: number; lane: number; sequenceId: number }
  | { kind: "fault"; at: number; lane: number | undefined; label: string };

/** A period without a socket. `end` is undefined while it lasts. */
export interface Outage {
  lane: number;
  start: number;
  end: number | undefined;
}

export class Timeline {
  readonly entries: Entry[] = [];
  readonly outages: Outage[] = [];
  /**
   * The time when each message was first published, by publisher and number.
   */
  readonly #published = new Map<string, number>();
  readonly #acked = new Set<string>();

  add(entry: Entry): void {
    if (entry.kind === "publish" && !entry.isRetry) {
      this.#published.set(key(entry), entry.at);
    }
    if (entry.kind === "ack") this.#acked.add(key(entry));
    this.entries.push(entry);
    if (this.entries.length <= ENTRIES_MAX) return;
    for (const old of this.entries.splice(0, ENTRIES_MAX / 10)) {
      if (old.kind !== "publish") continue;
      this.#published.delete(key(old));
      this.#acked.delete(key(old));
    }
  }

  isAcked(publisher: number, number: number): boolean {
    return this.#acked.has(key({ publisher, number }));
  }

  publishedAt(publisher: number, number: number): number | undefined {
    return this.#published.get(key({ publisher, number }));
  }

  down(lane: number, at: number): void {
    if (
      this.outages.some(
        (outage) => outage.lane === lane && outage.end === undefined,
      )
    ) {
      return;
    }
    this.outages.push({ lane, start: at, end: undefined });
    if (this.outages.length > OUTAGES_MAX) this.outages.shift();
  }

  up(lane: number, at: number): void {
    for (const outage of this.outages) {
      if (outage.lane === lane) outage.end ??= at;
    }
  }
}

function key({
  publisher,
  number,
}: {
  publisher: number;
  number: number;
}): string {
  return `${publisher}/${number}`;
}
