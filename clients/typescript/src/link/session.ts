/** The client's session as the store keeps it, and whose that store is. */
import { backoff, ignore, sleep } from "../base/async.js";
import { randomId } from "../base/host.js";
import { withParameters } from "../base/query.js";
import { type Journal, Stored } from "../stores/journal.js";
import type { Codec, ConnectedFrame } from "../wire/frames.js";
import { CLOSE_NORMAL, CLOSE_SESSION_ENDED } from "../wire/socket.js";
import { type ClientUrl, isPage } from "./client_url.js";
import { CODECS, type Connection } from "./connection.js";

const SESSION_KEY = "session";
const OWNER_KEY = "owner";
const CLIENT_ID_KEY = "clientId";
/** An owner that no URL names. */
const NOBODY = "";

/**
 * How long one attempt to have a tombstone forgotten may take, as a multiple of
 * `responseTimeoutMs`. All requests wait for it, so it must succeed on any link
 * that can carry a session. It takes more round trips than a handshake.
 */
const FORGET_TIMEOUTS = 12;

/**
 * The most predecessors that a session has. The list grows only while each new
 * session is lost before it has sent anything.
 */
const PREDECESSORS_MAX = 32;

type Protocol = keyof typeof CODECS;

/** The secrets that resume a session, or ask for its tombstone. */
interface SessionKeys {
  readonly connectionId: string;
  readonly reconnectionToken: string;
}

/** What it takes to resume a session. */
export interface StoredSession extends SessionKeys {
  readonly userId?: string;
  /** The client URL without its access token. */
  endpoint: string;
  readonly protocol: Protocol;
  readonly messageBytesMax?: number;
  /** The `removals` of the last `renewed`. */
  removals?: number;
  /**
   * The lost sessions whose requests this one has taken over, until the gateway
   * has forgotten their tombstones. See `forgetPredecessors`.
   */
  predecessors: SessionKeys[];
}

export class Session {
  readonly #journal: Journal;
  readonly #connection: Connection;
  /** The protocol of a new session. */
  readonly #protocol: Protocol;
  #current: StoredSession | undefined;
  #clientId = randomId();
  #writing: Promise<void> | undefined;
  /** The hub and user whose requests the client has, as a URL names them. */
  #subject: string | undefined;
  /** The current session, or else the last one. The store names this one. */
  #latest: StoredSession | undefined;

  constructor(journal: Journal, connection: Connection, protocol: Protocol) {
    this.#journal = journal;
    this.#connection = connection;
    this.#protocol = protocol;
  }

  /** Absent before the first session, and between two. */
  get current(): StoredSession | undefined {
    return this.#current;
  }

  /**
   * The same for all sessions of a store. It makes them extended sessions, and
   * tells the gateway whose `noEcho` messages a continuation must leave out.
   */
  get clientId(): string {
    return this.#clientId;
  }

