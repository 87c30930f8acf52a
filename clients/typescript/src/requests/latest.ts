/**
 * The order of publishes with `latest`. They stand in the queue of all
 * requests. A group's first one is in flight, and its second one waits for the
 * outcome of the first.
 */
import type { Upstream } from "../wire/frames.js";

interface Queued {
  frame: Upstream;
  /** The group, if this is a publish with `latest`. */
  latestOf?: string;
  isUrgent?: boolean;
}

/** Returns each group's publishes with `latest`, oldest first. */
export function latestByGroup<T extends Queued>(queue: T[]): Map<string, T[]> {
  const groups = new Map<string, T[]>();
  for (const request of queue) {
    const group = request.latestOf;
    if (group === undefined) continue;
    groups.set(group, [...(groups.get(group) ?? []), request]);
  }
  return groups;
}

export function publishesTo({ frame }: Queued, group: string): boolean {
  return groupsOf(frame).includes(group);
}

/**
 * Decides which requests have to wait, in one pass through the queue. A publish
 * waits for the outcome of its group's earlier values, also of one in flight:
 * a new session would send that again, and so put it last.
 */
export class LatestGate {
  /** The groups that have a value without an outcome. */
  readonly #busy = new Set<string>();
  #isShut = false;

  /** Call it for each request, in sending order. */
  holds({ frame, latestOf, isUrgent }: Queued): boolean {
    const groups = groupsOf(frame);
    if (isUrgent && groups.length === 0) return false;
    if (this.#isShut) return true;
    const isBusy = groups.some((group) => this.#busy.has(group));
    // Plain requests keep their order, so all wait behind one that does.
    if (latestOf === undefined) this.#isShut = isBusy;
    else this.#busy.add(latestOf);
    return isBusy;
  }
}

function groupsOf(frame: Upstream): string[] {
  if (frame.type === "sendToGroup") return [frame.group];
  if (frame.type !== "transaction") return [];
  return frame.messages.map(({ group }) => group);
}
