/**
 * The client: its public methods, and the life of its session from the start to
 * the stop.
 */
import { checkOptions, checkRewind } from "./base/arguments.js";
import {
  cancellable,
  deferred,
  ignore,
  isThenable,
  optional,
  within,
} from "./base/async.js";
import {
  AccessDeniedError,
  ClosedError,
  HandshakeError,
  OutstandingLimitError,
  SessionLostError,
} from "./base/errors.js";
import { byteLength, randomId } from "./base/host.js";
import { Events } from "./events.js";
import { type Group, openGroup } from "./groups/group.js";
import { Groups, type GroupsOwner } from "./groups/groups.js";
import { Inbox, type Message, ORPHANS_KEY } from "./groups/inbox.js";
import type { JoinOptions } from "./groups/join.js";
import { JoinRetries } from "./groups/join_retries.js";
import { type Presence, Watchers } from "./groups/presence.js";
import { parseWatermark } from "./groups/watermark.js";
import { invoke } from "./invocation.js";
import { type ClientUrl, isPage } from "./link/client_url.js";
import {
  Connection,
  type ConnectionOwner,
  isRefusal,
  type SocketEnd,
} from "./link/connection.js";
import { Renewal } from "./link/renewal.js";
import { Session } from "./link/session.js";
import { Urls } from "./link/urls.js";
import type * as Api from "./options.js";
import { MESSAGE_OPTIONS, publishRequest } from "./publish.js";
import { Reporter } from "./reporter.js";
import type { Request, SubmitOptions } from "./requests/request.js";
import { Requests, STATE_KEY } from "./requests/requests.js";
import { Tombstones } from "./requests/tombstones.js";
import { Router } from "./router.js";
import { type Settings, settingsOf } from "./settings.js";
import { Journal } from "./stores/journal.js";
import { pump } from "./streams/stream_pump.js";
import type { StreamSource } from "./streams/stream_source.js";
import { Streams, type StreamWriter } from "./streams/streams.js";
import { commit, newDraft } from "./transaction.js";
import {
  contentOf,
  invokeResult,
  publishResult,
  toRequestInfo,
} from "./translator.js";
import type {
  ConnectedFrame,
  Downstream,
  Metadata,
  Response,
  Tombstone,
  Upstream,
} from "./wire/frames.js";
import type { Payload } from "./wire/payload.js";
import {
  CLOSE_NORMAL,
  CLOSE_SESSION_ENDED,
  CLOSE_TO_RESUME,
  CLOSE_TOKEN_REFUSED,
} from "./wire/socket.js";
import { checkGrace } from "./workers/lease.js";
import { subscriptionOf } from "./workers/loop.js";
import {
  type SubscribeOptions,
  type Subscription,
  Subscriptions,
} from "./workers/subscriptions.js";
import { type JobHandler, work, type WorkOptions } from "./workers/work.js";

/**
 * Sends and receives real-time messages over a WebSocket to the gateway, which
 * is the Oncewire server.
 *
 * The client has a *session*: a connection that survives dropped WebSockets and
 * restarts of the gateway. With the option {@link ClientOptions.store | store},
 * the session also survives a reload or a restart of your application.
 *
 * Calls such as `publish` and `join` are *requests*. The client sends requests
 * in the order of your calls. A request's promise waits for the gateway's final
 * answer, however many reconnects that takes, so don't write a retry loop. The
 * promise of a publish even outlasts a lost session. A request can reject with
 * these errors:
 *
 * - {@link RefusedError}: the request has failed.
 * - {@link ClosedError}: the client is not running.
 * - {@link OutcomeUnknownError}, such as a {@link SessionLostError}: the
 *   request may or may not have taken effect.
 * - {@link AccessDeniedError}: `getUrl` has denied access.
 * - `TypeError`: you have passed an unknown option.
 *
 * @example
 * ```ts
 * import { OncewireClient } from "oncewire-client";
 *
 * const client = new OncewireClient({
 *   getUrl: () => fetch("/api/url", { method: "POST" }),
 * });
 * client.on("gap", ({ group }) => console.log("reload", group ?? "inbox"));
 * await client.start();
 * for await (const message of client.group("lobby")) {
 *   console.log(message.data.text);
 * }
 * ```
 */
export class OncewireClient {
  /**
   * Keeps Vue from making a proxy, which would lack the private members.
   *
   * @internal
   */
  readonly [Symbol.toStringTag] = "OncewireClient";
  readonly #settings: Settings;
  readonly #events = new Events();
  readonly #reporter = new Reporter(this.#events);
  readonly #journal: Journal;
  readonly #connection: Connection;
  readonly #session: Session;
  readonly #renewal: Renewal;
  readonly #urls: Urls;
  readonly #requests: Requests;
  readonly #tombstones: Tombstones;
  readonly #inbox: Inbox;
  readonly #groups: Groups;
  readonly #joinRetries: JoinRetries;
  readonly #watchers: Watchers;
  readonly #streams: Streams;
  readonly #subscriptions: Subscriptions;
  readonly #router: Router;
  /** Resolves when the store has been read. */
  #restored: Promise<unknown> | undefined;
  /**
   * Resolves when the first session has a socket, to whether it was resumed.
   */
  readonly #started = deferred<boolean>();
  #hasStarted = false;
  #stopped: Promise<void> | undefined;
  /** True once a stopping client has no more use for its socket. */
  #isOver = false;
  /** Set if `getUrl` has stopped the client. */
  #denial: AccessDeniedError | undefined;
  #userId: string | undefined;
  /** Set until the application has been told of a new session. */
  #greeting: Api.JoinResult | undefined;
  /**
   * Counts the sockets that have ended, so that a late callback can tell
   * whether its socket is still the current one.
   */
  #socketCount = 0;
  #isAttached = false;