  /** A session keeps its protocol, even if the next client prefers another. */
  get codec(): Codec {
    return CODECS[this.#current?.protocol ?? this.#protocol];
  }

  /** The size of the largest request. Only a session has a limit. */
  get messageBytesMax(): number {
    return this.#current?.messageBytesMax ?? Infinity;
  }

  /**
   * False if a new session can't take over the lost one's requests. To drop a
   * predecessor instead would let an older copy of the store repeat them.
   */
  get canTakeOver(): boolean {
    return (this.#latest?.predecessors.length ?? 0) < PREDECESSORS_MAX;
  }

  /** Set while a new session is being written to the store. */
  get writing(): Promise<void> | undefined {
    return this.#writing;
  }

  /**
   * Returns the store's content if it is of the hub and user that the client
   * URL names, or if there is no URL. Otherwise it drops it, and ends its
   * session.
   */
  async keepIfOwn(
    stored: Stored,
    fetchUrl: () => Promise<ClientUrl | undefined>,
  ): Promise<Stored> {
    // Requests can be stored before `getUrl` has said whose they are.
    if (stored.keys.length === 0) this.#journal.set(OWNER_KEY, NOBODY);
    const owner = stored.get<string>(OWNER_KEY);
    if (owner === undefined) return stored;
    const url = await fetchUrl();
    if (!url || url.owner === owner) return stored;

    void this.#end(stored.get(SESSION_KEY));
    for (const key of stored.keys) this.#journal.set(key, undefined);
    this.#journal.set(OWNER_KEY, url.owner);
    return new Stored();
  }

  /**
   * Takes over the stored session, if there is one, at the address of `url`.
   */
  restore(stored: Stored, url: ClientUrl | undefined): void {
    this.#current = stored.get(SESSION_KEY);
    this.#clientId = stored.get(CLIENT_ID_KEY) ?? this.#clientId;
    this.#latest = this.#current;
    this.#subject = url?.subject;
    if (this.#current && url) this.move(url);
  }

  /** Whether `url` is for another hub or user than the client's so far. */
  isForeign(url: ClientUrl): boolean {
    return this.#subject !== undefined && url.subject !== this.#subject;
  }

  /** Marks the store as that of the URL's hub and user, unless it is another's. */
  claim(url: ClientUrl): void {
    if (this.isForeign(url)) return;
    this.#subject = url.subject;
    // If a `connect` handler has chosen the user, such as by a cookie, the next
    // page can't tell whether that is still the same.
    const isChosen = this.#current && this.#current.userId !== url.userId;
    this.#journal.set(OWNER_KEY, isPage() && isChosen ? NOBODY : url.owner);
  }

  /** Whether a new session is that of another hub or user than the last. */
  changesUser(frame: ConnectedFrame, url: ClientUrl): boolean {
    if (this.isForeign(url)) return true;
    const userId = frame.userId || undefined;
    return this.#latest !== undefined && this.#latest.userId !== userId;
  }

  /**
   * Takes the session that `url` has opened. Changes that are made in the same
   * step are stored with it. With `takesOver`, it will send requests that were
   * stored for the lost session.
   */
  begin(frame: ConnectedFrame, url: ClientUrl, takesOver: boolean): void {
    const userId = frame.userId || undefined;
    const predecessors = [];
    if (takesOver && this.#latest) {
      const { connectionId, reconnectionToken } = this.#latest;
      predecessors.push(...this.#latest.predecessors);
      predecessors.push({ connectionId, reconnectionToken });
    }
    this.#set({
      connectionId: frame.connectionId,
      reconnectionToken: frame.reconnectionToken,
      userId,
      endpoint: url.endpoint,
      protocol: this.#protocol,
      messageBytesMax: frame.messageBytesMax,
      predecessors,
    });
    this.#journal.set(CLIENT_ID_KEY, this.#clientId);
    this.#latest = this.#current;
    this.#subject = url.subject;
    this.claim(url);

    const writing = this.#journal.flush();
    this.#writing = writing;
    writing.then(() => {
      if (this.#writing === writing) this.#writing = undefined;
    }, ignore);
  }

  /**
   * Makes the gateway forget the tombstones of the current session's
   * predecessors. Send no request before that. A browser that has crashed may
   * restore an older copy of the store, which still names such a session. Its
   * tombstone would tell that copy to send the requests once more.
   *
   * It keeps trying while `isWanted` returns true.
   */
  async forgetPredecessors(isWanted: () => boolean): Promise<void> {
    const session = this.#current;
    let failures = 0;
    while (session?.predecessors[0] && isWanted()) {
      const [first] = session.predecessors;
      const url = withParameters(resumeUrlOf({ ...session, ...first }), {
        oncewire_tombstone: "forget",
      });
      const code = await this.#connection.visit(url, CODECS[session.protocol], {
        timeouts: FORGET_TIMEOUTS,
      });
      if (code !== CLOSE_SESSION_ENDED) {
        await sleep(backoff(failures++));
      } else if (
        session === this.#current &&
        first === session.predecessors[0]
      ) {
        session.predecessors.shift();
        this.#set(session);
      }
    }
  }

  /** Follows a gateway to a new address. */
  move({ endpoint }: ClientUrl): void {
    const session = this.#current;
    if (!session || session.endpoint === endpoint) return;
    session.endpoint = endpoint;
    this.#set(session);
  }

  /**
   * Notes the count of a `renewed`. Its interruptions must be handled in the
   * same step, because the gateway won't name them again. Returns true if the count
   * has changed.
   */
  noteRemovals(removals = 0): boolean {
    const session = this.#current;
    if (!session || (session.removals ?? 0) === removals) return false;
    session.removals = removals;
    this.#set(session);
    return true;
  }

  /** Tries once to end the session at the gateway, on a socket of its own. */
  end(): Promise<void> {
    return this.#end(this.#current);
  }

  forget(): void {
    this.#set(undefined);
  }

  /**
   * Goes on without a session. The store names the lost one until `begin`, so a
   * restart asks its tombstone again.
   */
  lose(): void {
    this.#current = undefined;
  }

  async #end(session: StoredSession | undefined): Promise<void> {
    if (!session) return;
    const url = resumeUrlOf(session);
    await this.#connection.visit(url, CODECS[session.protocol], {
      closeCode: CLOSE_NORMAL,
    });
  }

  #set(session: StoredSession | undefined): void {
    this.#current = session;
    this.#journal.set(SESSION_KEY, session);
  }
}

export function resumeUrlOf(session: StoredSession): string {
  return withParameters(session.endpoint, {
    awps_connection_id: session.connectionId,
    awps_reconnection_token: session.reconnectionToken,
  });
}
