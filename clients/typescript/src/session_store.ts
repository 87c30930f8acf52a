/** The store for browsers. */
import { deferred, randomId } from "./async.js";
import { StoreLockedError } from "./errors.js";
import type { Changes, Store } from "./store.js";

/** How long a lock's holder may take to release it or to answer. Only a frozen page does neither. */
const FROZEN_OWNER_MS = 30_000;

/** The names of the stores that are open in this page. */
const openNames = new Set<string>();

/**
 * A store in the tab's `sessionStorage`, which survives a reload. `name` must be unique among the page's clients.
 *
 * Duplicating a tab copies its storage. The copy is discarded if the original is still open, so each tab has its own session.
 * That needs Web Locks: without them, as on a page without TLS, every page starts with an empty store.
 */
export function sessionStore(name: string): Store {
  const lockKey = `oncewire-client/${encodeURIComponent(name)}`;
  const prefix = `${lockKey}/`;
  const keys = () => Object.keys(sessionStorage).filter((key) => key.startsWith(prefix));
  let release: (() => void) | undefined;
  return {
    async open() {
      if (openNames.has(name)) throw new StoreLockedError(`another client of this page is using the store ${name}`);
      openNames.add(name);
      try {
        const inherited = sessionStorage.getItem(lockKey);
        release = inherited === null ? undefined : await acquire(inherited);
        if (!release) {
          for (const key of keys()) sessionStorage.removeItem(key);
          const lockName = `oncewire-client/${randomId()}`;
          sessionStorage.setItem(lockKey, lockName);
          release = await acquire(lockName);
        }
        return new Map(keys().map((key) => [key.slice(prefix.length), sessionStorage.getItem(key)!]));
      } catch (error) {
        openNames.delete(name);
        throw error;
      }
    },
    write: async (changes) => write(prefix, changes),
    async close() {
      release?.();
      openNames.delete(name);
    },
  };
}

/** A reload can't interrupt a synchronous function, so only a full storage could leave a part of the changes. */
function write(prefix: string, changes: Changes): void {
  const before = new Map([...changes.keys()].map((key) => [key, sessionStorage.getItem(prefix + key) ?? undefined]));
  const apply = (values: Changes) => {
    for (const [key, value] of values) if (value === undefined) sessionStorage.removeItem(prefix + key);
    for (const [key, value] of values) if (value !== undefined) sessionStorage.setItem(prefix + key, value);
  };
  try {
    apply(changes);
  } catch (error) {
    // With the new values gone, the old ones fit again in any order.
    for (const key of changes.keys()) sessionStorage.removeItem(prefix + key);
    apply(before);
    throw error;
  }
}

/**
 * Takes a Web Lock, and returns the function that releases it. Returns `undefined` if a live page holds it.
 *
 * After a reload, the previous page may hold the lock for a while longer. Unlike a live page, it does not answer questions.
 */
async function acquire(lockName: string): Promise<(() => void) | undefined> {
  if (!navigator.locks) return undefined;
  const channel = new BroadcastChannel(lockName);
  const granted = deferred<boolean>();
  const released = deferred();
  const release = () => {
    channel.close();
    released.resolve();
  };
  const hold = () => {
    granted.resolve(true);
    return released.promise;
  };
  navigator.locks.request(lockName, hold).catch(() => granted.resolve(false));
  channel.onmessage = ({ data }) => data === "held" && granted.resolve(false);
  channel.postMessage("held?");
  const timer = setTimeout(() => granted.resolve(false), FROZEN_OWNER_MS);
  const isGranted = await granted.promise;
  clearTimeout(timer);
  if (!isGranted) return void release();
  channel.onmessage = ({ data }) => data === "held?" && channel.postMessage("held");
  // Another page may have asked before the lock was granted.
  channel.postMessage("held");
  return release;
}
