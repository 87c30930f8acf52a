/** The groups that the client has joined, and how far it has read them, so that a new session can take over from a lost one. */
import type { MessageFrame, Response } from "./frames.js";
import type { Journal, Stored } from "./journal.js";
import type { Request, Requests } from "./requests.js";

const KEY_PREFIX = "group/";
const EPOCH_KEY = "epoch";

/** The last message that arrived from a group with history. */
interface Progress {
  /** It is filled in when the session is lost. */
  epoch?: string;
  revision: number;
  /** The number of messages with this revision. It is 0 if the revision is that of the join. */
  parts: number;
  /** How many of those the new session is about to get again. */
  repeats: number;
}

export interface Rejoined {
  group: string;
  /** True if history has filled the gap between the two sessions. */
  complete: boolean;
  /** Set if the gateway refused the join. The client is no longer in the group. */
  error?: Error;
}

export class Groups {
  readonly #journal: Journal;
  readonly #requests: Requests;
  readonly #onRejoined: (rejoined: Rejoined) => void;
  /** For each joined group, whether it has history. */
  #joined = new Map<string, boolean>();
  readonly #progress = new Map<string, Progress>();
  /** The groups for which the first attempt to rejoin was refused. */
  readonly #incomplete = new Set<string>();
  /** For each group that is being rejoined, the number of known messages with which its rewind must begin. */
  readonly #expectedRepeats = new Map<string, number>();
  /** The first half of every position in the hub's log. */
  #epoch: string | undefined;

  constructor(journal: Journal, requests: Requests, onRejoined: (rejoined: Rejoined) => void) {
    this.#journal = journal;
    this.#requests = requests;
    this.#onRejoined = onRejoined;
  }

  get names(): string[] {
    return [...this.#joined.keys()];
  }

  restore(stored: Stored): void {
    this.#joined = new Map(stored.list<boolean>(KEY_PREFIX));
    this.#epoch = stored.get(EPOCH_KEY);
  }

  positionOf({ revision }: MessageFrame): string | undefined {
    return revision === undefined || this.#epoch === undefined ? undefined : `${this.#epoch}.${revision}`;
  }

  /** Records a message. Returns false if the lost session has delivered it already. */
  accept({ group, revision }: MessageFrame): boolean {
    if (group === undefined || revision === undefined) return true;
    const last = this.#progress.get(group);
    if (last?.revision !== revision) {
      this.#progress.set(group, { revision, parts: 1, repeats: 0 });
    } else if (last.repeats > 0) {
      last.repeats--;
      return false;
    } else {
      last.parts++;
    }
    return true;
  }

  /** Learns the epoch from a position in any response. */
  onPosition(position: string | undefined): void {
    const epoch = position?.split(".")[0];
    if (epoch !== undefined && epoch !== this.#epoch) this.#journal.set(EPOCH_KEY, (this.#epoch = epoch));
  }

  onOutcome(request: Request, response: Response): void {
    const { frame } = request;
    if (frame.type !== "joinGroup" && frame.type !== "leaveGroup") return;
    const { group } = frame;
    if (response.error) {
      if (request.isRejoin) this.#onRejoinRefused(request, group, frame.rewind, response);
      return;
    }
    if (frame.type === "leaveGroup") return this.#forget(group);
    const { position, rewound, complete } = response;
    const isNew = request.isRejoin || !this.#joined.has(group);
    if (position && !rewound && isNew && !this.#progress.has(group)) {
      this.#progress.set(group, { revision: Number(position.split(".")[1]), parts: 0, repeats: 0 });
    }
    this.#joined.set(group, position !== undefined);
    this.#journal.set(KEY_PREFIX + group, position !== undefined);
    if (!request.isRejoin) return;
    // A session that its token has put into the group gets no rewind, which shows in the missing repeats.
    const isRewound = frame.rewind?.includes(".") && (rewound ?? 0) >= (this.#expectedRepeats.get(group) ?? 0);
    const hasGap = this.#incomplete.delete(group) || !isRewound;
    this.#onRejoined({ group, complete: complete === true && !hasGap });
  }

  /** With `hasGap`, messages that had arrived were dropped, so the progress no longer says what the application has. */
  onSessionLost(hasGap: boolean): void {
    for (const [group, progress] of this.#progress) {
      progress.epoch ??= this.#epoch;
      if (hasGap || !this.#joined.has(group)) this.#progress.delete(group);
    }
    this.#journal.set(EPOCH_KEY, (this.#epoch = undefined));
  }

  /** Joins the lost session's groups again. */
  rejoin(): void {
    for (const [group, hasHistory] of this.#joined) {
      const last = this.#progress.get(group);
      this.#expectedRepeats.set(group, last?.parts ?? 0);
      if (last?.epoch === undefined) {
        this.#progress.delete(group);
        // Without a rewind, the group's `rewind_on_join` could repeat messages.
        this.#join(group, hasHistory ? "0" : undefined);
      } else {
        // The session may have ended between two messages of one revision, so that revision is requested again.
        last.repeats = last.parts;
        this.#join(group, `${last.epoch}.${last.parts > 0 ? last.revision - 1 : last.revision}`);
      }
    }
  }

  clear(): void {
    for (const group of this.names) this.#forget(group);
  }

  /** Asks for less: first for what is still kept, then for no earlier messages, and then as for a group without history. */
  #onRejoinRefused({ result }: Request, group: string, rewind: string | undefined, { error, position }: Response): void {
    this.#progress.delete(group);
    if (this.#requests.filter((frame) => frame.type === "leaveGroup" && frame.group === group).length > 0) return;
    if (rewind === undefined || !["Compacted", "BadRequest"].includes(error!.name)) {
      this.#forget(group);
      return void result.promise.catch((error) => this.#onRejoined({ group, complete: false, error }));
    }
    // A log with another epoch may be a restored backup, whose messages the application has had.
    const canContinue = error!.name === "Compacted" && position?.split(".")[0] === rewind.split(".")[0] && !this.#incomplete.has(group);
    this.#incomplete.add(group);
    this.#join(group, canContinue ? position : rewind === "0" ? undefined : "0");
  }

  #join(group: string, rewind: string | undefined): void {
    this.#requests.submit({ type: "joinGroup", group, rewind }, { isRejoin: true, isUrgent: true });
  }

  #forget(group: string): void {
    this.#joined.delete(group);
    this.#progress.delete(group);
    this.#incomplete.delete(group);
    this.#expectedRepeats.delete(group);
    this.#journal.set(KEY_PREFIX + group, undefined);
  }
}
