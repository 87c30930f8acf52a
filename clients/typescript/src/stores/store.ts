/** The interface of stores, and the one that keeps everything in memory. */
import { StoreLockedError } from "../base/errors.js";
import { unproxied } from "../base/reactive.js";

/** New values by key. `undefined` deletes the key. */
export type Changes = ReadonlyMap<string, string | undefined>;

/**
 * Keeps a client's session, its open requests and its progress, as texts under
 * keys. It holds the session's reconnection token, which is a secret. The
 * client waits for each call before it makes the next.
 */
export interface Store {
  /**
   * True if the entries end with the page. The client then ends its session
   * when the page is left.
   */
  readonly isVolatile?: boolean;
  /**
   * Takes exclusive ownership and returns all entries. Rejects with a
   * `StoreLockedError` if there is another owner. `warn` makes the client emit
   * an `error`, and carry on.
   */
  open(warn?: (error: Error) => void): Promise<ReadonlyMap<string, string>>;
  /**
   * Makes all of the changes or none, and resolves when they are durable. After
   * a failure the client calls it again, with changes to at least the same
   * keys.
   */
  write(changes: Changes): Promise<void>;
  /** Gives up the ownership. */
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
 * A store that ends with its process or page. The session still survives
 * dropped sockets and restarts of the gateway.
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
