/**
 * The groups that the client has joined, and how far it has read them, so that a new session can take over from a lost one.
 *
 * How far a group was read is kept only in memory. A stored place could be behind what the application has committed before a
 * crash, so a process rewinds only from a message or a join that it has seen itself.
 */
import type { MessageFrame, Metadata, Response } from "./frames.js";
import type { Journal, Stored } from "./journal.js";
import { toPayload } from "./payload.js";
import { checksum, extendTail, type Replay, type Tail, tailAt, trim, withAck, withMessage } from "./repeats.js";
import type { Request, Requests } from "./requests.js";

const KEY_PREFIX = "group/";
const REPEATS_KEY_PREFIX = "repeats/";
const KNOWN_KEY_PREFIX = "known/";
const RECEIVED_START_KEY_PREFIX = "received-start/";
const METADATA_KEY_PREFIX = "member/";
const TAIL_KEY_PREFIX = "tail/";
const REPLAY_KEY_PREFIX = "replay/";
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
  tail: Tail;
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

/** The revisions from `start` up to, but not including, `end`. */
interface RevisionRange {
  start: number;
  end: number;
}

/** Revisions of a group that have arrived without a gap. */
interface Received extends RevisionRange {
  /** False from the loss of a session until the next message, which continues the range only if it is within it. */
  isOpen: boolean;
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
  /** Like `#repeats`, for the parts of a stream. */
  #lostTails = new Map<string, Tail>();
  /** The groups that the current session has rejoined from a position. */
  #replays = new Map<string, Replay>();
  /** The metadata of each group's last join, which a rejoin repeats. */
  #metadata = new Map<string, Metadata>();
  readonly #received = new Map<string, Received>();
  /**
   * For each group, the revisions that earlier sessions have delivered in full. A session that starts in the group, such as by its
   * token, may get them again through `rewind_on_join` or its URL.
   */
  #knownRevisions = new Map<string, RevisionRange>();
  #restoredRequests = new WeakSet<Request>();
  /** The first half of every position in the hub's log. */
  #epoch: string | undefined;
  /** The epoch of the last lost session. */
  #lostEpoch: string | undefined;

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
    this.#lostTails = new Map(stored.list<Tail>(TAIL_KEY_PREFIX));
    this.#replays = new Map(stored.list<Replay>(REPLAY_KEY_PREFIX));
    this.#metadata = new Map(stored.list<Metadata>(METADATA_KEY_PREFIX));
    this.#knownRevisions = new Map(stored.list<RevisionRange>(KNOWN_KEY_PREFIX));
    for (const [group, start] of stored.list<number>(RECEIVED_START_KEY_PREFIX)) this.#received.set(group, { start, end: start, isOpen: true });
    this.#joined = new Map(stored.list<boolean>(KEY_PREFIX));
    this.#epoch = stored.get(EPOCH_KEY);
  }

  positionOf({ revision }: MessageFrame): string | undefined {
    return revision === undefined || this.#epoch === undefined ? undefined : `${this.#epoch}.${revision}`;
  }

  /** Records a message. Returns it without the parts that the application has had, or nothing if it has had all of it. */
  accept(received: MessageFrame): MessageFrame | undefined {
    const { group, revision, sequenceId } = received;
    if (group === undefined || revision === undefined) return received;
    this.#addReceived(group, revision);
    const replay = this.#replays.get(group);
    if (replay) {
      const [next, isRepeat] = withMessage(replay, revision, sequenceId);
      if (next !== replay) this.#setReplay(group, next);
      if (isRepeat) return undefined;
    }
    const known = this.#knownRevisions.get(group);
    if (known && known.start <= revision && revision < known.end) return undefined;
    const lostTail = this.#lostTails.get(group);
    const frame = lostTail ? trim(lostTail, revision, received) : received;
    if (lostTail?.sequenceId === sequenceId) this.#setLostTail(group, lostTail);
    if (!frame) return undefined;
    const checksum = checksumOf(frame);
    const repeats = frame.stream ? undefined : this.#repeats.get(group);
    const repeat = repeats?.find((one) => one.revision === revision && one.checksum === checksum && (one.sequenceId ?? sequenceId) === sequenceId);
    if (repeat) {
      repeat.sequenceId = sequenceId;
      this.#setRepeats(group, repeats);
      return undefined;
    }
    const last = this.#progress.get(group);
    const tail = last && last.revision <= revision ? last.tail : tailAt(revision);
    extendTail(tail, revision, frame);
    if (last?.revision === revision) last.checksums.push(checksum);
    else this.#progress.set(group, { revision, checksums: [checksum], isExact: last !== undefined && last.revision < revision, tail });
    return frame;
  }

  /** Learns the epoch from a position in any response. */
  onPosition(position: string | undefined): void {
    const epoch = position?.split(".")[0];
    if (epoch !== undefined && epoch !== this.#epoch) this.#journal.set(EPOCH_KEY, (this.#epoch = epoch));
  }

  /** Prepares to drop what a new session's own rewind repeats. Only revisions before `position` are dropped, so a live message never is. */
  onNewSession(position: string | undefined): void {
    this.onPosition(position);
    // A revision that the log has not reached means that an older copy was put back, which will use it for other messages.
    const openedRevision = Number(position?.split(".")[1]);
    for (const [group, { epoch, revision }] of this.#progress) {
      const isSameEpoch = epoch !== undefined && epoch === this.#epoch;
      if (isSameEpoch ? revision >= openedRevision : !this.#joined.has(group)) this.#progress.delete(group);
      if (!this.#progress.has(group) || (position !== undefined && !isSameEpoch)) this.#setLostTail(group, undefined);
    }
    for (const [group, { start, end }] of this.#received) {
      const last = this.#progress.get(group);
      if (position === undefined || this.#epoch !== this.#lostEpoch || end > openedRevision) {
        this.#received.delete(group);
      } else if (last?.revision === end - 1 && last.isExact && last.checksums.length > 0) {
        // The last revision may be incomplete.
        this.#setKnownRevisions(group, { start, end: last.revision });
        this.#setRepeats(group, last.checksums.map((checksum) => ({ revision: last.revision, checksum })));
      } else {
        this.#setKnownRevisions(group, { start, end });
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
    const { position, rewound, rewoundAfter, complete } = response;
    this.#set(this.#metadata, METADATA_KEY_PREFIX, group, frame.metadata);
    if (rewound && !request.isRejoin) {
      // The application has asked for these messages.
      this.#setKnownRevisions(group, undefined);
      this.#setRepeats(group, undefined);
      this.#setLostTail(group, undefined);
      this.#setReplay(group, undefined);
    }
    const isNew = request.isRejoin || !this.#joined.has(group);
    // The join is no place to continue from if earlier messages follow, or if an earlier process may have had later ones.
    if (position && !rewound && !this.#restoredRequests.has(request) && isNew && !this.#progress.has(group)) {
      const revision = Number(position.split(".")[1]);
      this.#progress.set(group, { revision, checksums: [], isExact: true, tail: tailAt(revision) });
    }
    this.#joined.set(group, position !== undefined);
    this.#journal.set(KEY_PREFIX + group, position !== undefined);
    if (!request.isRejoin) return;
    const isExact = this.#rejoins.get(group) === true;
    this.#rejoins.delete(group);
    const asked = this.#replays.get(group);
    const replay = asked && rewoundAfter !== undefined ? withAck(asked, rewoundAfter) : undefined;
    this.#setReplay(group, replay);
    this.#onRejoined({ group, complete: isExact && complete === true && replay !== undefined && !replay.early });
  }

  /** With `hasGap`, messages that had arrived were dropped, so the progress no longer says what the application has. */
  onSessionLost(hasGap: boolean): void {
    for (const group of this.#lostTails.keys()) this.#setLostTail(group, undefined);
    for (const group of this.#replays.keys()) this.#setReplay(group, undefined);
    for (const [group, progress] of this.#progress) {
      progress.epoch ??= this.#epoch;
      if (hasGap) this.#progress.delete(group);
      else this.#setLostTail(group, structuredClone(progress.tail));
    }
    for (const group of this.#repeats.keys()) this.#setRepeats(group, undefined);
    for (const group of this.#knownRevisions.keys()) this.#setKnownRevisions(group, undefined);
    for (const [group, received] of this.#received) this.#setReceived(group, hasGap ? undefined : { ...received, isOpen: false });
    this.#lostEpoch = this.#epoch;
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
        continue;
      }
      // The rest of the last revision may be missing, so it is requested again.
      if (last.isExact) this.#setRepeats(group, last.checksums.map((checksum) => ({ revision: last.revision, checksum })));
      this.#join(group, `${last.epoch}.${last.tail.base}`);
    }
  }

  clear(): void {
    for (const group of this.names) this.#forget(group);
  }

  /** Asks for less: first for what is still kept, then for no earlier messages, and then as for a group without history. */
  #onRejoinRefused({ result }: Request, group: string, rewind: string | undefined, { error, position }: Response): void {
    this.#progress.delete(group);
    this.#setRepeats(group, undefined);
    this.#setLostTail(group, undefined);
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
    const base = rewind?.split(".")[1];
    // An earlier try in this session has noted the messages that have arrived.
    this.#setReplay(group, base === undefined ? undefined : (this.#replays.get(group) ?? { base: Number(base) }));
    this.#requests.submit({ type: "joinGroup", group, rewind, metadata: this.#metadata.get(group) }, { isRejoin: true, isUrgent: true });
  }

  #forget(group: string): void {
    this.#joined.delete(group);
    this.#progress.delete(group);
    this.#rejoins.delete(group);
    this.#setRepeats(group, undefined);
    this.#setKnownRevisions(group, undefined);
    this.#setReceived(group, undefined);
    this.#setLostTail(group, undefined);
    this.#setReplay(group, undefined);
    this.#set(this.#metadata, METADATA_KEY_PREFIX, group, undefined);
    this.#journal.set(KEY_PREFIX + group, undefined);
  }

  #addReceived(group: string, revision: number): void {
    const received = this.#received.get(group);
    if (!received || revision < received.start || (!received.isOpen && revision >= received.end)) {
      this.#setReceived(group, { start: revision, end: revision + 1, isOpen: true });
    } else if (received.isOpen) {
      received.end = Math.max(received.end, revision + 1);
    } else {
      this.#setReceived(group, { ...received, isOpen: true });
    }
  }

  /** Stores the start of an open range, so that a process that resumes the session can continue it. */
  #setReceived(group: string, received: Received | undefined): void {
    if (received) this.#received.set(group, received);
    else if (!this.#received.delete(group)) return;
    this.#journal.set(RECEIVED_START_KEY_PREFIX + group, received?.isOpen ? received.start : undefined);
  }

  #setKnownRevisions(group: string, range: RevisionRange | undefined): void {
    this.#set(this.#knownRevisions, KNOWN_KEY_PREFIX, group, range);
  }

  #setRepeats(group: string, repeats: Repeat[] | undefined): void {
    this.#set(this.#repeats, REPEATS_KEY_PREFIX, group, repeats);
  }

  #setLostTail(group: string, tail: Tail | undefined): void {
    this.#set(this.#lostTails, TAIL_KEY_PREFIX, group, tail);
  }

  #setReplay(group: string, replay: Replay | undefined): void {
    this.#set(this.#replays, REPLAY_KEY_PREFIX, group, replay);
  }

  /** Sets or removes a group's entry in a map, and in the store. */
  #set<T>(map: Map<string, T>, keyPrefix: string, group: string, value: T | undefined): void {
    if (value) map.set(group, value);
    else if (!map.delete(group)) return;
    this.#journal.set(keyPrefix + group, value);
  }
}

/** The checksum of a message's data. It is the same in both encodings. */
function checksumOf(frame: MessageFrame): number {
  const { text, json, binary, protobuf } = toPayload(frame);
  return checksum(binary ?? protobuf ?? new TextEncoder().encode(text ?? JSON.stringify(json)));
}
