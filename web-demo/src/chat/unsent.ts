/**
 * This tab's messages that the gateway has not acknowledged. They wait here for
 * the next room that the tab enters. The client's own store is not enough,
 * because it drops them when the user's name changes.
 */
import type { Saying } from "./payload.js";

const UNSENT_KEY = "oncewire/chat-unsent";

export interface Unsent {
  group: string;
  say: Saying;
}

/** Returns the messages in the order in which they were written. */
export function unsent(): Unsent[] {
  return JSON.parse(sessionStorage.getItem(UNSENT_KEY) ?? "[]");
}

export function addUnsent(message: Unsent): void {
  save([...unsent(), message]);
}

export function removeUnsent(id: string): void {
  save(unsent().filter(({ say }) => say.id !== id));
}

function save(messages: Unsent[]): void {
  sessionStorage.setItem(UNSENT_KEY, JSON.stringify(messages));
}
