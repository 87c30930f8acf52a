/** The store for browsers. */
import { deferred, randomId } from "./async.js";
import { StoreError, StoreLockedError } from "./errors.js";
import { type Changes, memoryStore, type Store } from "./store.js";

/** How long a lock's holder may take to release it or to answer. Only a frozen page does neither. */
const FROZEN_OWNER_MS = 30_000;

/** Stands in for the name of a lock while no page has the store open, where there are no Web Locks. */
const RELEASED = "released";

/** The page's stores by name. */
const stores = new Map<string, Store>();

/**
 * A store in the tab's `sessionStorage`, which survives a reload. `name` must be unique among the page's running clients.
 *
 * Duplicating a tab copies its storage. The copy is discarded if the original is still open, so each tab has its own session.
 * If the browser denies the storage, the client emits one `error`, and keeps its session in memory.
 */
export function sessionStore(name: string): Store {
  if (!stores.has(name)) stores.set(name, newSessionStore(name));
  return stores.get(name)!;
}

function newSessionStore(name: string): Store {
  const lockKey = `oncewire-client/${encodeURIComponent(name)}`;
  const prefix = `${lockKey}/`;
  const keys = () => Object.keys(sessionStorage).filter((key) => key.startsWith(prefix));
  let release: (() => void) | undefined;
  let fallback: Store | undefined;
  let isOpen = false;

  async function openStorage(): Promise<Map<string, string>> {
    const inherited = sessionStorage.getItem(lockKey);
    const lockName = `oncewire-client/${randomId()}`;
    if (navigator.locks) release = inherited === null ? undefined : await acquire(inherited);
    const isInherited = navigator.locks ? release !== undefined : inherited === RELEASED;
    if (!isInherited) for (const key of keys()) sessionStorage.removeItem(key);
    if (!release) {
      sessionStorage.setItem(lockKey, lockName);
      release = navigator.locks ? await acquire(lockName) : markOnLeaving(lockKey);
    }
    return new Map(keys().map((key) => [key.slice(prefix.length), sessionStorage.getItem(key)!]));
  }

  return {
    get isVolatile() {
      return fallback !== undefined;
    },
    async open(warn) {
      if (isOpen) throw new StoreLockedError(`another client of this page is using the store ${name}`);
      isOpen = true;
      if (fallback) return fallback.open();
      try {
        return await openStorage();
      } catch (cause) {
        warn?.(new StoreError(`sessionStorage can't be used, so the session won't survive a reload: ${cause}`, { cause }));
        fallback = memoryStore();
        return fallback.open();
      }
    },
    write: async (changes) => (fallback ? fallback.write(changes) : write(prefix, changes)),
    async close() {
      isOpen = false;
      release?.();
      release = undefined;
      await fallback?.close();
    },
  };
}

/** Does the work of a lock on a page without TLS: a copy that is made while this page lives lacks the mark. Returns the release. */
function markOnLeaving(lockKey: string): () => void {
  const mark = () => sessionStorage.setItem(lockKey, RELEASED);
  // A page in the back/forward cache may come back, and use its session again.
  const onPageHide = ({ persisted }: PageTransitionEvent) => persisted || mark();
  addEventListener("pagehide", onPageHide);
  return () => {
    removeEventListener("pagehide", onPageHide);
    mark();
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
