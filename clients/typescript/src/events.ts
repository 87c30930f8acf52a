/**
 * The application's listeners. Their exceptions must not leave a frame half
 * handled.
 */
import type { ClientEvents } from "./options.js";

type EventName = keyof ClientEvents;

/** A listener for any other name would never be called. */
const EVENT_NAMES: EventName[] = [
  "status",
  "connected",
  "disconnected",
  "sessionLost",
  "gap",
  "renewed",
  "backlog",
  "error",
  "frame",
];

/** How many different errors the client remembers having logged. */
const LOGGED_MAX = 100;

/** A refusal can name the gateway's time, which differs at each attempt. */
const TIME = /\d{4}-\d\d-\d\dT[\d:.]+Z/g;

export class Events {
  readonly #listeners = new Map<EventName, Set<(event: any) => void>>();
  /**
   * The errors, and the names of unheard events, that were logged since the client
   * last connected or renewed.
   */
  readonly #logged = new Set<string>();

  /** Adds a listener, and returns the function that removes it. */
  on<Name extends EventName>(
    name: Name,
    listener: (event: ClientEvents[Name]) => void,
  ): () => void {
    if (!EVENT_NAMES.includes(name)) {
      throw new TypeError(
        `the events are ${EVENT_NAMES.join(", ")}; messages come from group() or messages()`,
      );
    }
    const listeners = this.#listeners.get(name) ?? new Set();
    listeners.add(listener);
    this.#listeners.set(name, listeners);
    return () => void listeners.delete(listener);
  }

  /** Whether the application listens. */
  hasListener(name: EventName): boolean {
    return Boolean(this.#listeners.get(name)?.size);
  }

  /**
   * Warns of an event that has no listener. The events that follow one connect or
   * renewal are a burst, and only the first of them is logged.
   */
  warnIfUnheard(name: EventName, warning: string): void {
    if (this.hasListener(name) || this.#logged.has(name)) return;
    this.#logged.add(name);
    console.warn(`oncewire-client: ${warning}`);
  }

  /** Returns what the listeners have returned. */
  emit<Name extends EventName>(
    name: Name,
    event: ClientEvents[Name],
  ): unknown[] {
    const results = [];
    if (name === "connected" || name === "renewed") this.#logged.clear();
    if (name === "error" && !this.hasListener(name)) this.#log(event);
    for (const listener of this.#listeners.get(name) ?? []) {
      try {
        results.push(listener(event));
      } catch (error) {
        if (name === "error") this.#log(error);
        else this.emit("error", error as Error);
      }
    }
    return results;
  }

  /**
   * Like `emit`, but resolves when the listeners' promises have resolved. If a
   * listener fails, it emits that as an `error`, and rejects.
   */
  emitAndWait(name: "gap", event: ClientEvents["gap"]): Promise<unknown> {
    const run = async (listener: (event: unknown) => unknown) => {
      try {
        await listener(event);
      } catch (error) {
        this.emit("error", error as Error);
        throw error;
      }
    };
    return Promise.all(Array.from(this.#listeners.get(name) ?? [], run));
  }

  /** Calls the application, and emits its exception as an `error`. */
  call(callback: () => void): void {
    try {
      callback();
    } catch (error) {
      this.emit("error", error as Error);
    }
  }

  /** Logs an error once, because a retry can fail in the same way for ever. */
  #log(error: unknown): void {
    const text = textOf(error).replace(TIME, "");
    if (this.#logged.has(text)) return;
    if (this.#logged.size >= LOGGED_MAX) this.#logged.clear();
    this.#logged.add(text);
    console.error("oncewire-client:", error);
  }
}

/** The application can throw any value, even one that `String` refuses. */
function textOf(error: any): string {
  try {
    if (error?.message) return `${error.name}: ${error.message}`;
    return JSON.stringify(error) ?? "";
  } catch {
    return "";
  }
}
