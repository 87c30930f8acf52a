/** The member lists of watched groups, built from the messages of their companion groups. */
import type { MessageFrame, Metadata } from "./frames.js";
import type { Journal, Stored } from "./journal.js";
import type { Requests } from "./requests.js";

const KEY_PREFIX = "watch/";

/** A session in a group. A user with two tabs is two members. */
export interface Member {
  readonly connectionId: string;
  readonly userId?: string;
  /** The metadata of the session's last join. */
  readonly metadata: Metadata;
  /** True while the session has had no socket for 5 s or more. */
  readonly away: boolean;
}

export interface Presence {
  /** Empty until the first list has arrived, and while presence is suspended. */
  readonly members: Member[];
  /** True while the group is too large for presence. */
  readonly suspended: boolean;
  /** Stops watching. */
  close(): Promise<void>;
}

type WireMember = { connectionId: string; userId?: string | null; metadata?: Metadata; away?: boolean };

/** `at` is the offset in the hub's log at which the message was true. */
type PresenceMessage =
  | { event: "present"; at: number; members: WireMember[] }
  | ({ event: "joined" | "updated" | "away" | "back" | "left"; at: number } & WireMember)
  | { event: "suspended" | "resumed" };

/** The departures that a list remembers, so that an older message which arrives later can't undo them. */
const DEPARTURES_MAX = 10_000;

/** Presence messages can overtake each other, so for each session the one with the largest `at` wins. */
export class MemberList {
  suspended = false;
  readonly #present = new Map<string, { at: number; member: Member }>();
  readonly #departed = new Map<string, { at: number }>();
  /** The `at` of the latest complete list. */
  #listAt = 0;

  get members(): Member[] {
    return [...this.#present.values()].map(({ member }) => member);
  }

  /** Returns false if the message changed nothing. */
  apply(message: PresenceMessage): boolean {
    switch (message.event) {
      case "suspended":
      case "resumed":
        this.suspended = message.event === "suspended";
        if (this.suspended) this.#present.clear();
        return true;
      case "present":
        if (message.at < this.#listAt) return false;
        this.suspended = false;
        this.#listAt = message.at;
        for (const changes of [this.#present, this.#departed]) {
          for (const [id, { at }] of changes) if (at <= message.at) changes.delete(id);
        }
        for (const member of message.members) this.#set(member, message.at, true);
        return true;
      case "joined":
      case "updated":
      case "away":
      case "back":
      case "left":
        return message.at > this.#listAt && this.#set(message, message.at, message.event !== "left");
      default:
        return false;
    }
  }

  #set({ connectionId, userId, metadata = {}, away = false }: WireMember, at: number, isPresent: boolean): boolean {
    if (at < ((this.#present.get(connectionId) ?? this.#departed.get(connectionId))?.at ?? 0)) return false;
    this.#present.delete(connectionId);
    this.#departed.delete(connectionId);
    if (isPresent) this.#present.set(connectionId, { at, member: { connectionId, userId: userId ?? undefined, metadata, away } });
    else this.#departed.set(connectionId, { at });
    if (this.#departed.size > DEPARTURES_MAX) this.#departed.delete(this.#departed.keys().next().value!);
    return true;
  }
}

interface Watcher {
  list: MemberList;
  notify(): void;
}

export class Watchers {
  readonly #journal: Journal;
  readonly #requests: Requests;
  /** By companion group. After a restart, a group has no watcher until the application asks again. */
  readonly #watchers = new Map<string, Watcher | undefined>();

  constructor(journal: Journal, requests: Requests) {
    this.#journal = journal;
    this.#requests = requests;
  }

  restore(stored: Stored): void {
    for (const [group] of stored.list(KEY_PREFIX)) this.#watchers.set(group, undefined);
  }

  has(group: string): boolean {
    return this.#watchers.has(group);
  }

  async watch(group: string, onChange: (presence: Presence) => void): Promise<Presence> {
    if (this.#watchers.get(group)) throw new TypeError(`${group} is already being watched`);
    const request = (type: "joinGroup" | "leaveGroup") => this.#requests.submit({ type, group }).result.promise;
    const watcher: Watcher = { list: new MemberList(), notify: () => onChange(presence) };
    const forget = () => {
      if (this.#watchers.get(group)) return;
      this.#watchers.delete(group);
      this.#journal.set(KEY_PREFIX + group, undefined);
    };
    const presence: Presence = {
      get members() {
        return watcher.list.members;
      },
      get suspended() {
        return watcher.list.suspended;
      },
      close: async () => {
        if (this.#watchers.get(group) !== watcher) return;
        this.#watchers.set(group, undefined);
        await request("leaveGroup");
        forget();
      },
    };
    this.#watchers.set(group, watcher);
    this.#journal.set(KEY_PREFIX + group, true);
    try {
      // Only a new watcher gets the list, and the session may be one from before a restart or through its token.
      await Promise.all([request("leaveGroup"), request("joinGroup")]);
    } catch (error) {
      this.#watchers.set(group, undefined);
      forget();
      throw error;
    }
    return presence;
  }

  /** Returns false if the message is not from the companion group of a watched group. */
  onMessage({ group, data, dataType }: MessageFrame): boolean {
    if (group === undefined || !this.has(group)) return false;
    const watcher = this.#watchers.get(group);
    if (dataType === "json" && watcher?.list.apply(data as PresenceMessage)) watcher.notify();
    return true;
  }

  /** The next session gets new lists, whose offsets may be those of another log. */
  onSessionLost(): void {
    for (const watcher of this.#watchers.values()) {
      if (!watcher) continue;
      watcher.list = new MemberList();
      watcher.notify();
    }
  }
}
