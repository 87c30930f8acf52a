/** The client: it owns the session, and routes frames between the connection and the features. */
import {
  backoff,
  cancellable,
  deferred,
  ignore,
  optional,
  randomId,
  within,
} from "./async.js";
import {
  type ClientUrl,
  isPage,
  parseClientUrl,
  urlTextOf,
} from "./client_url.js";
import {
  CLOSE_NORMAL,
  CLOSE_SESSION_ENDED,
  CLOSE_TO_RESUME,
  CODECS,
  Connection,
  type SocketEnd,
  type Target,
  URL_IS_LATE,
} from "./connection.js";
import {
  ClosedError,
  HandshakeError,
  OutstandingLimitError,
  SessionLostError,
} from "./errors.js";
import type {
  ConnectedFrame,
  Content,
  Downstream,
  MessageFrame,
  Metadata,
  Publish,
  Response,
  Upstream,
} from "./frames.js";
import { type Group, openGroup } from "./group.js";
import { Groups } from "./groups.js";
import {
  type Envelope,
  type GroupMessage,
  Inbox,
  isWatermark,
  type Message,
  ORPHANS_KEY,
} from "./inbox.js";
import { Journal, Stored } from "./journal.js";
import type { JoinOptions } from "./membership.js";
import type * as Api from "./options.js";
import { type Payload, toContent, toPayload } from "./payload.js";
import { type Presence, Watchers } from "./presence.js";
import {
  OUTSTANDING_MAX,
  type Request,
  Requests,
  STATE_KEY,
  streamIdOf,
  type SubmitOptions,
} from "./requests.js";
import { memoryStore } from "./store.js";
import { Streams, type StreamWriter } from "./streams.js";
import {
  type AbandonOptions,
  type Job,
  type Lease,
  type SubscribeOptions,
  type Subscription,
  Subscriptions,
} from "./subscriptions.js";
import { check } from "./validation.js";

const SESSION_KEY = "session";
const OWNER_KEY = "owner";
/** An owner that no URL names. */
const NOBODY = "";

/** How long `start` waits for `getUrl` before it asks again, as a multiple of `responseTimeoutMs`. */
const URL_TIMEOUTS = 6;

/** One in this many failed attempts to resume asks `getUrl` for the address, in case the gateway has moved. */
const RESUMES_PER_URL = 5;

/** A listener for any other name would never be called. */
const EVENT_NAMES: (keyof Api.ClientEvents)[] = [
  "status",
  "connected",
  "disconnected",
  "sessionLost",
  "rejoined",
  "backlog",
  "error",
  "frame",
];

/** What it takes to resume a session. */
interface Session {
  connectionId: string;
  reconnectionToken: string;
  userId?: string;
  /** The client URL without its access token. */
  endpoint: string;
  protocol: keyof typeof CODECS;
}

type Settings = Api.ClientOptions &
  Required<Omit<Api.ClientOptions, "watermark">>;

/**
 * A client whose session survives dropped sockets, restarts of the gateway and, with a store, restarts of the application.
 *
 * A request's promise settles with the gateway's final answer, however many reconnects that takes. It rejects with a
 * `RefusedError`, a `SessionLostError` or a `ClosedError`. Requests are sent in the order of the calls.
 */
export class OncewireClient {
  readonly #settings: Settings;
  readonly #listeners = new Map<
    keyof Api.ClientEvents,
    Set<(event: any) => void>
  >();
  readonly #journal: Journal;
  readonly #connection: Connection;
  readonly #requests: Requests;
  readonly #inbox: Inbox;
  readonly #groups: Groups;
  readonly #watchers: Watchers;
  readonly #streams: Streams;
  readonly #subscriptions: Subscriptions;
  /** Resolves when the store has been read. */
  #restored: Promise<unknown> | undefined;
  /** Resolves when the first session has a socket, to whether it was resumed. */
  readonly #started = deferred<boolean>();
  #hasStarted = false;
  #stopped: Promise<void> | undefined;
  /** True once a stopping client has no more use for its socket. */
  #isOver = false;
  #status: Api.Status = "idle";
  #session: Session | undefined;
  /** Set while a new session is being written to the store. */
  #sessionStored: Promise<void> | undefined;
  #userId: string | undefined;
  /** Set until the application has been told of a new session. */
  #greeting: Api.JoinResult | undefined;
  /** The latest result of `getUrl`. */
  #url: ClientUrl | undefined;
  /** True if `start` has called `getUrl`, and no attempt has used the result. */
  #isUrlUnused = false;
  /** The rewind that the current attempt has added to its URL, and the number of attempts since the session was lost. */
  #tokenRewind: { rewind?: string; attempts: number } = { attempts: 0 };
  /** True until the application has been told that the previous client has ended with the only copies of messages. */
  #hasLostOrphans = false;
  /** The messages from the first one that waits for a join's ack. They are unacknowledged, so the gateway's outbox limits them. */
  #waiting: { frame: MessageFrame; bytes: number }[] = [];
  /** True if the current attempt has called `getUrl`. */
  #isUrlFresh = false;
  /** Counts the sockets that have ended, so that a late callback can tell whether its socket is still the current one. */
  #socketCount = 0;
  #isAttached = false;
  /** The reason in the gateway's `disconnected` message. */
  #farewell = "";

