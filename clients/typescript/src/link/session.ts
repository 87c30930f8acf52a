/** The client's session as the store keeps it, and whose that store is. */
import { ignore } from "../base/async.js";
import { randomId } from "../base/host.js";
import { withParameters } from "../base/query.js";
import { type Journal, Stored } from "../stores/journal.js";
import type { Codec, ConnectedFrame } from "../wire/frames.js";
import { type ClientUrl, isPage } from "./client_url.js";
import { CODECS, type Connection } from "./connection.js";

const SESSION_KEY = "session";
/** Set between two sessions: the user of the first. */
const LOST_KEY = "lost";
const OWNER_KEY = "owner";
const CLIENT_ID_KEY = "clientId";
/** An owner that no URL names. */
const NOBODY = "";

/** The default of `message_bytes_max`, for a session that was told no limit. */
const MESSAGE_BYTES_MAX = 1024 * 1024;

type Protocol = keyof typeof CODECS;

/** What it takes to resume a session. */
export interface StoredSession {
  readonly connectionId: string;
  readonly reconnectionToken: string;
  readonly userId?: string;
  /** The client URL without its access token. */
  endpoint: string;
  readonly protocol: Protocol;
  readonly messageBytesMax?: number;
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
  /** The user of the current session, or else of the last one. */
  #latest: Pick<StoredSession, "userId"> | undefined;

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
   * The same for all sessions of a store. It tells the gateway whose `noEcho`
   * messages a continuation must leave out.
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
    if (!this.#current) return Infinity;
    return this.#current.messageBytesMax ?? MESSAGE_BYTES_MAX;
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
    this.#latest = this.#current ?? stored.get(LOST_KEY);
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
   * step are stored with it.
   */
  begin(frame: ConnectedFrame, url: ClientUrl): void {
    const userId = frame.userId || undefined;
    this.#set({
      connectionId: frame.connectionId,
      reconnectionToken: frame.reconnectionToken,
      userId,
      endpoint: url.endpoint,
      protocol: this.#protocol,
      messageBytesMax: frame.messageBytesMax,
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

  /** Follows a gateway to a new address. */
  move({ endpoint }: ClientUrl): void {
    const session = this.#current;
    if (!session || session.endpoint === endpoint) return;
    session.endpoint = endpoint;
    this.#set(session);
  }

  /** Tries once to end the session at the gateway, on a socket of its own. */
  end(): Promise<void> {
    return this.#end(this.#current);
  }

  forget(): void {
    this.#set(undefined);
  }

  /**
   * Forgets a session whose requests stay in the store. It keeps the user,
   * because a `connect` handler may choose another for the same URL.
   */
  lose(): void {
    this.forget();
    this.#journal.set(LOST_KEY, { userId: this.#latest?.userId });
  }

  async #end(session: StoredSession | undefined): Promise<void> {
    if (!session) return;
    const url = resumeUrlOf(session);
    await this.#connection
      .endSession(url, CODECS[session.protocol])
      .catch(ignore);
  }

  #set(session: StoredSession | undefined): void {
    this.#current = session;
    this.#journal.set(SESSION_KEY, session);
    this.#journal.set(LOST_KEY, undefined);
  }
}

export function resumeUrlOf(session: StoredSession): string {
  return withParameters(session.endpoint, {
    awps_connection_id: session.connectionId,
    awps_reconnection_token: session.reconnectionToken,
  });
}
