/** The interface of stores, and the one that keeps everything in memory. */
import { StoreLockedError } from "../base/errors.js";
import { unproxied } from "../base/reactive.js";

/** The new values for a {@link Store}, by key. `undefined` deletes the key. */
export type Changes = ReadonlyMap<string, string | undefined>;

/**
 * Where a client saves its session, its unanswered requests and its progress,
 * as strings under keys. Implement this interface only if `memoryStore`,
 * `sessionStore` and `fileStore` don't fit your platform.
 *
 * A store holds the session's reconnection token, which is a secret. The client
 * waits for each call to finish before it makes the next call.
 */
export interface Store {
  /**
   * True if the entries are lost when the user leaves the web page. The client
   * then ends its session at that moment.
   */
  readonly isVolatile?: boolean;
  /**
   * True for `fileStore`, which changes the default of `acknowledge`.
   *
   * @internal
   */
  readonly isOnDisk?: boolean;
  /**
   * Locks the store for this client, and returns all entries.
   *
   * @param warn - Call this function to make the client emit the event `error`,
   * and keep running.
   *
   * @throws {@link StoreLockedError} if another client has locked the store.
   */
  open(warn?: (error: Error) => void): Promise<ReadonlyMap<string, string>>;
  /**
   * Makes all of the changes or none, and resolves when the changes are
   * durable. After a failure, the client calls `write` again, with changes to
   * at least the same keys.
   */
  write(changes: Changes): Promise<void>;
  /** Unlocks the store, so that another client can open it. */
  close(): Promise<void>;
}

export function applyChanges(
  entries: Map<string, string>,
  changes: Iterable<readonly [string, string | null | undefined]>,
): void {
  for (const [key, value] of changes) {
    if (typeof value === "string") entries.set(key, value);
    else entries.delete(key);
  }
}

/**
 * Creates a store that keeps the session in memory, which is the default. The
 * session survives dropped connections and restarts of the gateway, but not a
 * reload or the end of your process.
 *
 * @example
 * ```ts
 * import { memoryStore, OncewireClient } from "oncewire-client";
 *
 * const client = new OncewireClient({
 *   getUrl: () => fetch("/api/url", { method: "POST" }),
 *   store: memoryStore(),
 * });
 * ```
 */
export function memoryStore(): Store {
  const entries = new Map<string, string>();
  let isOpen = false;
  return unproxied<Store>({
    isVolatile: true,
    async open() {
      if (isOpen) {
        throw new StoreLockedError("another client is using this store");
      }
      isOpen = true;
      return entries;
    },
    write: async (changes) => applyChanges(entries, changes),
    async close() {
      isOpen = false;
    },
  });
}