  /** Throws a `TypeError` if an option is invalid. */
  constructor(options: Api.ClientOptions) {
    const settings = (this.#settings = withDefaults(options));
    const journal = (this.#journal = new Journal(settings.store, (error) =>
      this.#emit("error", error),
    ));
    this.#connection = new Connection(
      {
        target: (failures) => this.#target(failures),
        onResumed: () => this.#attach(),
        onFrame: (frame, bytes) => this.#onFrame(frame, bytes),
        onSent: (frame, repeat) =>
          this.#emit("frame", { direction: "sent", frame, repeat }),
        onEnd: (end) => this.#onSocketEnd(end),
        onError: (error) => this.#emit("error", error),
        ageRequests: () => this.#requests.age(),
      },
      settings.responseTimeoutMs,
    );
    const requests = (this.#requests = new Requests(
      journal,
      {
        send: (frame, isRepeat) => this.#connection.send(frame, isRepeat),
        measure: (frame) =>
          byteLength(
            CODECS[this.#session?.protocol ?? settings.protocol].encode(frame),
          ),
        onOutcome: (request, response) => this.#onOutcome(request, response),
      },
      {
        outstanding: settings.maxOutstanding,
        messageBytes: settings.messageBytesMax,
      },
    ));
    this.#inbox = new Inbox(journal, {
      acknowledge: (sequenceId) => this.#acknowledge(sequenceId),
      onBacklog: (backlog) => this.#emit("backlog", backlog),
    });
    this.#groups = new Groups(journal, requests, {
      onMessage: (frame, bytes) =>
        this.#inbox.push(frame, bytes, this.#groupMessage(frame)),
      onRejoined: (rejoined) => this.#emit("rejoined", rejoined),
      storedId: () => this.#inbox.storedId,
    });
    this.#watchers = new Watchers(this.#groups);
    this.#streams = new Streams(journal, requests, (frame) =>
      this.#sendOnce(frame),
    );
    this.#subscriptions = new Subscriptions(journal, requests);
  }

  get status(): Api.Status {
    return this.#status;
  }

  /** The session's id, also while it has no socket. */
  get connectionId(): string | undefined {
    return this.#session?.connectionId;
  }

  /** The user of the session, or of the last one while there is none. Absent before the client has connected, and if it is anonymous. */
  get userId(): string | undefined {
    return this.#userId;
  }

  /** The number of requests that are stored or sent, and have no outcome. */
  get outstanding(): number {
    return this.#requests.count;
  }

  /** Adds a listener, and returns the function that removes it. Add listeners before `start`, which may emit events. */
  on<Name extends keyof Api.ClientEvents>(
    name: Name,
    listener: (event: Api.ClientEvents[Name]) => void,
  ): () => void {
    if (!EVENT_NAMES.includes(name))
      throw new TypeError(
        `the events are ${EVENT_NAMES.join(", ")}; messages come from group() or messages()`,
      );
    const listeners = this.#listeners.get(name) ?? new Set();
    this.#listeners.set(name, listeners.add(listener));
    return () => void listeners.delete(listener);
  }

  /**
   * Resumes the stored session, if it is of the hub and user that `getUrl` names, or opens a new one. It keeps trying while the
   * gateway is unreachable, and waits for a client of the same store that is stopping. A client can be started once.
   *
   * It rejects with a `StoreError`, a `HandshakeError`, a `TypeError` if `getUrl` or `watermark` returns something invalid, or a
   * `ClosedError` if the client is stopped first.
   */
  async start(): Promise<Api.StartResult> {
    if (this.#restored || this.#stopped)
      throw new ClosedError("a client can be started only once");
    try {
      const restoring = this.#restore();
      this.#restored = restoring.catch(ignore);
      this.#setStatus("connecting");
      if (isPage()) this.#allowUnread();
      globalThis.addEventListener?.("pagehide", this.#onPageHide);
      const { state, pending, streams } = await restoring;
      if (!this.#stopped) this.#connection.start();
      const resumed = await this.#started.promise;
      return {
        resumed,
        state,
        pending,
        streams: streams.filter(({ id }) => this.#streams.isOpen(id)),
      };
    } catch (error) {
      await this.suspend().catch(ignore);
      throw error;
    }
  }

  /**
   * Stops the client, and leaves the session and the outstanding requests in the store. The next client must resume the session
   * within the gateway's `session_retention_seconds`.
   */
  suspend(): Promise<void> {
    return this.#stop(true);
  }

  /** Stops the client, abandons its jobs and ends the session. Outstanding requests are rejected and forgotten, so wait for them first. */
  close(): Promise<void> {
    return this.#stop(false);
  }

  /**
   * Opens a handle that has a group's messages. It may be called before `start`, and any number of times for a group. A handle
   * lives in memory: after a restart, ask for a `rewind`. Throws a `RefusedError` if an argument is invalid.
   */
  group(name: string, options: JoinOptions = {}): Group {
    if (this.#settings.acknowledge === "processed")
      throw new TypeError(
        'with acknowledge: "processed", use join() and messages()',
      );
    this.#allowUnread();
    return openGroup(this.#groups, name, options, (frame) =>
      this.#groupMessage(frame),
    );
  }

  /** Joins a group for `messages()`. A member that asks for a `rewind` gets those messages again. */
  async join(
    group: string,
    options: JoinOptions = {},
  ): Promise<Api.JoinResult> {
    this.#checkRunning();
    const { position, rewound, rewoundAfter, complete } =
      await this.#groups.join(group, options);
    return { position, rewound, rewoundAfter, complete };
  }

  /** Undoes `join`. The session stays in the group while that has open handles. */
  async leave(group: string): Promise<void> {
    this.#checkRunning();
    await this.#groups.leave(group);
  }

  /** Publishes to a group, and resolves when the hub has stored the message. At `maxOutstanding`, it first waits for a place. */
  async publish(
    group: string,
    data: Payload,
    options: Api.PublishOptions = {},
  ): Promise<Api.PublishResult> {
    return publishResult(
      await this.#request(this.#publishFrame(group, data, options), {
        state: options.state,
      }),
    );
  }

  /** Like `publish`, but rejects with an `OutstandingLimitError` instead of waiting for a place. */
  async tryPublish(
    group: string,
    data: Payload,
    options: Api.PublishOptions = {},
  ): Promise<Api.PublishResult> {
    this.#checkRunning();
    const frame = this.#publishFrame(group, data, options);
    if (!this.#requests.hasCapacity(this.#requests.check(frame)))
      throw new OutstandingLimitError();
    return publishResult(await this.#request(frame, { state: options.state }));
  }

  /** Resolves when there is a place for a request. A producer that does not wait for each ack waits for this instead. */
  capacity(): Promise<void> {
    return this.#requests.capacity();
  }

  /**
   * The messages, each once and in order, until the client stops, without those of groups that only handles are in. Every running
   * iteration gets every message. One that falls 30,000 or 32 MiB behind another throws a `MessagesDroppedError`.
   *
   * A page, or a client that has called `group`, `subscribe` or `watch`, need not read messages. It keeps that many for the next
   * iteration. If it has dropped some, or the previous client has stopped with them, that iteration throws the same error.
   */
  messages(): AsyncGenerator<Message, void> {
    return cancellable((signal) => this.#messages(signal));
  }

  /** Sends an event to the hub's event handler, and resolves when that has handled it. A reply arrives as a message. */
  async sendEvent(
    event: string,
    data: Payload,
    options: { metadata?: Metadata } & Api.StateOption = {},
  ): Promise<Api.PublishResult> {
    const frame: Upstream = {
      type: "event",
      event,
      ...content(data, options.metadata),
    };
    return publishResult(await this.#request(frame, { state: options.state }));
  }

  /** Calls the hub's event handler, and returns its response. After the code `InternalServerError`, the same id may be tried again. */
  async invoke(
    event: string,
    data: Payload,
    { id = randomId(), metadata, signal, state }: Api.InvokeOptions = {},
  ): Promise<Api.InvokeResult> {
    this.#checkRunning();
    signal?.throwIfAborted();
    const request = this.#requests.submit(
      {
        type: "invoke",
        target: "event",
        event,
        invocationId: id,
        ...content(data, metadata),
      },
      { state },
    );
    const cancel = () => {
      if (request.copies > 0)
        this.#sendOnce({ type: "cancelInvocation", invocationId: id });
      this.#requests.fail(request, signal?.reason);
    };
    signal?.addEventListener("abort", cancel);
    return invokeResult(
      await request.result.promise.finally(() =>
        signal?.removeEventListener("abort", cancel),
      ),
    );
  }

  /** Publishes messages, settles jobs and acknowledges an input in one step: all of it or nothing. */
  async transaction(
    build: (transaction: Api.Transaction) => unknown,
    { state }: Api.StateOption = {},
  ): Promise<Api.PublishResult> {
    const frame: Upstream & { type: "transaction" } = {
      type: "transaction",
      messages: [],
      settle: [],
    };
    const leases: Lease[] = [];
    let message: Message | undefined;
    const settle = (
      job: Job,
      outcome: "complete" | "abandon" | "deadLetter",
      options?: AbandonOptions,
    ) => {
      const lease = this.#subscriptions.leaseOf(job);
      leases.push(lease);
      frame.settle.push(lease.settlement(outcome, options));
    };
    const building = build({
      publish: (group, data, options = {}) =>
        void frame.messages.push(this.#message(group, data, options)),
      processed(input) {
        if (message) throw new TypeError("a transaction has at most one input");
        message = input;
      },
      complete: (job) => settle(job, "complete"),
      abandon: (job, options) => settle(job, "abandon", options),
      deadLetter: (job, options) => settle(job, "deadLetter", options),
    });
    if (building instanceof Promise) await building;
    if (message && frame.messages.length + frame.settle.length === 0) {
      await message.processed({ state });
      return { duplicate: false };
    }

    const input = message && this.#inbox.reserve(message);
    try {
      const turn = input && this.#inbox.waitForTurn(input);
      if (turn) await turn;
      // The input of a lost session can't be acknowledged, and won't come again either.
      if (input && this.#inbox.isCurrent(input))
        frame.sequenceId = input.sequenceId;
      const outcome = this.#request(frame, {
        state,
        isUrgent: leases.length > 0,
      });
      for (const lease of leases) lease.settleBy(outcome).catch(ignore);
      return publishResult(await outcome);
    } finally {
      if (input) input.isInTransaction = false;
      if (input && !this.#inbox.isCurrent(input)) void message?.processed();
    }
  }

  /** Starts a stream in a group, and resolves when the hub has stored the start. */
  async openStream(
    group: string,
    options: Api.StreamOptions = {},
  ): Promise<StreamWriter> {
    this.#checkRunning();
    await this.#restored;
    const {
      id = randomId(),
      idleTimeoutMs,
      noEcho,
      ttlSeconds,
      metadata,
      job,
      state,
    } = options;
    const lease = job && this.#subscriptions.leaseOf(job);
    const stream = { streamId: id, idleTimeoutMs, ...lease?.names };
    const writer = await this.#streams.open(
      {
        type: "sendToGroup",
        group,
        noEcho,
        ttlSeconds,
        metadata: { ...metadata },
        stream,
      },
      id,
      state,
    );
    if (lease)
      writer.closed.then(
        () => lease.end(),
        (error) => lease.end(error),
      );
    return writer;
  }

  /**
   * Follows the members of a group with presence, without joining it. `onChange` is called with the first list and after each
   * change. `suffix` is that of the hub's presence rule. It may be called before `start`, and any number of times for a group.
   */
  async watch(
    group: string,
    onChange?: (presence: Presence) => void,
    { suffix = "!presence" } = {},
  ): Promise<Presence> {
    if (this.#stopped) throw new ClosedError("the client has stopped");
    this.#allowUnread();
    return this.#watchers.watch(group + suffix, (presence) =>
      this.#call(() => onChange?.(presence)),
    );
  }

  /** Becomes a worker of a durable subscription. Each job's lease is renewed until the job is settled. */
  subscribe(name: string, options: SubscribeOptions = {}): Subscription {
    this.#checkRunning();
    this.#allowUnread();
    return this.#subscriptions.subscribe(name, options);
  }

  /** An application that acknowledges messages itself has declared that it reads them. */
  #allowUnread(): void {
    if (this.#settings.acknowledge === "received") this.#inbox.allowUnread();
  }

  async *#messages(signal: AbortSignal): AsyncGenerator<Message, void> {
    for await (const message of this.#inbox.read(signal)) {
      if (this.#settings.acknowledge === "received") void message.processed();
      yield message;
    }
  }

  #checkRunning(): void {
    if (!this.#restored)
      throw new ClosedError("the client has not been started");
    if (this.#stopped) throw new ClosedError("the client has stopped");
  }

  #request(frame: Upstream, options?: SubmitOptions): Promise<Response> {
    this.#checkRunning();
    return this.#requests.submit(frame, options).result.promise;
  }

  /** Sends a frame that is not worth repeating. */
  #sendOnce(frame: Upstream): void {
    if (this.#isAttached) this.#connection.send(frame);
  }

  #acknowledge(sequenceId: number): void {
    if (sequenceId > 0) this.#sendOnce({ type: "sequenceAck", sequenceId });
  }

  #publishFrame(
    group: string,
    data: Payload,
    options: Api.PublishOptions,
  ): Upstream {
    return { type: "sendToGroup", ...this.#message(group, data, options) };
  }

  #message(
    group: string,
    data: Payload,
    { id, ...options }: Api.PublishOptions,
  ): Publish {
    if (id !== undefined) {
      check(id !== "", "a message id must not be empty");
      // Forwarded metadata may have an id in another spelling, which the gateway could use instead.
      const others = Object.entries(options.metadata ?? {}).filter(
        ([key]) => !this.#isIdKey(key),
      );
      options.metadata = Object.fromEntries([
        ...others,
        [this.#settings.messageIdKey, id],
      ]);
    }
    return publish(group, data, options);
  }

  #isIdKey(key: string): boolean {
    return key.toLowerCase() === this.#settings.messageIdKey.toLowerCase();
  }

  async #restore(): Promise<Omit<Api.StartResult, "resumed">> {
    const stored = await this.#keepIfOwn(await this.#journal.open());
    // It is read only now, because until the store was locked, another process could have advanced it.
    const watermark = await this.#settings.watermark?.();
    // If it were ignored, as that of another session is, messages would be processed twice.
    if (watermark && !isWatermark(watermark))
      throw new TypeError(
        "watermark must return a message's watermark, or nothing",
      );
    this.#session = stored.get<Session>(SESSION_KEY);
    if (this.#session && this.#url) this.#moveSession(this.#session, this.#url);
    const isAhead =
      this.#session !== undefined &&
      this.#inbox.restore(this.#session.connectionId, stored, watermark);
    const requests = this.#requests.restore(
      stored,
      this.#session !== undefined,
    );
    const withInput = requests.find(
      ({ frame }) =>
        frame.type === "transaction" && frame.sequenceId !== undefined,
    );
    const streams = this.#streams.restore(stored, requests);
    this.#groups.restore(stored, requests, isAhead || withInput !== undefined);
    this.#subscriptions.restore(stored);
    this.#hasLostOrphans = stored.get(ORPHANS_KEY) === true;
    if (withInput) this.#inbox.holdUntil(withInput.result.promise);
    const pending = requests.map(({ frame, result }) => ({
      ...this.#describe(frame),
      result: optional(
        result.promise.then((response) => ({
          ...publishResult(response),
          ...invokeResult(response),
        })),
      ),
    }));
    return { state: stored.get(STATE_KEY), pending, streams };
  }

  /** Returns the store's content if it is of the hub and user that `getUrl` names. Otherwise it drops it, and ends its session. */
  async #keepIfOwn(stored: Stored): Promise<Stored> {
    const owner = stored.get<string>(OWNER_KEY);
    // Requests can be stored before `getUrl` has said whose they are.
    if (stored.keys.length === 0) this.#journal.set(OWNER_KEY, NOBODY);
    if (owner === undefined) return stored;
    try {
      await this.#awaitUrl();
    } catch (error) {
      // A client that is stopping gives out nothing, and still has to end the session or keep it.
      if (!this.#stopped) throw error;
    }
    this.#isUrlUnused = true;
    if (!this.#url || this.#url.owner === owner) return stored;
    const session = stored.get<Session>(SESSION_KEY);
    if (session) void this.#endSession(session);
    for (const key of stored.keys) this.#journal.set(key, undefined);
    this.#journal.set(OWNER_KEY, this.#url.owner);
    return new Stored();
  }

  /** Calls `getUrl` until it answers. Rejects as `start` does, if the client is stopped or the URL is invalid. */
  async #awaitUrl(): Promise<void> {
    const failed = this.#started.promise;
    for (let failures = 0; !this.#stopped; failures++) {
      const asked = this.#freshUrl().catch((error: Error) => error);
      const outcome = await within(
        URL_TIMEOUTS * this.#settings.responseTimeoutMs,
        Promise.race([asked, failed]),
      );
      if (this.#url) return;
      this.#emit(
        "error",
        (outcome as Error | undefined) ?? new Error(URL_IS_LATE),
      );
      await within(backoff(failures), failed);
    }
  }

  #stop(keep: boolean): Promise<void> {
    if (this.#stopped) return this.#stopped;
    const error = new ClosedError("the client has stopped");
    const ready = deferred();
    const closed = this.#journal.closeAfter(ready.promise);
    const stopped = deferred();
    this.#stopped = stopped.promise;
    this.#started.reject(error);
    globalThis.removeEventListener?.("pagehide", this.#onPageHide);
    const stop = async () => {
      // While the store is being read, its content is not known. Without jobs, all happens at once, since a page may be unloading.
      if (!this.#hasStarted) await this.#restored;
      const canAbandon =
        !keep && this.#isAttached && this.#subscriptions.isWorking;
      if (canAbandon)
        await within(
          this.#settings.responseTimeoutMs,
          this.#subscriptions.abandonAll(error),
        );
      const disconnected = this.#disconnect(keep);
      this.#inbox.close();
      this.#subscriptions.close(error);
      this.#requests.close(error, keep);
      this.#streams.closeAll(error, keep);
      this.#groups.close(keep);
      if (!keep) this.#journal.set(SESSION_KEY, (this.#session = undefined));
      ready.resolve();
      await disconnected;
      await closed;
    };
    stop().then(stopped.resolve, stopped.reject);
    this.#setStatus("closed");
    return stopped.promise;
  }

  async #disconnect(keep: boolean): Promise<void> {
    const ended =
      !keep &&
      !this.#isAttached &&
      this.#session &&
      this.#endSession(this.#session);
    this.#acknowledge(this.#inbox.storedId);
    this.#isOver = true;
    this.#isAttached = false;
    await Promise.all([
      this.#connection.stop(keep ? CLOSE_TO_RESUME : CLOSE_NORMAL),
      ended,
    ]);
  }

  #endSession(session: Session): Promise<void> {
    return this.#connection
      .endSession(resumeUrlOf(session).href, CODECS[session.protocol])
      .catch(ignore);
  }

  /** Nobody can resume a session whose store ends with the page, and it would stay in its groups until it expires. */
  readonly #onPageHide = (): void => {
    if (this.#settings.store.isVolatile) this.#connection.hangUp();
  };

  #target(failures: number): Target {
    const session = this.#session;
    this.#isUrlFresh =
      !session || failures % RESUMES_PER_URL === RESUMES_PER_URL - 1;
    const url = session ? this.#resumeUrl(session) : this.#openingUrl(failures);
    this.#isUrlUnused = false;
    return {
      url,
      codec: CODECS[session?.protocol ?? this.#settings.protocol],
      isResume: session !== undefined,
    };
  }

  async #openingUrl(failures: number): Promise<string> {
    const attempt = this.#tokenRewind;
    attempt.rewind = undefined;
    const { url, groups, owner, isExpired } =
      this.#isUrlUnused && this.#url ? this.#url : await this.#freshUrl();
    // A browser hides the gateway's refusal. The token is tried all the same, because the clock may be wrong.
    if (isExpired && failures > 0 && isPage())
      this.#emit(
        "error",
        new Error("getUrl has returned a token that has expired"),
      );
    if (!this.#session) this.#journal.set(OWNER_KEY, owner);
    attempt.rewind = this.#groups.rewindOfToken(
      this.#hasStarted ? groups : [],
      attempt.attempts,
    );
    if (this.#hasStarted) attempt.attempts++;
    if (attempt.rewind) url.searchParams.set("oncewire_rewind", attempt.rewind);
    return url.href;
  }

  async #resumeUrl(session: Session): Promise<string> {
    if (this.#isUrlFresh) {
      // A resume needs no token, so the session must not expire while the application's server hangs.
      const moved = this.#freshUrl().then((url) =>
        this.#moveSession(session, url),
      );
      await within(this.#settings.responseTimeoutMs, moved);
    }
    const url = resumeUrlOf(session);
    url.searchParams.set("oncewire_sequence", String(this.#inbox.storedId));
    // It lets the gateway notice that its log was rolled back. New messages would otherwise be dropped here as redeliveries.
    url.searchParams.set("oncewire_received", String(this.#inbox.receivedId));
    // This client keeps its ack ids, so the retry guard could only mistake a new message for a retry.
    url.searchParams.set("oncewire_guard", "off");
    return url.href;
  }

  /** Follows a gateway to a new address. */
  #moveSession(session: Session, { endpoint }: ClientUrl): void {
    if (this.#session !== session || session.endpoint === endpoint) return;
    session.endpoint = endpoint;
    this.#journal.set(SESSION_KEY, session);
  }

  async #freshUrl(): Promise<ClientUrl> {
    const text = await urlTextOf(await this.#settings.getUrl());
    try {
      return (this.#url = parseClientUrl(text));
    } catch (error) {
      this.#started.reject(error);
      throw error;
    }
  }

  #onFrame(frame: Downstream, bytes: number): void {
    const repeat = frame.type === "message" && this.#inbox.isRedelivery(frame);
    this.#emit("frame", {
      direction: "received",
      frame:
        "reconnectionToken" in frame
          ? { ...frame, reconnectionToken: "" }
          : frame,
      repeat,
    });
    if (this.#isOver) return;
    switch (frame.type) {
      case "message":
        if (!repeat) this.#waiting.push({ frame, bytes });
        return this.#routeWaiting();
      case "ack":
        this.#requests.onAck(frame.ackId, frame);
        return this.#routeWaiting();
      case "invokeResponse":
        return this.#onInvokeResponse(frame.invocationId, frame);
      case "streamAck":
      case "streamNack":
      case "streamClosed":
        return this.#streams.onFrame(frame);
      case "system":
        if (frame.event === "connected") this.#onConnected(frame);
        if (frame.event === "disconnected")
          this.#farewell = frame.message ?? "";
        if (frame.event === "unsubscribed")
          this.#subscriptions.onUnsubscribed(frame.subscription, frame.error);
    }
  }

  #routeWaiting(): void {
    while (
      this.#waiting[0] &&
      !this.#isOver &&
      !this.#groups.awaitsAck(this.#waiting[0].frame)
    ) {
      const { frame, bytes } = this.#waiting.shift()!;
      if (!this.#inbox.isRedelivery(frame)) this.#onMessage(frame, bytes);
    }
  }

  #onMessage(frame: MessageFrame, bytes: number): void {
    if (frame.delivery) {
      this.#inbox.onRouted(frame, bytes);
      this.#subscriptions.onDelivery(this.#envelope(frame), frame.delivery);
    } else {
      const storeCursor = this.#groups.route(frame, bytes);
      this.#inbox.onRouted(frame, bytes, storeCursor);
    }
    this.#inbox.passUnread();
  }

  /** Each call with this id gets a response of its own. A mismatch is answered at once, so it belongs to a later call. */
  #onInvokeResponse(id: string, response: Response): void {
    const calls = this.#requests
      .filter((frame) => frame.type === "invoke" && frame.invocationId === id)
      .filter(({ phase }) => phase === "sent");
    const differs = ({ frame }: Request) =>
      JSON.stringify(frame) !== JSON.stringify(calls[0]?.frame);
    const call =
      (response.error?.name === "PayloadMismatch" && calls.find(differs)) ||
      calls[0];
    if (call) this.#requests.finish(call, response);
  }

  #onOutcome(request: Request, response: Response): void {
    const { frame } = request;
    if (!response.error) {
      this.#groups.onPosition(response.position);
      if (frame.type === "transaction" && frame.sequenceId !== undefined)
        this.#inbox.onCommitted(frame.sequenceId);
    }
    this.#groups.onOutcome(
      request,
      response,
      this.#waiting.at(-1)?.frame.sequenceId ?? this.#inbox.receivedId,
    );
    this.#streams.onOutcome(request, response);
  }

  #onConnected(frame: ConnectedFrame): void {
    // A resumed session that publishes streams is greeted again.
    if (this.#session) return;
    const { connectionId, reconnectionToken, position, rewound, complete } =
      frame;
    const [url, userId] = [this.#url!, frame.userId || undefined];
    this.#session = {
      connectionId,
      reconnectionToken,
      userId,
      endpoint: url.endpoint,
      protocol: this.#settings.protocol,
    };
    this.#journal.set(SESSION_KEY, this.#session);
    // If a `connect` handler has chosen the user, such as by a cookie, the next page can't tell whether that is still the same.
    if (isPage() && userId !== url.userId) this.#journal.set(OWNER_KEY, NOBODY);
    this.#inbox.onSession(connectionId);
    // After `start`, the application joins its groups itself.
    if (!this.#hasStarted) this.#groups.clear();
    this.#groups.onNewSession(frame, url.groups, this.#tokenRewind.rewind);
    this.#tokenRewind = { attempts: 0 };
    this.#greeting = { position, rewound, complete };
    this.#sessionStored = this.#journal.flush();
    this.#attach();
  }

  /** Starts using a socket that has the session. A request may be sent only in a session that a restart would resume. */
  #attach(): void {
    const [socketCount, stored] = [this.#socketCount, this.#sessionStored];
    if (stored) {
      const retry = () => {
        if (this.#sessionStored === stored) this.#sessionStored = undefined;
        if (socketCount === this.#socketCount) this.#attach();
      };
      return void stored.then(retry, ignore);
    }
    if (this.#isOver || !this.#session) return;
    const { connectionId, userId } = this.#session;
    this.#userId = userId;
    const event = {
      ...this.#greeting,
      connectionId,
      userId,
      resumed: !this.#greeting,
    };
    this.#greeting = undefined;
    this.#isAttached = this.#hasStarted = true;
    this.#started.resolve(event.resumed);
    this.#subscriptions.attach();
    this.#setStatus("connected");
    this.#emit("connected", event);
    this.#groups.onAttached(this.#hasLostOrphans && event.resumed);
    if (this.#hasLostOrphans) this.#journal.set(ORPHANS_KEY, undefined);
    this.#hasLostOrphans = false;
    this.#acknowledge(this.#inbox.storedId);
    this.#requests.attach();
  }

  #onSocketEnd({ code, reason, status }: SocketEnd): void {
    reason = this.#farewell || reason;
    this.#farewell = "";
    this.#socketCount++;
    this.#isAttached = false;
    // A resumed session sends them again.
    this.#waiting = [];
    this.#requests.detach();
    this.#subscriptions.detach();
    if (this.#hasStarted) this.#setStatus("reconnecting");
    this.#emit("disconnected", { code, reason });
    if (this.#stopped) return;
    if (code === CLOSE_SESSION_ENDED && this.#session)
      this.#onSessionLost(this.#session, reason);
    const isOwnUrl = this.#isUrlFresh && this.#tokenRewind.rewind === undefined;
    const isFinal =
      isOwnUrl &&
      status !== undefined &&
      status >= 400 &&
      status < 500 &&
      status !== 408 &&
      status !== 429;
    if (isFinal && this.#hasStarted)
      this.#emit("error", new HandshakeError(status, reason));
    else if (isFinal) this.#started.reject(new HandshakeError(status, reason));
    else if (
      !this.#hasStarted &&
      this.#socketCount === 1 &&
      code !== CLOSE_SESSION_ENDED &&
      !this.#listeners.get("disconnected")?.size
    ) {
      // With a wrong address, `start` would otherwise wait in silence.
      console.warn(
        `oncewire-client: can't connect, and keeps trying: ${reason || `close code ${code}`}`,
      );
    }
  }

  #onSessionLost({ connectionId }: Session, reason: string): void {
    this.#journal.set(SESSION_KEY, (this.#session = undefined));
    const unknown = this.#requests
      .onSessionLost()
      .map(({ frame }) => this.#describe(frame));
    const dropped = this.#inbox.onSessionLost();
    const groups = this.#groups.names;
    this.#groups.onSessionLost(dropped > 0);
    this.#streams.closeAll(new SessionLostError());
    this.#watchers.onSessionLost();
    // The store is written only after this function, so a crash can repeat the event but can't suppress it.
    this.#emit("sessionLost", {
      connectionId,
      reason,
      unknown,
      groups,
      dropped,
    });
  }

  #groupMessage(frame: MessageFrame): GroupMessage {
    return {
      ...this.#envelope(frame),
      revision: frame.revision,
      stream: frame.stream,
      position: this.#groups.positionOf(frame),
    };
  }

  #envelope(
    frame: Content & { group?: string; fromUserId?: string | null },
  ): Envelope {
    const { group, fromUserId, metadata = {} } = frame;
    const id = Object.entries(metadata).find(([key]) =>
      this.#isIdKey(key),
    )?.[1];
    return {
      group,
      data: toPayload(frame),
      metadata,
      id,
      fromUserId: fromUserId ?? undefined,
    };
  }

  #describe(frame: Upstream): Api.RequestInfo {
    const message = (content: Content & { group?: string }) => {
      const { group, data, metadata, id } = this.#envelope(content);
      return { group, data, metadata, id };
    };
    const streamId = streamIdOf(frame);
    if (streamId !== undefined)
      return {
        type: "stream",
        id: streamId,
        data: frame.type === "streamData" ? toPayload(frame) : undefined,
      };
    switch (frame.type) {
      case "sendToGroup":
        return { type: "publish", ...message(frame) };
      case "transaction":
        return {
          type: "transaction",
          messages: frame.messages.map((item) => ({
            type: "publish",
            ...message(item),
          })),
        };
      case "event":
        return { type: "event", event: frame.event, ...message(frame) };
      case "invoke":
        return {
          type: "invoke",
          event: frame.event,
          ...message(frame),
          id: frame.invocationId,
        };
      case "joinGroup":
      case "leaveGroup":
        return {
          type: frame.type === "joinGroup" ? "join" : "leave",
          group: frame.group,
        };
      default:
        return {
          type: "settle",
          id: "delivery" in frame ? frame.delivery : undefined,
        };
    }
  }

  #setStatus(status: Api.Status): void {
    if (this.#status !== status && this.#status !== "closed")
      this.#emit("status", (this.#status = status));
  }

  #emit<Name extends keyof Api.ClientEvents>(
    name: Name,
    event: Api.ClientEvents[Name],
  ): void {
    const listeners = this.#listeners.get(name);
    if (name === "error" && !listeners?.size)
      console.error("oncewire-client:", event);
    for (const listener of listeners ?? [])
      this.#call(() => listener(event), name === "error");
  }

  /** Calls the application. Its exception must not leave a frame half handled. */
  #call(callback: () => void, isErrorListener = false): void {
    try {
      callback();
    } catch (error) {
      if (isErrorListener) console.error("oncewire-client:", error);
      else this.#emit("error", error as Error);
    }
  }
}

