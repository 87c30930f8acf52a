/**
 * A group's trusted entries with their answers, as an external store. The AI SDK
 * builds messages asynchronously. A snapshot waits for that, so that no answer
 * is seen as complete without its last parts.
 */
import { isThenable } from "../base/async.js";
import type { DataPart, Entry } from "../react/entries.js";
import { LOADING, type Snapshot, type Source } from "../react/timeline.js";
import { type Answer, Attempt } from "./answer.js";

export interface TranscriptSnapshot extends Snapshot {
  /** The answer of each of `messages` that is a stream. */
  readonly answers: ReadonlyMap<Entry, Answer>;
  /** Also has the untrusted entries, because one of them can mark a gap. */
  readonly all: readonly Entry[];
}

const EMPTY: TranscriptSnapshot = { ...LOADING, answers: new Map(), all: [] };

export class Transcript {
  readonly #source: Source;
  readonly #isTrusted: (entry: Entry) => boolean;
  readonly #listeners = new Set<() => void>();
  readonly #attempts = new WeakMap<readonly DataPart[], Attempt>();
  #snapshot = EMPTY;
  /** The source's snapshot that was read last. */
  #read = LOADING;
  #isAssembling = false;

  constructor(source: Source, isTrusted: (entry: Entry) => boolean) {
    this.#source = source;
    this.#isTrusted = isTrusted;
  }

  subscribe(listener: () => void): () => void {
    const unsubscribe = this.#source.subscribe(listener);
    this.#listeners.add(listener);
    return () => {
      unsubscribe();
      this.#listeners.delete(listener);
      if (this.#listeners.size === 0) this.#reset();
    };
  }

  snapshot(): TranscriptSnapshot {
    const latest = this.#source.snapshot();
    if (latest.isLoading) this.#reset();
    else if (latest !== this.#read && !this.#isAssembling) this.#update(latest);
    return this.#snapshot;
  }

  notify(): void {
    for (const listener of [...this.#listeners]) listener();
  }

  #reset(): void {
    this.#read = LOADING;
    this.#snapshot = EMPTY;
  }

  #update(latest: Snapshot): void {
    this.#read = latest;
    const messages = latest.messages.filter(this.#isTrusted);
    const answers = new Map<Entry, Answer>();
    const pending: Promise<unknown>[] = [];
    for (const entry of messages) {
      if (!entry.stream) continue;
      const answer = this.#attemptOf(entry.dataParts).update(entry.stream);
      if (isThenable(answer)) {
        pending.push(answer.then((done) => answers.set(entry, done)));
      } else {
        answers.set(entry, answer);
      }
    }
    const snapshot = { ...latest, messages, answers, all: latest.messages };
    if (pending.length === 0) {
      this.#snapshot = snapshot;
      return;
    }
    this.#isAssembling = true;
    void Promise.all(pending).then(() => {
      this.#isAssembling = false;
      if (this.#read === latest) this.#snapshot = snapshot;
      this.notify();
    });
  }

  #attemptOf(dataParts: readonly DataPart[]): Attempt {
    const attempt = this.#attempts.get(dataParts) ?? new Attempt(dataParts);
    this.#attempts.set(dataParts, attempt);
    return attempt;
  }
}
