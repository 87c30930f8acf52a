/**
 * What the lab keeps across a reload. The protobuf client stores its sessions
 * separately.
 *
 * A tab that a page opens starts with a copy of that page's `sessionStorage`.
 * So the lab's state is in the storage only from one page's end to the next
 * one's start, and such a tab gets its own lab.
 */
import { randomId } from "../random.js";
import type { Tally } from "./tally.js";

const GROUP_KEY = "oncewire/lab-group";
const SAVED_LAB_KEY = "oncewire/lab-saved";

export interface SavedLab {
  rate: number;
  /** The id of the element that had the keyboard's focus. */
  focus: string;
  /** The serialized state of each of the lab's checkers. */
  checkers: string[];
  official: SavedClients;
  protobuf: SavedClients;
}

export interface SavedClients {
  /** The subscriber's connection id. */
  subscriber: string;
  counts: Tally;
  /**
   * The numbers that the publisher had written to a socket without receiving an
   * ack.
   */
  awaitingAck: number[];
}

/** The group of this tab's lab. */
export const tabGroup =
  sessionStorage.getItem(GROUP_KEY) ?? `lab-${randomId(3)}`;

/** The lab's state from before the reload, if there was one. */
export const savedLab = parse(sessionStorage.getItem(SAVED_LAB_KEY));

/** A page whose lab never starts passes on what it has found. */
let currentState = (): SavedLab | undefined => savedLab;

export function saveOnLeave(state: () => SavedLab): void {
  currentState = state;
}

addEventListener("pageshow", () => {
  sessionStorage.removeItem(GROUP_KEY);
  sessionStorage.removeItem(SAVED_LAB_KEY);
});

addEventListener("pagehide", () => {
  const state = currentState();
  if (state === undefined) return;
  sessionStorage.setItem(GROUP_KEY, tabGroup);
  sessionStorage.setItem(SAVED_LAB_KEY, JSON.stringify(state));
});

function parse(text: string | null): SavedLab | undefined {
  if (text === null) return undefined;
  try {
    const saved = JSON.parse(text) as SavedLab;
    // Another version of the page may have stored a different format.
    return Array.isArray(saved.checkers) ? saved : undefined;
  } catch {
    return undefined;
  }
}