function withDefaults(options: Api.ClientOptions): Settings {
  const {
    store = memoryStore(),
    acknowledge = "received",
    maxOutstanding = 100,
    protocol = "json",
    messageIdKey = "oncewire-message-id",
    messageBytesMax = 1024 * 1024,
    responseTimeoutMs = 5_000,
  } = options;
  const rules: [boolean, string][] = [
    [typeof options.getUrl === "function", "getUrl must be a function"],
    [
      ["received", "processed"].includes(acknowledge),
      'acknowledge must be "received" or "processed"',
    ],
    [
      !options.watermark || typeof options.watermark === "function",
      "watermark must be a function",
    ],
    [
      !options.watermark || acknowledge === "processed",
      'watermark needs acknowledge: "processed"',
    ],
    [
      Number.isInteger(maxOutstanding) &&
        maxOutstanding >= 1 &&
        maxOutstanding <= OUTSTANDING_MAX,
      `maxOutstanding must be 1 to ${OUTSTANDING_MAX}`,
    ],
    [Object.hasOwn(CODECS, protocol), 'protocol must be "json" or "protobuf"'],
    [
      messageBytesMax > 0 &&
        responseTimeoutMs > 0 &&
        responseTimeoutMs < 2 ** 31,
      "messageBytesMax and responseTimeoutMs must be positive",
    ],
  ];
  for (const [holds, rule] of rules) if (!holds) throw new TypeError(rule);
  return {
    ...options,
    store,
    acknowledge,
    maxOutstanding,
    protocol,
    messageIdKey,
    messageBytesMax,
    responseTimeoutMs,
  };
}

function resumeUrlOf({
  endpoint,
  connectionId,
  reconnectionToken,
}: Session): URL {
  const url = new URL(endpoint);
  url.searchParams.set("awps_connection_id", connectionId);
  url.searchParams.set("awps_reconnection_token", reconnectionToken);
  return url;
}

function content(data: Payload, metadata: Metadata | undefined): Content {
  return {
    ...toContent(data),
    metadata: metadata ? { ...metadata } : undefined,
  };
}

function publish(
  group: string,
  data: Payload,
  { metadata, noEcho, ttlSeconds }: Api.MessageOptions,
): Publish {
  return { group, ...content(data, metadata), noEcho, ttlSeconds };
}

function publishResult({
  duplicate = false,
  position,
}: Response): Api.PublishResult {
  return position === undefined ? { duplicate } : { duplicate, position };
}

function invokeResult(response: Response): Api.InvokeResult {
  const { data, metadata = {}, duplicate = false } = response;
  return {
    data: data === undefined ? undefined : toPayload(response),
    metadata,
    duplicate,
  };
}

function byteLength(encoded: string | Uint8Array): number {
  return (
    typeof encoded === "string" ? new TextEncoder().encode(encoded) : encoded
  ).length;
}
