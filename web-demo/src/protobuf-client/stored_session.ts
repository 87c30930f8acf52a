/**
 * Stores a session in the tab's storage, so that it survives a reload: one session record, and one entry for each
 * unacknowledged request.
 *
 * Each change is stored before it becomes visible to the gateway: a request before it is sent, and a sequence id before it is
 * acknowledged. The application state shares an entry with the largest sequence id, so a reload can't separate a message from
 * its effect. If the storage is full, the session continues in memory but accepts no requests, and the next successful write
 * catches up.
 */
import { OutboxFullError } from "./errors.js";

/** The maximum number of unacknowledged requests. It is far below the number of ack ids that a gateway remembers. */
export const REQUESTS_MAX = 1_000;

/** The maximum total size of unacknowledged requests, in base64 characters. Browsers allow at least 5 million per tab. */
export const REQUEST_CHARACTERS_MAX = 2_000_000;

/**
 * The jump in ack ids when a session is loaded. A browser that crashed may have sent more requests than it stored, and an ack
 * id must never be reused for a different request.
 */
const RESUMED_ACK_IDS_STEP = 1_000_000;

/** The session's state, which is stored as a single entry. */
interface SessionRecord {
  connectionId: string;
  reconnectionToken: string;
  /** The client URL without its query, which contains the access token. */
  endpoint: string;
  largestSequenceId: number;
  nextAckId: number;
  /** The groups that the client joined. A replacement session rejoins them. */
  groups: string[];
  /** The application's state. */
  application: string;
}

export class StoredSession {
  readonly #storage: Storage;
  readonly #prefix: string;
  readonly #record: SessionRecord;
  /** The frames of unacknowledged requests, by ack id, in sending order. */
  readonly #requests = new Map<number, Uint8Array<ArrayBuffer>>();
  #characters = 0;
  /** The largest sequence id in the storage. */
  #storedSequenceId = 0;

  /** Stores a new session under `name`, replacing any previous one. */
  static create(
    storage: Storage,
    name: string,
    opened: Pick<SessionRecord, "connectionId" | "reconnectionToken" | "endpoint" | "application">,
  ): StoredSession {
    StoredSession.remove(storage, name);
    const session = new StoredSession(storage, name, { ...opened, largestSequenceId: 0, nextAckId: 1, groups: [] });
    session.#trySave();
    return session;
  }

