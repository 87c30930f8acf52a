/** Small helpers for promises. */

export interface Deferred<T> {
  promise: Promise<T>;
  resolve(value: T): void;
  reject(error: unknown): void;
}

export function ignore(): void {}

/** Returns `promise`, whose rejection is no longer reported as unhandled. */
export function optional<T>(promise: Promise<T>): Promise<T> {
  promise.catch(ignore);
  return promise;
}

/** React Native and Jest have promises of more than one class. */
export function isThenable(value: unknown): value is PromiseLike<unknown> {
  return typeof (value as PromiseLike<unknown>)?.then === "function";
}

export function deferred<T = void>(): Deferred<T> {
  const result = {} as Deferred<T>;
  const promise = new Promise<T>((resolve, reject) => {
    result.resolve = resolve;
    result.reject = reject;
  });
  result.promise = optional(promise);
  return result;
}

export function sleep(milliseconds: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, milliseconds));
}

/** Settles like `promise`, or resolves to `undefined` after a time. */
export function within<T>(
  milliseconds: number,
  promise: Promise<T>,
): Promise<T | undefined> {
  let timer: ReturnType<typeof setTimeout>;
  const timeout = new Promise<undefined>((resolve) => {
    const delay = Math.min(milliseconds, 2 ** 31 - 1);
    timer = setTimeout(() => resolve(undefined), delay);
  });
  return Promise.race([promise, timeout]).finally(() => clearTimeout(timer));
}

/**
 * Starts a generator with a signal that `return()` aborts. A plain generator
 * delays `return()` until it has answered a waiting `next()`, and so would take
 * one more item that nobody reads.
 */
export function cancellable<T>(
  generate: (signal: AbortSignal) => AsyncGenerator<T, void>,
  onReturn = ignore,
): AsyncGenerator<T, void> {
  const abort = new AbortController();
  const generator = generate(abort.signal);
  const finish = generator.return.bind(generator);
  generator.return = (value) => {
    abort.abort();
    onReturn();
    return finish(value);
  };
  return generator;
}

/**
 * After a failed publish, the gateway keeps the order of the retries for 4 s.
 */
const BACKOFF_MS = { first: 50, max: 2_000 };

/**
 * The delay before the next attempt, in milliseconds. It is random, so that
 * clients don't all return at once.
 */
export function backoff(failures: number, { first, max } = BACKOFF_MS): number {
  const longest = Math.min(first * 2 ** failures, max);
  return (longest * (1 + Math.random())) / 2;
}

/** A queue whose readers wait for items. Its owner limits its length. */
export class Queue<T> {
  readonly #items: T[] = [];
  readonly #readers: ((item: T | undefined) => void)[] = [];
  #isEnded = false;

  push(item: T): void {
    const reader = this.#readers.shift();
    if (reader) reader(item);
    else this.#items.push(item);
  }

  /**
   * Resolves to `undefined` once the queue has ended and is empty, or `signal`
   * is aborted.
   */
  async take(signal?: AbortSignal): Promise<T | undefined> {
    if (signal?.aborted) return undefined;
    if (this.#items.length > 0 || this.#isEnded) return this.#items.shift();
    return new Promise((resolve) => {
      const reader = (item: T | undefined) => {
        signal?.removeEventListener("abort", cancel);
        resolve(item);
      };
      const cancel = () => {
        this.#readers.splice(this.#readers.indexOf(reader), 1);
        reader(undefined);
      };
      signal?.addEventListener("abort", cancel);
      this.#readers.push(reader);
    });
  }

  /** Removes and returns the items that no reader has taken. */
  takeAll(): T[] {
    return this.#items.splice(0);
  }

  end(): void {
    this.#isEnded = true;
    for (const reader of this.#readers.splice(0)) reader(undefined);
  }
}
