/** The client's public methods. */
import { checkOptions, checkRewind } from "./base/arguments.js";
import { cancellable, ignore, isThenable } from "./base/async.js";
import { OutstandingLimitError } from "./base/errors.js";
import { randomId } from "./base/host.js";
import { type Group, openGroup } from "./groups/group.js";
import type { Message } from "./groups/inbox.js";
import type { JoinOptions } from "./groups/join.js";
import type { Presence } from "./groups/presence.js";
import { invoke } from "./invocation.js";
import { Lifecycle } from "./lifecycle.js";
import type * as Api from "./options.js";
import type { Parts } from "./parts.js";
import { MESSAGE_OPTIONS, publishRequest } from "./publish.js";
import type { Request, SubmitOptions } from "./requests/request.js";
import { settingsOf } from "./settings.js";
import { pump } from "./streams/stream_pump.js";
import type { StreamSource } from "./streams/stream_source.js";
import type { StreamWriter } from "./streams/streams.js";
import { commit, newDraft } from "./transaction.js";
import { contentOf, publishResult } from "./translator.js";
import type { Metadata, Response, Upstream } from "./wire/frames.js";
import type { Payload } from "./wire/payload.js";
import { subscriptionOf } from "./workers/loop.js";
import type {
  SubscribeOptions,
  Subscription,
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
  readonly #lifecycle: Lifecycle;
  readonly #parts: Parts;

  /**
   * Creates a client, which does not connect until you call {@link start}.
   *
   * @throws `TypeError` if an option is invalid.
   */
  constructor(options: Api.ClientOptions) {
    this.#lifecycle = new Lifecycle(settingsOf(options));
    this.#parts = this.#lifecycle.parts;
  }

  /** The state of the connection. The event `status` reports each change. */
  get status(): Api.Status {
    return this.#parts.reporter.status;
  }

  /**
   * What carries the client's messages: `"websocket"`, or `"http"` for long
   * polling. While the client is not connected, this is the last transport that
   * has worked, or else the first that it tries. See
   * {@link ClientOptions.transport | the option `transport`}.
   */
  get transport(): Api.Transport {
    return this.#parts.connection.transport;
  }

  /**
   * The id of the session, which stays the same while the client reconnects. It
   * is `undefined` while the client has no session.
   */
  get connectionId(): string | undefined {
    return this.#parts.session.current?.connectionId;
  }

  /**
   * The user id of the current session, or of the last session while there is
   * none. It is `undefined` before the client has connected, and for an
   * anonymous client.
   */
  get userId(): string | undefined {
    return this.#lifecycle.userId;
  }

  /**
   * The number of requests that the client has stored or sent, and that have no
   * final answer yet.
   */
  get outstanding(): number {
    return this.#parts.requests.outstanding.length;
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
    return this.#parts.events.on(name, listener);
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
   * - `Error` if the gateway is up, but no allowed
   *   {@link ClientOptions.transport | transport} reaches it. In a browser,
   *   `start` keeps trying here too.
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
  start(): Promise<Api.StartResult> {
    return this.#lifecycle.start();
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
    return this.#lifecycle.stopAfterJobs(true, options);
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
    return this.#lifecycle.stopAfterJobs(false, options);
  }

  /**
   * Calls `getUrl`, and resolves when the gateway has applied the new token. Use
   * it after your server has changed the user's permissions. While the client is
   * offline, the call waits. Calls at the same time share one token.
   *
   * This method and refused joins together call `getUrl` up to 20 times in a
   * burst, and then twice a second.
   *
   * A failed refresh is tried once more after a second. Then the call rejects
   * with one of these errors, or with the error of `getUrl`:
   *
   * - {@link HandshakeError} if the gateway refuses the token.
   * - `TypeError` if `getUrl` returns no new token, as with a fixed URL.
   * - {@link AccessDeniedError} or {@link ClosedError}, at once, if the client
   *   stops or is not running.
   *
   * @example
   * ```ts
   * await fetch("/api/tickets/7/open", { method: "POST" });
   * await client.refreshToken();
   * await client.publish("ticket.7", { text: "How can I help?" });
   * ```
   */
  async refreshToken(): Promise<void> {
    this.#lifecycle.checkRunning();
    await this.#parts.refreshes.request();
  }

  /**
   * Joins a group (a channel or room), and returns a *handle*: an object from
   * which you read the group's messages with `for await`.
   *
   * You can call `group` before `start`, and several times for the same group.
   * If the gateway refuses the join, the handle's loop throws. Handles are not
   * saved in the client's store. After a restart, call `group` again, and pass
   * `rewind` to get earlier messages. Without `rewind`, the handle then begins
   * with a gap.
   *
   * The join needs a role, unless the token lists the group. After `Forbidden`,
   * the client calls `getUrl`, and tries once more if the new token has other
   * claims or no roles. If the group was refused in the last 5 seconds, the
   * client first waits for up to 5 seconds.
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
    if (this.#parts.settings.acknowledge === "processed") {
      throw new TypeError(
        'with acknowledge: "processed", use join() and messages()',
      );
    }
    this.#parts.allowUnread();
    const { groups, reporter, router } = this.#parts;
    if (groups.hasHandles(name)) {
      reporter.onReadAgain(`group(${JSON.stringify(name)})`);
    }
    return openGroup(groups, name, options, (frame, gaps) =>
      router.toGroupMessage(frame, gaps),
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
    checkRewind(options.rewind, this.#parts.settings.acknowledge);
    this.#lifecycle.checkRunning();
    const { position, rewound, rewoundAfter, complete } =
      await this.#parts.groups.join(group, options);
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
    this.#lifecycle.checkRunning();
    await this.#parts.groups.leave(group);
  }

  /**
   * Publishes a message to a group, and resolves when the gateway has stored
   * the message. While the client is offline, it queues the message.
   *
   * If `maxOutstanding` requests are already unanswered, the call first waits
   * for room. For messages that soon become outdated, see the options `latest`
   * and `ttlSeconds`.
   *
   * After `Forbidden`, the client calls `getUrl`, at most once in 5 seconds.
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
    this.#lifecycle.checkRunning();
    const request = publishRequest(group, data, options);
    if (this.#parts.requests.wouldWait(...request)) {
      throw new OutstandingLimitError();
    }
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
    return this.#parts.requests.capacity();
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
   * With a `fileStore`, a message that your loop was handling at a crash or at
   * its end comes again. See {@link ClientOptions.acknowledge | acknowledge}.
   *
   * With that store, a message is acknowledged only when every loop has moved
   * past it. So end a loop that you no longer read, by calling its `return()`.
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
    const { inbox, reporter } = this.#parts;
    if (inbox.hasLoop) reporter.onReadAgain("messages()");
    // The store, which may have gaps of the previous client, is read by then.
    this.#lifecycle
      .whenStarted()
      .then(() => this.#parts.groups.gaps.onMessagesCalled(), ignore);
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
   * @throws {@link SessionLostError} if the session ends first. An `id` lasts
   * only one session, so a repeated call may run the handler again.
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
    this.#lifecycle.checkRunning();
    const sendOnce = (frame: Upstream) => this.#lifecycle.sendOnce(frame);
    return invoke(this.#parts.requests, sendOnce, { event, data, options });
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
    const { draft, transaction } = newDraft(this.#parts.subscriptions);
    const building = build(transaction);
    if (isThenable(building)) await building;
    return commit(
      draft,
      options.state,
      this.#parts.inbox,
      this.#submit.bind(this),
    );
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
    const lease = options.job && this.#parts.subscriptions.leaseOf(options.job);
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
    this.#lifecycle.checkRunning();
    await this.#lifecycle.whenRestored();
    const {
      id = defaultStreamId(options.job),
      idleTimeoutMs,
      noEcho,
      ttlSeconds,
      metadata,
      job,
      state,
    } = options;
    const lease = job && this.#parts.subscriptions.leaseOf(job);
    const stream = { streamId: id, idleTimeoutMs, ...lease?.names };
    const opening = this.#parts.streams.open(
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
    this.#lifecycle.checkNotStopped();
    this.#parts.allowUnread();
    return this.#parts.watchers.watch(`${group}!presence`, (presence) =>
      this.#parts.events.call(() => onChange?.(presence)),
    );
  }

  /**
   * Runs a worker, which calls `handler` for each job that it takes from the
   * job queue (subscription) `name`.
   *
   * The worker runs until SIGTERM, SIGINT, `options.signal` or {@link close}
   * stops it. The promise resolves when all handlers have stopped or are stuck.
   *
   * On SIGTERM or SIGINT, the worker releases the jobs that it has not begun.
   * After `graceSeconds`, it aborts each `job.signal`, and abandons the job. If
   * a handler ignores that for 2 seconds, the client gives its job back, and
   * exits the process. Otherwise, it exits 5 seconds after `work` has returned.
   * If your application has its own listener for the signal, you must exit
   * yourself.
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
    this.#lifecycle.checkRunning();
    this.#parts.allowUnread();
    await work(this.#parts.subscriptions, name, handler, options);
  }

  /**
   * Takes jobs from the job queue (subscription) `name`, for a loop of your
   * own. Unlike with {@link work}, you must settle each job yourself, for
   * example with `job.complete()`. To subscribe to a channel, use {@link group}
   * instead.
   *
   * The client extends each job's lease until you settle the job. SIGTERM and
   * SIGINT end the loop, unless your application has its own listener for them.
   * In such a listener, call {@link close} or {@link suspend}.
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
    this.#lifecycle.checkRunning();
    this.#parts.allowUnread();
    return subscriptionOf(this.#parts.subscriptions.addWorker(name, options));
  }

  async *#messages(signal: AbortSignal): AsyncGenerator<Message, void> {
    const { acknowledge, acknowledgesLate } = this.#parts.settings;
    const messages = this.#parts.inbox.read(signal, acknowledgesLate);
    const acknowledgesNow = acknowledge === "received" && !acknowledgesLate;
    for await (const message of messages) {
      if (acknowledgesNow) void message.processed();
      yield message;
    }
    const { denial } = this.#lifecycle;
    if (denial && !signal.aborted) throw denial;
  }

  #request(frame: Upstream, options?: SubmitOptions): Promise<Response> {
    return this.#submit(frame, options).result.promise;
  }

  #submit(frame: Upstream, options?: SubmitOptions): Request {
    this.#lifecycle.checkRunning();
    return this.#parts.requests.submit(frame, options);
  }
}

/** The key alone is not enough: each subscription that gets a message has it. */
function defaultStreamId(job: Api.StreamOptions["job"]): string {
  return job ? `${job.subscription}.${job.key}` : randomId();
}