  /** Loads the session stored under `name`. Returns `undefined` if it is missing or invalid. */
  static load(storage: Storage, name: string): StoredSession | undefined {
    const text = storage.getItem(`${prefixOf(name)}session`);
    const record = text === null ? undefined : parseRecord(text);
    if (record === undefined) return undefined;
    const session = new StoredSession(storage, name, record);
    for (const key of keysOf(storage, session.#prefix)) {
      const ackId = Number(key.slice(`${session.#prefix}request/`.length));
      if (!key.startsWith(`${session.#prefix}request/`) || !Number.isSafeInteger(ackId)) continue;
      const request = storage.getItem(key) ?? "";
      const frame = decodeBase64(request);
      if (frame === undefined) return undefined;
      session.#requests.set(ackId, frame);
      session.#characters += request.length;
    }
    const inOrder = [...session.#requests].sort(([one], [other]) => one - other);
    session.#requests.clear();
    for (const [ackId, frame] of inOrder) session.#requests.set(ackId, frame);
    const largest = inOrder.at(-1)?.[0] ?? 0;
    record.nextAckId = Math.max(record.nextAckId, largest + 1) + RESUMED_ACK_IDS_STEP;
    // A failure here is safe: no request is sent with the new ack ids until a later write succeeds.
    session.#trySave();
    return session;
  }

  static remove(storage: Storage, name: string): void {
    for (const key of keysOf(storage, prefixOf(name))) storage.removeItem(key);
  }

  private constructor(storage: Storage, name: string, record: SessionRecord) {
    this.#storage = storage;
    this.#prefix = prefixOf(name);
    this.#record = record;
    this.#storedSequenceId = record.largestSequenceId;
  }

  get connectionId(): string {
    return this.#record.connectionId;
  }

  get largestSequenceId(): number {
    return this.#record.largestSequenceId;
  }

  /** The largest sequence id in the storage. Only ids up to this one may be acknowledged. */
  get storedSequenceId(): number {
    return this.#storedSequenceId;
  }

  get groups(): readonly string[] {
    return this.#record.groups;
  }

  get application(): string {
    return this.#record.application;
  }

  /** The unacknowledged requests, in sending order. */
  get requests(): ReadonlyMap<number, Uint8Array<ArrayBuffer>> {
    return this.#requests;
  }

  /** The URL for resuming this session. */
  get resumeUrl(): string {
    const url = new URL(this.#record.endpoint);
    url.searchParams.set("awps_connection_id", this.#record.connectionId);
    url.searchParams.set("awps_reconnection_token", this.#record.reconnectionToken);
    return url.href;
  }

  /** Stores a new reconnection token, which the gateway may send for an existing session. */
  refresh(reconnectionToken: string): void {
    this.#record.reconnectionToken = reconnectionToken;
    this.#trySave();
  }

  /** Stores a request under the next ack id, and returns that id. Throws `OutboxFullError` if there is no space. */
  addRequest(encode: (ackId: number) => Uint8Array<ArrayBuffer>, application: string): number {
    const ackId = this.#record.nextAckId;
    const frame = encode(ackId);
    const text = encodeBase64(frame);
    if (this.#requests.size >= REQUESTS_MAX || this.#characters + text.length > REQUEST_CHARACTERS_MAX) {
      throw new OutboxFullError();
    }
    const before = { ...this.#record };
    Object.assign(this.#record, { nextAckId: ackId + 1, application });
    try {
      this.#storage.setItem(this.#requestKey(ackId), text);
      this.#save();
    } catch {
      // The storage is full.
      this.#storage.removeItem(this.#requestKey(ackId));
      Object.assign(this.#record, before);
      throw new OutboxFullError();
    }
    this.#requests.set(ackId, frame);
    this.#characters += text.length;
    return ackId;
  }

  /** Removes a request that has received its final ack. */
  removeRequest(ackId: number): void {
    const text = this.#storage.getItem(this.#requestKey(ackId));
    this.#storage.removeItem(this.#requestKey(ackId));
    this.#requests.delete(ackId);
    this.#characters -= text?.length ?? 0;
  }

  /** Records that a message was delivered, together with the resulting application state. */
  delivered(sequenceId: number, application: string): void {
    this.#record.largestSequenceId = sequenceId;
    this.#record.application = application;
    this.#trySave();
  }

  setGroup(group: string, isJoined: boolean): void {
    const others = this.#record.groups.filter((joined) => joined !== group);
    this.#record.groups = isJoined ? [...others, group] : others;
    this.#trySave();
  }

  #requestKey(ackId: number): string {
    return `${this.#prefix}request/${ackId}`;
  }

  #save(): void {
    this.#storage.setItem(`${this.#prefix}session`, JSON.stringify(this.#record));
    this.#storedSequenceId = this.#record.largestSequenceId;
  }

  #trySave(): void {
    try {
      this.#save();
    } catch (error) {
      reportError(error);
    }
  }
}

function prefixOf(name: string): string {
  return `oncewire/${name}/`;
}

function keysOf(storage: Storage, prefix: string): string[] {
  const keys = Array.from({ length: storage.length }, (_, index) => storage.key(index));
  return keys.filter((key): key is string => key?.startsWith(prefix) ?? false);
}

/** Parses a session record. Returns `undefined` for anything invalid, such as data from another version. */
function parseRecord(text: string): SessionRecord | undefined {
  let record: Partial<SessionRecord>;
  try {
    record = JSON.parse(text) ?? {};
  } catch {
    return undefined;
  }
  const { connectionId, reconnectionToken, endpoint, largestSequenceId, nextAckId, groups, application } = record;
  const isValid =
    [connectionId, reconnectionToken, endpoint, application].every((field) => typeof field === "string") &&
    Number.isSafeInteger(largestSequenceId) &&
    Number.isSafeInteger(nextAckId) &&
    URL.canParse(endpoint ?? "") &&
    Array.isArray(groups) &&
    groups.every((group) => typeof group === "string");
  return isValid ? (record as SessionRecord) : undefined;
}

function encodeBase64(bytes: Uint8Array): string {
  return btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
}

function decodeBase64(text: string): Uint8Array<ArrayBuffer> | undefined {
  try {
    return Uint8Array.from(atob(text), (character) => character.charCodeAt(0));
  } catch {
    return undefined;
  }
}
