/**
 * The groups that the client has joined, and how far it has read them, so that a new session can take over from a lost one.
 *
 * How far a group was read is kept only in memory. A stored place could be behind what the application has committed before a
 * crash, so a process rewinds only from a message or a join that it has seen itself.
 */
import type { MessageFrame, Response } from "./frames.js";
import type { Journal, Stored } from "./journal.js";
import { toPayload } from "./payload.js";
import type { Request, Requests } from "./requests.js";

const KEY_PREFIX = "group/";
const REPEATS_KEY_PREFIX = "repeats/";
const FLOOR_KEY_PREFIX = "floor/";
const EPOCH_KEY = "epoch";

/** The last revision that has arrived from a group with history, or that of its join. */
interface Progress {
  /** It is filled in when the session is lost. */
  epoch?: string;
  revision: number;
  /** The checksums of the messages with this revision. Those of a transaction share one, so a session can be lost between them. */
  checksums: number[];
  /** True if this process has seen an earlier revision, and so has seen this one from its first message. */
  isExact: boolean;
}

/**
 * A message of the lost session that the rejoin's rewind brings again. Counting them would not do, because a rewind omits expired
 * messages and adds those that were not echoed.
 */
interface Repeat {
  revision: number;
  checksum: number;
  /** Its id in the current session, once it has arrived. */
  sequenceId?: number;
}

export interface Rejoined {
  group: string;
  /** True if history has filled the gap between the two sessions. False means that messages may be missing. */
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
  /** For each group that is being rejoined, whether the rewind asks for everything that the application lacks. */
  readonly #rejoins = new Map<string, boolean>();
  #repeats = new Map<string, Repeat[]>();
  /**
   * For each group, the first revision that earlier sessions have not delivered in full. A session that starts in the group, such
   * as by its token, may get older ones through `rewind_on_join` or its URL.
   */
  #floors = new Map<string, number>();
  #restoredRequests = new WeakSet<Request>();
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

  restore(stored: Stored, requests: Request[]): void {
    for (const { frame, isRejoin } of requests) if (isRejoin && frame.type === "joinGroup") this.#rejoins.set(frame.group, false);
    this.#restoredRequests = new WeakSet(requests);
    this.#repeats = new Map(stored.list<Repeat[]>(REPEATS_KEY_PREFIX));
    this.#floors = new Map(stored.list<number>(FLOOR_KEY_PREFIX));
    this.#joined = new Map(stored.list<boolean>(KEY_PREFIX));
    this.#epoch = stored.get(EPOCH_KEY);
  }

  positionOf({ revision }: MessageFrame): string | undefined {
    return revision === undefined || this.#epoch === undefined ? undefined : `${this.#epoch}.${revision}`;
  }

