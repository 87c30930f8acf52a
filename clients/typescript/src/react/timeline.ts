/**
 * A group's entries as an external store. All readers of a group that ask for
 * the same rewind share one.
 */
import { HOOK, type HookOptions } from "../base/hook.js";
import {
  ClosedError,
  type Group,
  type JoinOptions,
  type JoinResult,
  type OncewireClient,
} from "../index.js";
import { Entries, ENTRIES_MAX, type Entry } from "./entries.js";
import { type FetchHistory, readPage } from "./history.js";

export const DEFAULT_REWIND = 50;

/**
 * Messages that arrive within this time share a render. A timer also fires in a
 * hidden tab, unlike an animation frame.
 */
export const BATCH_MS = 30;

/** A group's messages, and how far they are loaded. */
export interface MessageList<Json = any> {
  /** The messages, oldest first. You get a new array only after a change. */
  readonly messages: readonly Entry<Json>[];
  /**
   * True until the group is joined and its earlier messages have arrived, or
   * that has failed.
   */
  readonly isLoading: boolean;
  /**
   * How many times messages may have been missed. A gap occurs if the group's
   * history can't supply all messages that `rewind` asked for, or all messages
   * since the session was lost or was out of the group. The number grows once
   * the session is in the group again. Reload the data that you show at that
   * moment. To show where messages may be missing, use an entry's `gapBefore`.
   */
  readonly gaps: number;
  /** True if `loadOlder` may bring more messages. */
  readonly hasOlder: boolean;
  /** True while `loadOlder` is running. */
  readonly isLoadingOlder: boolean;
}

export interface Snapshot<Json = any> extends MessageList<Json> {
  /**
   * The entries up to this key were there before the last gap that history
   * could not fill.
   */
  readonly gapAfter: number;
  /** Why no more messages will come. */
  readonly failure?: Error;
  /** Why the last `loadOlder` has failed. */
  readonly historyError?: Error;
}

export const LOADING: Snapshot = {
  messages: [],
  isLoading: true,
  gaps: 0,
  gapAfter: 0,
  hasOlder: false,
  isLoadingOlder: false,
};

const timelines = new WeakMap<OncewireClient, Map<string, Timeline>>();

/**
 * Names a timeline, which exists only while it has listeners. Making a source
 * has no effect, so a render may do it.
 */
export class Source {
  readonly #client: OncewireClient | undefined;
  readonly #group: string;
  readonly #rewind: number;
  readonly #key: string;
  readonly #listeners = new Set<() => void>();
  /** The timeline of those listeners. */
  #subscribed: Timeline | undefined;

  constructor(
    client: OncewireClient | undefined,
    group: string,
    rewind: number,
  ) {
    if (!Number.isInteger(rewind) || rewind < 0) {
      throw new TypeError("rewind must be a number of messages");
    }
    this.#client = client;
    this.#group = group;
    this.#rewind = rewind;
    this.#key = `${rewind} ${group}`;
  }

