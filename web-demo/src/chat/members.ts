/**
 * The list of a room's members, built from the presence messages of its companion group.
 */
interface Member {
  connectionId: string;
  userId?: string | null;
}

/** A presence message. `at` is the offset in the hub's log at which it was true. */
export type PresenceMessage =
  | { event: "present"; at: number; members: Member[] }
  | ({ event: "joined" | "left"; at: number } & Member)
  | { event: "suspended" | "resumed" };

/** Presence messages may overtake each other, so for each session the one with the largest `at` wins. */
export class Members {
  /** The latest change of each session, by connection id. `name` is undefined if the session has left. */
  readonly #sessions = new Map<string, { at: number; name: string | undefined }>();
  /** The `at` of the latest complete list. */
  #listAt = 0;

  /** The sorted user names. A user with several sessions appears once. */
  get names(): string[] {
    return [...new Set([...this.#sessions.values()].flatMap(({ name }) => name ?? []))].sort();
  }

  apply(message: PresenceMessage): void {
    if (!("at" in message)) return this.#sessions.clear();
    const { at } = message;
    if (at < this.#listAt) return;
    if (message.event !== "present") return this.#set(message, at, message.event === "joined");
    this.#listAt = at;
    for (const [id, session] of this.#sessions) if (session.at <= at) this.#sessions.delete(id);
    for (const member of message.members) this.#set(member, at, true);
  }

  #set({ connectionId, userId }: Member, at: number, isMember: boolean): void {
    if (at < (this.#sessions.get(connectionId)?.at ?? 0)) return;
    this.#sessions.set(connectionId, { at, name: isMember ? (userId ?? "anonymous") : undefined });
  }
}