  /** Records a message. Returns false if the lost session has delivered it already. */
  accept(frame: MessageFrame): boolean {
    const { group, revision, sequenceId } = frame;
    if (group === undefined || revision === undefined) return true;
    if (revision < (this.#floors.get(group) ?? 0)) return false;
    const [checksum, repeats] = [checksumOf(frame), this.#repeats.get(group)];
    const repeat = repeats?.find((one) => one.revision === revision && one.checksum === checksum && (one.sequenceId ?? sequenceId) === sequenceId);
    if (repeat) {
      repeat.sequenceId = sequenceId;
      this.#setRepeats(group, repeats);
      return false;
    }
    const last = this.#progress.get(group);
    if (last?.revision === revision) last.checksums.push(checksum);
    else this.#progress.set(group, { revision, checksums: [checksum], isExact: last !== undefined && last.revision < revision });
    return true;
  }

  /** Learns the epoch from a position in any response. */
  onPosition(position: string | undefined): void {
    const epoch = position?.split(".")[0];
    if (epoch !== undefined && epoch !== this.#epoch) this.#journal.set(EPOCH_KEY, (this.#epoch = epoch));
  }

  /** Prepares to drop what a new session's own rewind repeats. Revisions of another epoch can't be compared. */
  onNewSession(position: string | undefined): void {
    this.onPosition(position);
    for (const [group, { epoch, revision, checksums, isExact }] of this.#progress) {
      if (epoch === undefined || epoch !== this.#epoch) {
        if (!this.#joined.has(group)) this.#progress.delete(group);
      } else if (isExact && checksums.length > 0) {
        this.#setFloor(group, revision);
        this.#setRepeats(group, checksums.map((checksum) => ({ revision, checksum })));
      } else {
        this.#setFloor(group, revision + 1);
      }
    }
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
    if (rewound && !request.isRejoin) {
      // The application has asked for these messages.
      this.#setFloor(group, undefined);
      this.#setRepeats(group, undefined);
    }
    const isNew = request.isRejoin || !this.#joined.has(group);
    // The join is no place to continue from if earlier messages follow, or if an earlier process may have had later ones.
    if (position && !rewound && !this.#restoredRequests.has(request) && isNew && !this.#progress.has(group)) {
      this.#progress.set(group, { revision: Number(position.split(".")[1]), checksums: [], isExact: true });
    }
    this.#joined.set(group, position !== undefined);
    this.#journal.set(KEY_PREFIX + group, position !== undefined);
    if (!request.isRejoin) return;
    const isExact = this.#rejoins.get(group) === true;
    this.#rejoins.delete(group);
    // A session that is in the group already, such as by its token, gets no rewind and is not told so. Only a rewound message
    // proves that there was one.
    this.#onRejoined({ group, complete: isExact && complete === true && (rewound ?? 0) > 0 });
  }

  /** With `hasGap`, messages that had arrived were dropped, so the progress no longer says what the application has. */
  onSessionLost(hasGap: boolean): void {
    for (const [group, progress] of this.#progress) {
      progress.epoch ??= this.#epoch;
      if (hasGap) this.#progress.delete(group);
    }
    for (const group of this.#repeats.keys()) this.#setRepeats(group, undefined);
    for (const group of this.#floors.keys()) this.#setFloor(group, undefined);
    this.#journal.set(EPOCH_KEY, (this.#epoch = undefined));
  }

  /** Joins the lost session's groups again. */
  rejoin(): void {
    for (const [group, hasHistory] of this.#joined) {
      const last = this.#progress.get(group);
      // During a rejoin that got no answer, the progress may have passed a gap.
      this.#rejoins.set(group, last?.epoch !== undefined && last.isExact && !this.#rejoins.has(group));
      if (last?.epoch === undefined) {
        this.#progress.delete(group);
        // Without a rewind, the group's `rewind_on_join` could repeat messages.
        this.#join(group, hasHistory ? "0" : undefined);
      } else if (last.isExact && last.checksums.length > 0) {
        // The rest of the last revision may be missing, so it is requested again.
        this.#setRepeats(group, last.checksums.map((checksum) => ({ revision: last.revision, checksum })));
        this.#join(group, `${last.epoch}.${last.revision - 1}`);
      } else {
        this.#join(group, `${last.epoch}.${last.revision}`);
      }
    }
  }

  clear(): void {
    for (const group of this.names) this.#forget(group);
  }

  /** Asks for less: first for what is still kept, then for no earlier messages, and then as for a group without history. */
  #onRejoinRefused({ result }: Request, group: string, rewind: string | undefined, { error, position }: Response): void {
    this.#progress.delete(group);
    this.#setRepeats(group, undefined);
    if (this.#requests.filter((frame) => frame.type === "leaveGroup" && frame.group === group).length > 0) return;
    if (rewind === undefined || !["Compacted", "BadRequest"].includes(error!.name)) {
      this.#forget(group);
      return void result.promise.catch((error) => this.#onRejoined({ group, complete: false, error }));
    }
    // A log with another epoch may be a restored backup, whose messages the application has had.
    const canContinue = error!.name === "Compacted" && position?.split(".")[0] === rewind.split(".")[0] && this.#rejoins.get(group);
    this.#rejoins.set(group, false);
    this.#join(group, canContinue ? position : rewind === "0" ? undefined : "0");
  }

  #join(group: string, rewind: string | undefined): void {
    this.#requests.submit({ type: "joinGroup", group, rewind }, { isRejoin: true, isUrgent: true });
  }

  #forget(group: string): void {
    this.#joined.delete(group);
    this.#progress.delete(group);
    this.#rejoins.delete(group);
    this.#setRepeats(group, undefined);
    this.#setFloor(group, undefined);
    this.#journal.set(KEY_PREFIX + group, undefined);
  }

  #setFloor(group: string, revision: number | undefined): void {
    if (revision !== undefined) this.#floors.set(group, revision);
    else if (!this.#floors.delete(group)) return;
    this.#journal.set(FLOOR_KEY_PREFIX + group, revision);
  }

  #setRepeats(group: string, repeats: Repeat[] | undefined): void {
    if (repeats) this.#repeats.set(group, repeats);
    else if (!this.#repeats.delete(group)) return;
    this.#journal.set(REPEATS_KEY_PREFIX + group, repeats);
  }
}

/** The FNV-1a hash of a message's data. It is the same in both encodings. */
function checksumOf(frame: MessageFrame): number {
  const { text, json, binary, protobuf } = toPayload(frame);
  const bytes = binary ?? protobuf ?? new TextEncoder().encode(text ?? JSON.stringify(json));
  let hash = 0x811c9dc5;
  for (const byte of bytes) hash = Math.imul(hash ^ byte, 0x01000193);
  return hash >>> 0;
}
