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
  "rejoined",
  "renewed",
  "backlog",
  "error",
  "frame",
];

export class Events {
  readonly #listeners = new Map<EventName, Set<(event: any) => void>>();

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

  hasListener(name: EventName): boolean {
    return Boolean(this.#listeners.get(name)?.size);
  }

  emit<Name extends EventName>(name: Name, event: ClientEvents[Name]): void {
    if (name === "error" && !this.hasListener(name)) log(event);
    for (const listener of this.#listeners.get(name) ?? []) {
      try {
        listener(event);
      } catch (error) {
        if (name === "error") log(error);
        else this.emit("error", error as Error);
      }
    }
  }

  /** Calls the application, and emits its exception as an `error`. */
  call(callback: () => void): void {
    try {
      callback();
    } catch (error) {
      this.emit("error", error as Error);
    }
  }
}

function log(error: unknown): void {
  console.error("oncewire-client:", error);
}
