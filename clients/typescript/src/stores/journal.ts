/**
 * Collects the client's changes, and writes them to the store in order. Changes
 * that are made together are stored together.
 */
import { backoff, ignore, optional, sleep } from "../base/async.js";
import { StoreError, StoreVersionError } from "../base/errors.js";
import type { Store } from "./store.js";

/**
 * The version of the stored keys and values. Raise it for a change that an
 * older client must not ignore, go on reading the versions of earlier releases,
 * and add a fixture to `test/fixtures`.
 */
const VERSION = "6";
const PREVIOUS_VERSION = "5";
const VERSION_KEY = "version";

/**
 * For each store, when the clients that have been told to stop will have closed
 * it.
 */
const handovers = new WeakMap<Store, Promise<unknown>>();

export class Journal {
  /** False for a store that no later client can read. It gets no changes. */
  readonly isKept: boolean;
  readonly #store: Store;
  readonly #onError: (error: Error) => void;
  #changes = new Map<string, string | undefined>();
  /** The last write that was queued. */
  #tail = Promise.resolve();
  #isWriteQueued = false;
  #timer: ReturnType<typeof setTimeout> | undefined;
  #isOpen = false;
  readonly #flushSoon = () => void this.flush();

  constructor(store: Store, isKept: boolean, onError: (error: Error) => void) {
    this.isKept = isKept;
    this.#store = store;
    this.#onError = onError;
  }

  /**
   * Opens the store, and returns its decoded values. It waits for a client of
   * this store that is stopping. A store that it can't read is closed again, so
   * that nothing is written to it. `upgrade` returns the changes that convert a store
   * of the previous version.
   */
  async open(
    upgrade: (stored: Stored) => Map<string, unknown>,
  ): Promise<Stored> {
    await handovers.get(this.#store);
    let entries: ReadonlyMap<string, string> | undefined;
    try {
      entries = await this.#store.open(this.#onError);
      const values = decode(entries);
      const version = entries.get(VERSION_KEY);
      const isOld = version === PREVIOUS_VERSION;
      const changes = isOld ? upgrade(new Stored(values)) : [];
      this.#isOpen = true;
      globalThis.addEventListener?.("pagehide", this.#flushSoon);
      if (version !== VERSION) this.#changes.set(VERSION_KEY, VERSION);
      for (const [key, value] of changes) {
        this.set(key, value);
        if (value === undefined) values.delete(key);
        else values.set(key, value);
      }
      return new Stored(values);
    } catch (cause) {
      if (entries) await this.#store.close().catch(ignore);
      // The message of a syntax error quotes the text, which may be a token.
      if (cause instanceof SyntaxError) {
        throw new StoreError("the store is damaged");
      }
      throw cause instanceof StoreError
        ? cause
        : new StoreError(`the store can't be opened: ${cause}`, { cause });
    }
  }

  /**
   * Sets a JSON value, or deletes it if it is `undefined`. It is written soon,
   * also without a `flush`.
   */
  set<T>(
    key: string,
    value: T,
    stringify: (value: T) => string = JSON.stringify,
  ): void {
    if (!this.#isOpen || !this.isKept) return;
    this.#changes.set(key, stringify(value));
    this.#timer ??= setTimeout(this.#flushSoon);
  }

  /**
   * Resolves when all changes so far are stored. A failed write is repeated, so
   * this rejects only after `close`.
   */
  flush(): Promise<void> {
    clearTimeout(this.#timer);
    this.#timer = undefined;
    if (this.#changes.size > 0 && !this.#isWriteQueued) {
      this.#isWriteQueued = true;
      this.#tail = optional(this.#tail.then(() => this.#write()));
    }
    return this.#tail;
  }

  /**
   * Closes the store once `ready` has resolved. A client that starts from now
   * on waits for that.
   */
  closeAfter(ready: Promise<unknown>): Promise<void> {
    const closed = ready.then(() => this.#close());
    handovers.set(
      this.#store,
      Promise.allSettled([handovers.get(this.#store), closed]).then(ignore),
    );
    return closed;
  }

  async #close(): Promise<void> {
    if (!this.#isOpen) return;
    this.#isOpen = false;
    globalThis.removeEventListener?.("pagehide", this.#flushSoon);
    await this.flush().finally(() => this.#store.close());
  }

  async #write(): Promise<void> {
    this.#isWriteQueued = false;
    let batch = new Map<string, string | undefined>();
    for (let failures = 0; ; failures++) {
      batch = new Map([...batch, ...this.#changes]);
      this.#changes.clear();
      try {
        if (batch.size > 0) await this.#store.write(batch);
        return;
      } catch (cause) {
        const error = new StoreError(`the store can't be written: ${cause}`, {
          cause,
        });
        if (!this.#isOpen) throw error;
        this.#onError(error);
      }
      await sleep(backoff(failures));
    }
  }
}

/** Checks the version first, because another may have values that are not JSON. */
function decode(entries: ReadonlyMap<string, string>): Map<string, unknown> {
  const version = entries.get(VERSION_KEY) ?? "none";
  if (entries.size > 0 && version !== VERSION && version !== PREVIOUS_VERSION) {
    throw new StoreVersionError(
      `the store has format ${version}, and this client reads only ${PREVIOUS_VERSION} and ${VERSION}`,
    );
  }
  const values = new Map<string, unknown>();
  for (const [key, text] of entries) {
    if (key !== VERSION_KEY) values.set(key, JSON.parse(text));
  }
  return values;
}

/** The values that a store held when it was opened. */
export class Stored {
  readonly #values: Map<string, unknown>;

  constructor(values = new Map<string, unknown>()) {
    this.#values = values;
  }

  get keys(): string[] {
    return [...this.#values.keys()];
  }

  get<T>(key: string): T | undefined {
    return this.#values.get(key) as T | undefined;
  }

  /**
   * Returns the values whose keys start with `prefix`, by the rest of the key.
   */
  list<T>(prefix: string): [string, T][] {
    return [...this.#values]
      .filter(([key]) => key.startsWith(prefix))
      .map(([key, value]) => [key.slice(prefix.length), value as T]);
  }
}