  readonly subscribe = (listener: () => void): (() => void) => {
    if (!this.#client) return () => {};
    const open = timelines.get(this.#client) ?? new Map<string, Timeline>();
    timelines.set(this.#client, open);
    let timeline = this.#timeline();
    if (!timeline) {
      timeline = new Timeline(this.#client, this.#group, this.#rewind);
      open.set(this.#key, timeline);
    }
    this.#subscribed = timeline;
    this.#listeners.add(listener);
    timeline.listeners.add(listener);
    return () => {
      if (!timeline.listeners.delete(listener)) return;
      this.#listeners.delete(listener);
      if (this.#listeners.size === 0) this.#subscribed = undefined;
      if (timeline.listeners.size > 0) return;
      if (open.get(this.#key) === timeline) open.delete(this.#key);
      timeline.close();
    };
  };

  readonly snapshot = (): Snapshot => this.#timeline()?.snapshot ?? LOADING;

  async loadOlder(fetchHistory: FetchHistory): Promise<void> {
    await this.#timeline()?.loadOlder(fetchHistory);
  }

  /**
   * A timeline that has ended keeps its readers, but gets no new ones, because
   * the right to its group may be back.
   */
  #timeline(): Timeline | undefined {
    if (this.#subscribed) return this.#subscribed;
    const shared = this.#client && timelines.get(this.#client)?.get(this.#key);
    return shared?.snapshot.failure ? undefined : shared;
  }
}

/**
 * Reads one handle into a list of entries, and tells its listeners of each new
 * snapshot.
 */
class Timeline {
  readonly listeners = new Set<() => void>();
  snapshot = LOADING;
  readonly #entries = new Entries();
  readonly #group: Group;
  #timer?: ReturnType<typeof setTimeout>;
  #isLoading = true;
  /** The numbers of messages that have arrived, and that the rewind brings. */
  #count = 0;
  #rewound = Infinity;
  /** The handle's gaps that the entries know of. */
  #gaps = 0;
  #failure?: Error;
  /** Absent if the group has no history. */
  #joinPosition?: string;
  /** The `before` of the last page. */
  #nextPage?: string;
  #isAtBeginning = false;
  #loadingOlder?: Promise<void>;
  #historyError?: Error;

  constructor(client: OncewireClient, group: string, rewind: number) {
    const options: JoinOptions & HookOptions = {
      // A group without history refuses every rewind.
      rewind: rewind > 0 ? rewind : undefined,
      [HOOK]: () => this.#onContinued(),
    };
    this.#group = client.group(group, options);
    void this.#read();
  }

  close(): void {
    this.#group.close();
  }

  async loadOlder(fetchHistory: FetchHistory): Promise<void> {
    if (!this.#loadingOlder && this.#hasOlder()) {
      this.#historyError = undefined;
      this.#loadingOlder = this.#readOlder(fetchHistory)
        .catch((error) => {
          this.#historyError = error;
        })
        .finally(() => {
          this.#loadingOlder = undefined;
          this.#notify();
        });
      this.#notify();
    }
    await this.#loadingOlder;
  }

  async #read(): Promise<void> {
    // Messages and gaps can precede `ready`. Its failure also ends the iteration.
    this.#group.ready.then(
      (joined) => this.#onJoined(joined),
      () => {},
    );
    try {
      for await (const message of this.#group) {
        this.#noteGaps();
        if (this.#entries.add(message)) this.#nextPage = undefined;
        this.#count++;
        if (this.#count >= this.#rewound) this.#isLoading = false;
        this.#notifySoon();
      }
      this.#failure = new ClosedError("the client has stopped");
    } catch (error) {
      this.#failure = error as Error;
    }
    this.#isLoading = false;
    this.#notify();
  }

  #onJoined({ position, rewound = 0, complete }: JoinResult): void {
    this.#joinPosition = position;
    this.#rewound = rewound;
    // After any other gap than that of a short rewind, the rewind may not come.
    const isInterrupted = this.#group.gaps > (complete === false ? 1 : 0);
    if (isInterrupted || this.#count >= rewound) this.#isLoading = false;
    this.#noteGaps();
    this.#notifySoon();
  }

  #onContinued(): void {
    // The rest of the rewind may now come in fewer messages, or not at all.
    if (this.#joinPosition !== undefined) this.#isLoading = false;
    this.#noteGaps();
    this.#notifySoon();
  }

  #noteGaps(): void {
    const { gaps } = this.#group;
    if (gaps > this.#gaps) this.#entries.addGap();
    this.#gaps = gaps;
  }

  /**
   * A page can consist of what the list has already, so this reads until there
   * is something new.
   */
  async #readOlder(fetchHistory: FetchHistory): Promise<void> {
    while (this.#hasOlder() && !this.#failure) {
      const before =
        this.#nextPage ?? this.#entries.before() ?? this.#joinPosition!;
      const page = await readPage(fetchHistory, this.#group.name, before);
      this.#nextPage = page.before;
      this.#isAtBeginning = page.before === undefined;
      if (this.#entries.prepend(page.messages) > 0) return;
    }
  }

  #hasOlder(): boolean {
    return (
      !this.#isLoading &&
      this.#joinPosition !== undefined &&
      !this.#isAtBeginning &&
      this.#entries.size < ENTRIES_MAX
    );
  }

  #notifySoon(): void {
    this.#timer ??= setTimeout(() => this.#notify(), BATCH_MS);
  }

  #notify(): void {
    clearTimeout(this.#timer);
    this.#timer = undefined;
    // Half of a rewind would show an answer that has ended as still open.
    if (this.#isLoading) return;
    this.snapshot = {
      messages: this.#entries.list(),
      isLoading: false,
      gaps: this.#group.gaps,
      gapAfter: this.#entries.gapAfter,
      hasOlder: this.#hasOlder(),
      isLoadingOlder: this.#loadingOlder !== undefined,
      failure: this.#failure,
      historyError: this.#historyError,
    };
    for (const listener of [...this.listeners]) listener();
  }
}