  /**
   * Creates a client, which does not connect until you call {@link start}.
   *
   * @throws `TypeError` if an option is invalid.
   */
  constructor(options: Api.ClientOptions) {
    const settings = settingsOf(options);
    const onError = (error: Error) => this.#events.emit("error", error);
    const journal = new Journal(settings.store, onError);
    this.#settings = settings;
    this.#journal = journal;
    this.#connection = this.#newConnection();
    this.#session = new Session(journal, this.#connection, settings.protocol);
    this.#renewal = this.#newRenewal();
    this.#urls = this.#newUrls();
    this.#requests = new Requests(
      journal,
      {
        send: (frame, isRepeat) => this.#connection.send(frame, isRepeat),
        measure: (frame) => byteLength(this.#session.codec.encode(frame)),
        messageBytesMax: () => this.#session.messageBytesMax,
        intercept: (request, response) =>
          this.#joinRetries.intercept(request, response),
        onOutcome: (request, response) => this.#onOutcome(request, response),
      },
      settings.maxOutstanding,
    );
    this.#tombstones = new Tombstones(this.#session, this.#requests);
    this.#inbox = new Inbox(journal, {
      acknowledge: (sequenceId) => this.#acknowledge(sequenceId),
      onBacklog: (backlog) => this.#events.emit("backlog", backlog),
      clientId: () => this.#session.clientId,
      onSkipped: (places) => this.#groups.skipTo(places),
      onDropped: () => this.#groups.onMessagesDropped(),
    });
    this.#groups = this.#newGroups();
    this.#joinRetries = new JoinRetries(
      this.#requests,
      this.#groups,
      this.#renewal,
    );
    this.#watchers = new Watchers(this.#groups);
    this.#streams = new Streams(journal, this.#requests, (frame) =>
      this.#sendOnce(frame),
    );
    this.#subscriptions = new Subscriptions(journal, this.#requests, onError);
    this.#router = new Router({
      requests: this.#requests,
      inbox: this.#inbox,
      groups: this.#groups,
      streams: this.#streams,
      subscriptions: this.#subscriptions,
    });
  }

  /** The state of the connection. The event `status` reports each change. */
  get status(): Api.Status {
    return this.#reporter.status;
  }

  /**
   * The id of the session, which stays the same while the client reconnects. It
   * is `undefined` while the client has no session.
   */
  get connectionId(): string | undefined {
    return this.#session.current?.connectionId;
  }

  /**
   * The user id of the current session, or of the last session while there is
   * none. It is `undefined` before the client has connected, and for an
   * anonymous client.
   */
  get userId(): string | undefined {
    return this.#userId;
  }

  /**
   * The number of requests that the client has stored or sent, and that have no
   * final answer yet.
   */
  get outstanding(): number {
    return this.#requests.outstanding.length;
  }

  /**
   * Adds a listener for one of the {@link ClientEvents}. Add your listeners
   * before you call `start`, because `start` already emits events.
   *
   * Messages are not events. Read them with {@link group} or {@link messages}.
   *
   * @returns A function that removes the listener.
   *
   * @throws `TypeError` if there is no event with this name.
   *
   * @example
   * ```ts
   * const remove = client.on("status", (status) => console.log(status));
   * // Later, when you no longer need the listener:
   * remove();
   * ```
   */
  on<Name extends keyof Api.ClientEvents>(
    name: Name,
    listener: (event: Api.ClientEvents[Name]) => void,
  ): () => void {
    return this.#events.on(name, listener);
  }

  /**
   * Connects to the gateway, and resolves when the client is connected. You can
   * start a client only once.
   *
   * If the client's store has a session for the same hub and user as the URL
   * from `getUrl`, the client resumes that session. Otherwise, the client opens
   * a new session. `start` keeps trying while the gateway is unreachable. If
   * another client with the same store is stopping, `start` waits for that
   * client.
   *
   * `start` rejects with one of these errors:
   *
   * - {@link StoreError} if the client's store is unusable.
   * - {@link HandshakeError} if the gateway refuses the URL. In a browser,
   *   `start` keeps trying instead.
   * - {@link AccessDeniedError} if `getUrl` denies access.
   * - `TypeError` if `getUrl` or `watermark` returns something invalid.
   * - The error that `getUrl` has thrown, if an invalid URL caused that error.
   * - {@link ClosedError} if you stop the client first, or start it twice.
   *
   * @example
   * ```ts
   * const { resumed } = await client.start();
   * console.log(resumed ? "resumed the stored session" : "new session");
   * ```
   */
  async start(): Promise<Api.StartResult> {
    if (this.#restored || this.#stopped) {
      throw new ClosedError("a client can be started only once");
    }
    try {
      const restoring = this.#restore();
      this.#restored = restoring.catch(ignore);
      this.#reporter.setStatus("connecting");
      this.#renewal.start();
      if (isPage()) this.#allowUnread();
      globalThis.addEventListener?.("pagehide", this.#onPageHide, true);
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
   * Stops the client, but keeps the session and the unanswered requests in the
   * client's store. The next client with that store can resume the session
   * within the gateway's `session_retention_seconds` (60 by default). Running
   * jobs are treated as in {@link close}.
   *
   * @example
   * ```ts
   * process.once("SIGTERM", () => client.suspend());
   * ```
   */
  suspend(options: Api.CloseOptions = {}): Promise<void> {
    return this.#stopAfterJobs(true, options);
  }

  /**
   * Stops the client and ends its session, for example when the user logs out.
   * Running jobs first get their grace time to finish, and the client releases
   * the jobs that have not begun.
   *
   * Unanswered requests are rejected and forgotten, so wait for them before you
   * close. There is one exception, if you gave the client a `store`. If an
   * unanswered request has the option `state`, or is a transaction that calls
   * `processed`, `close` acts like {@link suspend}. The next client with the
   * same store then finishes the requests.
   *
   * If a handler of `work` ignores its job's aborted signal, `close` resolves
   * after 2 more seconds. The client then keeps the job's lease, and stops when
   * the handler stops.
   *
   * @example
   * ```ts
   * await client.publish("lobby", { text: "goodbye" });
   * await client.close();
   * ```
   */
  close(options: Api.CloseOptions = {}): Promise<void> {
    return this.#stopAfterJobs(false, options);
  }

  /**
   * Joins a group (a channel or room), and returns a *handle*: an object from
   * which you read the group's messages with `for await`.
   *
   * You can call `group` before `start`, and several times for the same group.
   * If the gateway refuses the join, the handle's loop throws. Handles are not
   * saved in the client's store. After a restart, call `group` again, and pass
   * `rewind` to get earlier messages. Without `rewind`, a client with a
   * `fileStore` then reports a gap.
   *
   * @typeParam Json - The type that you expect in `message.data.json`.
   *
   * @throws {@link RefusedError} if an argument has the wrong type.
   * @throws `TypeError` if you have called `join` for this group and have not
   * left it, or if the client has `acknowledge: "processed"`.
   *
   * @example
   * ```ts
   * const orders = client.group<{ id: number }>("orders", { rewind: 20 });
   * for await (const message of orders) {
   *   console.log(message.data.json?.id);
   * }
   * ```
   */
  group<Json = any>(name: string, options: JoinOptions = {}): Group<Json> {
    checkOptions(options, ["rewind", "metadata"]);
    if (this.#settings.acknowledge === "processed") {
      throw new TypeError(
        'with acknowledge: "processed", use join() and messages()',
      );
    }
    this.#allowUnread();
    if (this.#groups.hasHandles(name)) this.#reporter.onGroupOpenedAgain(name);
    return openGroup(this.#groups, name, options, (frame, gaps) =>
      this.#router.toGroupMessage(frame, gaps),
    );
  }

  /**
   * Joins a group whose messages you want to read with {@link messages}. To
   * read a group in a loop of its own, call {@link OncewireClient.group}
   * instead.
   *
   * If the session is already a member and you pass `rewind`, you get those
   * earlier messages again.
   *
   * @throws `TypeError` while the group has an open handle from `client.group`,
   * or if a client with `acknowledge: "processed"` passes `rewind`.
   *
   * @example
   * ```ts
   * await client.join("orders");
   * for await (const message of client.messages()) {
   *   console.log(message.group, message.data.json);
   * }
   * ```
   */
  async join(
    group: string,
    options: JoinOptions = {},
  ): Promise<Api.JoinResult> {
    checkOptions(options, ["rewind", "metadata"]);
    checkRewind(options.rewind, this.#settings.acknowledge);
    this.#checkRunning();
    const { position, rewound, rewoundAfter, complete } =
      await this.#groups.join(group, options);
    return { position, rewound, rewoundAfter, complete };
  }

  /**
   * Leaves (unsubscribes from) a group that you have joined with {@link join}.
   * {@link messages} still yields the messages that arrived before the leave.
   *
   * @throws `TypeError` while the group has an open handle from
   * {@link OncewireClient.group}. Close the handle instead.
   *
   * @example
   * ```ts
   * await client.leave("orders");
   * ```
   */
  async leave(group: string): Promise<void> {
    this.#checkRunning();
    await this.#groups.leave(group);
  }

  /**
   * Publishes a message to a group, and resolves when the gateway has stored
   * the message. While the client is offline, it queues the message.
   *
   * If `maxOutstanding` requests are already unanswered, the call first waits
   * for room. For messages that soon become outdated, see the options `latest`
   * and `ttlSeconds`.
   *
   * @throws {@link RefusedError}, for example with the code `Forbidden` if the
   * token lacks the permission. {@link OncewireClient} lists the other errors
   * of a request.
   *
   * @example
   * ```ts
   * await client.publish("lobby", { text: "hello" });
   * await client.publish("orders", { json: { id: 7 } }, { id: "order-7" });
   * ```
   */
  async publish(
    group: string,
    data: Payload,
    options: Api.PublishOptions = {},
  ): Promise<Api.PublishResult> {
    const request = publishRequest(group, data, options);
    return publishResult(await this.#request(...request));
  }

  /**
   * Publishes like {@link publish}, but fails instead of waiting when too many
   * requests are unanswered.
   *
   * @throws {@link OutstandingLimitError} if the call would have to wait for
   * room. The client has then stored and sent nothing.
   *
   * @example
   * ```ts
   * await client.tryPublish("sensors", { json: { celsius: 21 } });
   * ```
   */
  async tryPublish(
    group: string,
    data: Payload,
    options: Api.PublishOptions = {},
  ): Promise<Api.PublishResult> {
    this.#checkRunning();
    const request = publishRequest(group, data, options);
    if (this.#requests.wouldWait(...request)) throw new OutstandingLimitError();
    return publishResult(await this.#request(...request));
  }

  /**
   * Resolves when the client has room for another request, as limited by
   * `maxOutstanding`. If you publish many messages without waiting for each
   * answer, wait for `capacity` before each publish (backpressure).
   *
   * @example
   * ```ts
   * const results = [];
   * for (let order = 1; order <= 1000; order++) {
   *   await client.capacity();
   *   results.push(client.publish("orders", { json: { order } }));
   * }
   * await Promise.all(results);
   * ```
   */
  capacity(): Promise<void> {
    return this.#requests.capacity();
  }

  /**
   * Yields the session's messages, each once and in order, until the client
   * stops. These include direct messages from your server, and the messages of
   * groups that {@link join} or the token has joined. Groups that you have
   * joined only with {@link group} are left out.
   *
   * If several loops run at once, each loop gets every message. A loop that
   * falls 30,000 messages or 32 MiB behind another loop throws a
   * {@link MessagesDroppedError}.
   *
   * A client in a browser does not have to call `messages`. Nor does a client
   * that has called `group`, `subscribe`, `work` or `watch`. Such a client
   * keeps up to 30,000 unread messages or 32 MiB for the next loop. That loop
   * throws a `MessagesDroppedError` if the client has dropped some messages, or
   * if the previous client with the same store stopped with such unread
   * messages. With `acknowledge: "processed"`, the client does not set unread
   * messages aside like this, so you must read them.
   *
   * With a `fileStore`, a message that your loop was handling at a crash comes
   * again. See {@link ClientOptions.acknowledge | acknowledge}.
   *
   * To learn of messages that the client has missed, listen for the event
   * {@link ClientEvents.gap | gap}.
   *
   * @example
   * ```ts
   * for await (const message of client.messages()) {
   *   console.log(message.group ?? "direct", message.data.text);
   * }
   * ```
   */
  messages<Json = any>(): AsyncGenerator<Message<Json>, void> {
    // The store, which may have gaps of the previous client, is read by then.
    this.#started.promise.then(
      () => this.#groups.gaps.onMessagesCalled(),
      ignore,
    );
    return cancellable((signal) => this.#messages(signal));
  }

  /**
   * Sends an event to the hub's event handler, which is a webhook in your
   * application. Resolves when the handler has handled the event.
   *
   * If the handler replies, the reply arrives as a message in {@link messages}.
   * To get the reply as the result, use {@link invoke}.
   *
   * @example
   * ```ts
   * await client.sendEvent("vote", { json: { option: 2 } });
   * ```
   */
  async sendEvent(
    event: string,
    data: Payload,
    options: {
      /** Strings that are sent to the event handler with the event. */
      metadata?: Metadata;
    } & Api.StateOption = {},
  ): Promise<Api.PublishResult> {
    checkOptions(options, ["metadata", "state"]);
    const frame: Upstream = {
      type: "event",
      event,
      ...contentOf(data, options.metadata),
    };
    return publishResult(await this.#request(frame, { state: options.state }));
  }

  /**
   * Calls the hub's event handler (a webhook in your application), and returns
   * the handler's response, as in a remote procedure call (RPC).
   *
   * @throws {@link RefusedError} if the call fails. After the code
   * `InternalServerError`, you may try again with the same `id`.
   *
   * @example
   * ```ts
   * const { data } = await client.invoke("getPrice", { text: "apple" });
   * console.log(data?.json);
   * ```
   */
  async invoke<Json = any>(
    event: string,
    data: Payload,
    options: Api.InvokeOptions = {},
  ): Promise<Api.InvokeResult<Json>> {
    checkOptions(options, ["id", "metadata", "signal", "state"]);
    this.#checkRunning();
    const sendOnce = (frame: Upstream) => this.#sendOnce(frame);
    return invoke(this.#requests, sendOnce, { event, data, options });
  }

  /**
   * Publishes messages, settles jobs and acknowledges one received message in a
   * single atomic step. Either all parts take effect, or none does.
   *
   * @param build - Adds the parts to the transaction. It may be `async`.
   *
   * @example
   * ```ts
   * await client.transaction((transaction) => {
   *   transaction.publish("orders", { json: { id: 7 } });
   *   transaction.publish("inbox.ada", { text: "Order 7 is placed." });
   * });
   * ```
   */
  async transaction(
    build: (transaction: Api.Transaction) => unknown,
    options: Api.StateOption = {},
  ): Promise<Api.PublishResult> {
    checkOptions(options, ["state"]);
    const { draft, transaction } = newDraft(this.#subscriptions);
    const building = build(transaction);
    if (isThenable(building)) await building;
    return commit(draft, options.state, this.#inbox, this.#submit.bind(this));
  }

  /**
   * Writes a whole stream to a group. A stream is a message that arrives in
   * parts, such as an AI model's answer. To write the parts one by one, use
   * {@link openStream}.
   *
   * If the source throws, the client aborts the stream, and the call rejects
   * with the source's error.
   *
   * @returns `true` if the stream is complete, or `false` if it was cancelled.
   *
   * @throws {@link RefusedError} if the gateway refuses the stream, or the
   * stream fails. For example, the code is `Stale` once the lease of
   * `options.job` has ended.
   *
   * @example
   * ```ts
   * const isComplete = await client.stream("chat", ["Hello, ", "world"]);
   * ```
   */
  async stream(
    group: string,
    source: StreamSource,
    options: Api.StreamOptions = {},
  ): Promise<boolean> {
    const lease = options.job && this.#subscriptions.leaseOf(options.job);
    return pump(this, group, source, options, lease);
  }

  /**
   * Starts a stream (a message that arrives in parts) in a group. Once the
   * stream is open, resolves to a writer for its parts.
   *
   * @throws {@link RefusedError} with the code `Cancelled` if somebody
   * cancelled the stream before it began.
   *
   * @example
   * ```ts
   * const writer = await client.openStream("chat");
   * await writer.write({ text: "Hello, " });
   * await writer.write({ text: "world" });
   * await writer.end();
   * ```
   */
  async openStream(
    group: string,
    options: Api.StreamOptions = {},
  ): Promise<StreamWriter> {
    checkOptions(options, ["id", "idleTimeoutMs", "job", ...MESSAGE_OPTIONS]);
    this.#checkRunning();
    await this.#restored;
    const {
      id = defaultStreamId(options.job),
      idleTimeoutMs,
      noEcho,
      ttlSeconds,
      metadata,
      job,
      state,
    } = options;
    const lease = job && this.#subscriptions.leaseOf(job);
    const stream = { streamId: id, idleTimeoutMs, ...lease?.names };
    const opening = this.#streams.open(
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
      lease,
    );
    lease?.streamBy(opening);
    return opening;
  }

  /**
   * Watches who is in a group (presence), without joining the group. The group
   * must have presence turned on in the gateway's configuration. The token needs
   * a role that allows watching, such as
   * `webpubsub.joinLeaveGroup.lobby!presence` for the group `lobby`.
   *
   * You can call `watch` before `start`, and several times for the same group.
   *
   * @param onChange - Is called with the first list of members, and after each
   * change.
   *
   * @example
   * ```ts
   * const presence = await client.watch("lobby", ({ members }) => {
   *   console.log(members.map((member) => member.userId));
   * });
   * // Later, to stop watching:
   * await presence.close();
   * ```
   */
  async watch(
    group: string,
    onChange?: (presence: Presence) => void,
  ): Promise<Presence> {
    if (this.#denial) throw this.#denial;
    if (this.#stopped) throw new ClosedError("the client has stopped");
    this.#allowUnread();
    return this.#watchers.watch(`${group}!presence`, (presence) =>
      this.#events.call(() => onChange?.(presence)),
    );
  }

  /**
   * Runs a worker, which calls `handler` for each job that it takes from the
   * job queue (subscription) `name`.
   *
   * The worker runs until SIGTERM, SIGINT, `options.signal` or {@link close}
   * stops it. The promise resolves when all handlers have stopped or are stuck.
   *
   * @throws {@link RefusedError} or {@link AccessDeniedError}, in the same
   * cases as a loop over a {@link Subscription}.
   * @throws {@link WorkerStuckError} if stuck handlers leave no room for
   * another job.
   *
   * @example
   * ```ts
   * await client.work("emails", async (job) => {
   *   console.log(`attempt ${job.attempt}: ${job.data.text}`);
   * });
   * ```
   */
  async work<Json = any>(
    name: string,
    handler: JobHandler<Json>,
    options: WorkOptions = {},
  ): Promise<void> {
    this.#checkRunning();
    this.#allowUnread();
    await work(this.#subscriptions, name, handler, options);
  }

  /**
   * Takes jobs from the job queue (subscription) `name`, for a loop of your
   * own. Unlike with {@link work}, you must settle each job yourself, for
   * example with `job.complete()`. To subscribe to a channel, use {@link group}
   * instead.
   *
   * The client extends each job's lease until you settle the job. SIGTERM and
   * SIGINT end the loop, unless your application has its own listener for them.
   *
   * @example
   * ```ts
   * for await (const job of client.subscribe("emails")) {
   *   console.log(job.data.text);
   *   await job.complete();
   * }
   * ```
   */
  subscribe<Json = any>(
    name: string,
    options: SubscribeOptions = {},
  ): Subscription<Json> {
    checkOptions(options, ["credit", "renewForSeconds", "worker"]);
    this.#checkRunning();
    this.#allowUnread();
    return subscriptionOf(this.#subscriptions.addWorker(name, options));
  }

  /**
   * An application that acknowledges messages itself has declared that it reads
   * them.
   */
  #allowUnread(): void {
    if (this.#settings.acknowledge === "received") this.#inbox.allowUnread();
  }

  async *#messages(signal: AbortSignal): AsyncGenerator<Message, void> {
    const { acknowledge, acknowledgesLate } = this.#settings;
    const messages = this.#inbox.read(signal, acknowledgesLate);
    const acknowledgesNow = acknowledge === "received" && !acknowledgesLate;
    for await (const message of messages) {
      if (acknowledgesNow) void message.processed();
      yield message;
    }
    if (this.#denial && !signal.aborted) throw this.#denial;
  }

  /**
   * Whether a new session continues the groups of the lost one. If `start` finds
   * it lost, only a consumer does. Others report gaps, and join as at the first start.
   */
  get #continuesGroups(): boolean {
    return this.#hasStarted || this.#settings.acknowledge === "processed";
  }

  #checkRunning(): void {
    if (!this.#restored) {
      throw new ClosedError("the client has not been started");
    }
    if (this.#denial) throw this.#denial;
    if (this.#stopped) throw new ClosedError("the client has stopped");
  }

  #request(frame: Upstream, options?: SubmitOptions): Promise<Response> {
    return this.#submit(frame, options).result.promise;
  }

  #submit(frame: Upstream, options?: SubmitOptions): Request {
    this.#checkRunning();
    return this.#requests.submit(frame, options);
  }

  /** Sends a frame that is not worth repeating. */
  #sendOnce(frame: Upstream): void {
    if (this.#isAttached) this.#connection.send(frame);
  }

  #acknowledge(sequenceId: number): void {
    if (sequenceId > 0) this.#sendOnce({ type: "sequenceAck", sequenceId });
  }

  async #restore(): Promise<Omit<Api.StartResult, "resumed">> {
    const content = await this.#journal.open();
    const stored = await this.#session.keepIfOwn(content, () =>
      this.#firstUrl(),
    );
    // It is read only now, because until the store was locked, another process
    // could have advanced it.
    const watermark = await this.#settings.watermark?.();
    // An invalid one must throw before anything has changed.
    if (watermark) parseWatermark(watermark);

    const url = this.#urls.latest;
    this.#session.restore(stored, url);
    if (url) this.#renewal.offer(url);
    const hasSession = this.#session.current !== undefined;
    this.#inbox.restore(stored, hasSession);
    const restored = this.#requests.restore(stored, hasSession);
    const streams = this.#streams.restore(stored, restored);
    // A page that reloads has lost what its handles had read, and loads it anew.
    if (this.#settings.store.isOnDisk) this.#groups.noteEndedHandles(stored);
    this.#groups.restore(stored, restored);
    this.#subscriptions.restore(stored);
    if (watermark) this.#takeWatermark(watermark);
    if (this.#session.current) this.#groups.onRestored(stored);
    else this.#groups.onSessionLost(false);
    this.#journal.set(ORPHANS_KEY, undefined);

    for (const { input, result } of restored) {
      // Its outcome tells whether its input must be given out again.
      if (input) this.#router.holdUntil(result.promise);
    }
    const pending = restored.map(({ frame, result }) => {
      const outcome = result.promise.then((response) => ({
        ...publishResult(response),
        ...invokeResult(response),
      }));
      return {
        ...toRequestInfo(frame),
        result: optional(outcome),
      };
    });
    return { state: stored.get(STATE_KEY), pending, streams };
  }

  #onOutcome(request: Request, response: Response): void {
    this.#router.onOutcome(request, response);
    if (this.#settings.acknowledge !== "processed") return;
    // The store must know that a stored join's rewind has counted before any of it
    // is committed.
    if (response.rewound && !request.isRejoin) {
      this.#router.holdUntil(this.#journal.flush());
    }
  }

  #takeWatermark(watermark: string): void {
    if (parseWatermark(watermark).clientId === this.#session.clientId) {
      return this.#inbox.onCommitted(watermark);
    }
    if (!this.#groups.noteForeignWatermark(watermark)) return;
    // This store's session and places would repeat what the other has processed.
    void this.#session.end();
    this.#onSessionLost("the watermark is from another store");
    this.#session.forget();
    this.#groups.clear();
    this.#groups.gaps.onDirectLost();
  }

  /** Rejects as `start` does if the URL is invalid. */
  async #firstUrl(): Promise<ClientUrl | undefined> {
    try {
      if (!this.#stopped) await this.#urls.prefetch(this.#started.promise);
    } catch (error) {
      // A client that is stopping gives out nothing, and still has to end the
      // session or keep it.
      if (!this.#stopped) throw error;
    }
    return this.#urls.latest;
  }

  #stopAfterJobs(keep: boolean, options: Api.CloseOptions): Promise<void> {
    checkOptions(options, ["graceSeconds"]);
    const { graceSeconds } = options;
    if (graceSeconds !== undefined) checkGrace(graceSeconds);
    else if (isPage()) return this.#stop(keep);
    const finished = this.#subscriptions.finishJobs(keep, graceSeconds);
    if (!finished) return this.#stop(keep);
    return finished.then(() => {
      const running = this.#subscriptions.runningHandlers;
      if (!running) return this.#stop(keep);
      // The caller may be that handler, or may be about to exit.
      running.then(() => this.#stop(keep)).catch(ignore);
    });
  }

  #stop(isSuspend: boolean): Promise<void> {
    if (this.#stopped) return this.#stopped;
    const error = this.#denial ?? new ClosedError("the client has stopped");
    const ready = deferred();
    const closed = this.#journal.closeAfter(ready.promise);
    const stopped = deferred();
    this.#stopped = stopped.promise;
    this.#started.reject(error);
    this.#urls.stop(error);
    globalThis.removeEventListener?.("pagehide", this.#onPageHide, true);
    const stop = async () => {
      // While the store is being read, its content is not known. Without jobs,
      // all happens at once, since a page may be unloading.
      if (!this.#hasStarted) await this.#restored;
      const { isStoreGiven } = this.#settings;
      const keep = isSuspend || (isStoreGiven && this.#requests.mustBeKept);
      const canAbandon =
        !keep && this.#isAttached && this.#subscriptions.isWorking;
      if (canAbandon) {
        await within(
          this.#settings.responseTimeoutMs,
          this.#subscriptions.giveAllBack(error),
        );
      }
      const disconnected = this.#disconnect(keep);
      this.#inbox.close(keep);
      this.#subscriptions.close(error);
      this.#requests.close(error, keep);
      this.#streams.closeAll(error, keep);
      this.#groups.close(keep, this.#denial);
      if (!keep) this.#session.forget();
      ready.resolve();
      await disconnected;
      await closed;
    };
    stop().then(stopped.resolve, stopped.reject);
    this.#reporter.setStatus("closed");
    return stopped.promise;
  }

  async #disconnect(keep: boolean): Promise<void> {
    const hasSocket = this.#isAttached && !this.#connection.isSwapping;
    const ended = keep || hasSocket ? undefined : this.#session.end();
    this.#renewal.stop();
    this.#acknowledge(this.#inbox.storedId);
    this.#isOver = true;
    this.#router.detach();
    this.#isAttached = false;
    await Promise.all([
      this.#connection.stop(keep ? CLOSE_TO_RESUME : CLOSE_NORMAL),
      ended,
    ]);
  }

  /**
   * Nobody can resume a session whose store ends with the page, and it would
   * stay in its groups until it expires. The application's listeners may still
   * publish, so the client hangs up in a last listener of the page's last event.
   */
  readonly #onPageHide = (): void => {
    if (!this.#settings.store.isVolatile) return;
    const isShown = globalThis.document?.visibilityState === "visible";
    const lastEvent = isShown ? "visibilitychange" : "pagehide";
    const hangUp = () => this.#connection.hangUp();
    globalThis.addEventListener(lastEvent, hangUp, { once: true });
  };

  #onFrame(frame: Downstream, bytes: number): void {
    const repeat = frame.type === "message" && this.#inbox.isRedelivery(frame);
    const shown =
      "reconnectionToken" in frame
        ? { ...frame, reconnectionToken: "" }
        : frame;
    this.#events.emit("frame", { direction: "received", frame: shown, repeat });
    if (this.#isOver) return;
    this.#router.onFrame(frame, bytes);
    if (frame.type !== "system") return;
    if (frame.event === "connected") this.#onConnected(frame);
    if (frame.event === "renewed") this.#renewal.onRenewed(frame);
    if (
      frame.event === "removed" &&
      this.#groups.isNewRemoval(frame.revision)
    ) {
      for (const group of frame.groups) this.#renewal.setMember(group, false);
    }
  }

  #onConnected(frame: ConnectedFrame): void {
    // A resumed session that publishes streams is greeted again.
    if (this.#session.current) return;
    const { position, rewound, complete } = frame;
    const url = this.#urls.onOpened();
    if (this.#session.changesUser(frame, url)) {
      const error = new SessionLostError();
      this.#groups.disown(error);
      this.#requests.disown(error);
      this.#streams.closeAll(error);
    }
    if (!this.#session.canTakeOver) this.#tombstones.giveUp();
    this.#session.begin(frame, url, this.#tombstones.coversAny);
    this.#requests.onSession();
    this.#inbox.onSession();
    // A watermark must name a session that the store knows.
    this.#router.holdUntil(this.#journal.flush());
    if (!this.#continuesGroups) this.#groups.startOver();
    this.#groups.onNewSession(frame);
    this.#greeting = { position, rewound, complete };
    this.#renewal.onSession(url);
    this.#attach();
  }

  /**
   * Starts using a socket that has the session. A request may be sent only in a
   * session that a restart would resume.
   */
  #attach(): void {
    const { current, writing } = this.#session;
    if (writing) {
      const socketCount = this.#socketCount;
      writing.then(() => {
        if (socketCount === this.#socketCount) this.#attach();
      }, ignore);
      return;
    }
    if (this.#isOver || !current) return;
    const { connectionId, userId } = current;
    this.#userId = userId;
    const event = {
      ...this.#greeting,
      connectionId,
      userId,
      resumed: !this.#greeting,
    };
    this.#greeting = undefined;
    this.#isAttached = true;
    this.#hasStarted = true;
    this.#started.resolve(event.resumed);
    this.#tombstones.onAttached();
    this.#subscriptions.attach();
    this.#reporter.onConnected(event);
    this.#groups.onAttached();
    this.#acknowledge(this.#inbox.storedId);
    void this.#startSending();
  }

  async #startSending(): Promise<void> {
    const socketCount = this.#socketCount;
    const isCurrent = () => socketCount === this.#socketCount && !this.#isOver;
    if (this.#session.current?.predecessors.length) {
      await this.#session.forgetPredecessors(isCurrent);
      if (!isCurrent()) return;
    }
    this.#requests.attach();
    this.#streams.attach();
  }

  #onSocketEnd(end: SocketEnd): void {
    this.#socketCount++;
    this.#isAttached = false;
    this.#router.detach();
    this.#requests.detach();
    this.#tombstones.onSocketEnd(end);
    this.#subscriptions.detach(!end.isDropped);
    this.#renewal.onEnd(end);
    this.#reporter.onEnd(end);
    if (this.#stopped) return;
    const { code, reason, status } = end;
    if (code === CLOSE_TOKEN_REFUSED) this.#groups.onTokenRefused();
    if (code === CLOSE_SESSION_ENDED && !this.#tombstones.mustAsk(end)) {
      this.#onSessionLost(reason, end.tombstone);
    }
    if (isRefusal(status) && this.#urls.isRefusalFinal) {
      this.#onRefused(new HandshakeError(status, reason));
    } else {
      this.#reporter.warnOfFailure(end);
    }
  }

  /** Tells the application of a failure that more attempts may not mend. */
  #onRefused(error: HandshakeError): void {
    if (this.#hasStarted || isPage()) this.#events.emit("error", error);
    else this.#started.reject(error);
  }

  #onUrlError(error: Error): void {
    if (this.#stopped) return;
    if (error instanceof AccessDeniedError) {
      this.#denial = error;
      this.#stop(false).catch(ignore);
      // Otherwise `start` rejects with it.
      if (!this.#hasStarted) return;
    }
    this.#events.emit("error", error);
  }

  /** Ends the session, because somebody else has signed in. */
  #onForeignUrl(): void {
    if (this.#stopped) return;
    const reason = "getUrl has returned a URL for another hub or user";
    void this.#session.end();
    this.#connection.restart(reason);
    this.#onSessionLost(reason);
  }

  #onSessionLost(reason: string, tombstone?: Tombstone): void {
    const { connectionId } = this;
    if (connectionId === undefined) return;
    this.#session.lose();
    this.#renewal.onSessionLost();
    this.#tombstones.onSessionLost(tombstone);
    const failed = this.#requests.onSessionLost();
    const unknown = failed.map(({ frame }) => toRequestInfo(frame));
    const inputs = failed.flatMap(({ input }) => input ?? []);
    // An input that came again could have its effect twice.
    for (const { watermark } of inputs) this.#inbox.onCommitted(watermark);
    const dropped = this.#inbox.onSessionLost();
    const groups = this.#groups.names;
    for (const { group } of inputs) {
      if (group !== undefined) this.#groups.onInputUnknown(group);
    }
    this.#groups.onSessionLost(dropped > 0);
    this.#streams.closeAll(new SessionLostError());
    this.#watchers.onSessionLost();
    // The store is written only after this function, so a crash can repeat the
    // event but can't suppress it.
    this.#events.emit("sessionLost", {
      connectionId,
      reason,
      unknown,
      groups,
      dropped,
    });
  }

  #newConnection(): Connection {
    const owner: ConnectionOwner = {
      target: (failures) => this.#urls.target(failures),
      onResumed: () => this.#attach(),
      onFrame: (frame, bytes) => this.#onFrame(frame, bytes),
      onSent: (frame, repeat) =>
        this.#events.emit("frame", { direction: "sent", frame, repeat }),
      onEnd: (end) => this.#onSocketEnd(end),
      onSwapFailed: (end) => this.#renewal.onSwapFailed(end),
      onError: (error) => this.#onUrlError(error),
      ageRequests: () => this.#requests.age(),
      isRepeating: () => this.#requests.isRepeating,
      largestBytes: () => this.#requests.largestBytes,
    };
    return new Connection(owner, this.#settings.responseTimeoutMs);
  }

  #newGroups(): Groups {
    const isConsumer = this.#settings.acknowledge === "processed";
    const owner: GroupsOwner = {
      onMessage: (frame, _, gaps) =>
        this.#inbox.push(this.#router.toGroupMessage(frame, gaps)),
      onGap: (gap, isShown) => {
        // A watermark must not pass a gap that the store does not know.
        if (isConsumer) this.#router.holdUntil(this.#journal.flush());
        return this.#reporter.onGap(gap, isShown);
      },
    };
    return new Groups(
      this.#journal,
      this.#requests,
      this.#inbox,
      owner,
      isConsumer,
    );
  }

  #newRenewal(): Renewal {
    return new Renewal({
      askForUrl: () => this.#urls.ask(),
      swap: () => this.#connection.swap(),
      nextRequestId: () => this.#requests.nextId,
      onRenewed: (url, frame) => {
        const { groups = [], removals } = frame;
        this.#session.claim(url);
        const hasLostRights = this.#session.noteRemovals(removals);
        this.#groups.onRenewed(frame, hasLostRights);
        this.#events.emit("renewed", { groups });
        this.#groups.reportGaps();
      },
      onRefused: (reason) => this.#onRefused(new HandshakeError(401, reason)),
      onError: (error) => this.#onUrlError(error),
    });
  }

  #newUrls(): Urls {
    return new Urls(this.#settings, this.#session, this.#renewal, {
      sequenceIds: () => this.#inbox,
      onInvalid: (error) => this.#started.reject(error),
      onForeign: () => this.#onForeignUrl(),
      onError: (error) => this.#onUrlError(error),
    });
  }
}

/** The key alone is not enough: each subscription that gets a message has it. */
function defaultStreamId(job: Api.StreamOptions["job"]): string {
  return job ? `${job.subscription}.${job.key}` : randomId();
}
