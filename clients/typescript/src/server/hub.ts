/** The operations on a hub, for servers. */
import { checkOptions } from "../base/arguments.js";
import { sleep } from "../base/async.js";
import { RefusedError } from "../base/errors.js";
import { randomId } from "../base/host.js";
import type { Member } from "../groups/presence.js";
import type { StreamSource } from "../streams/stream_source.js";
import type { Payload } from "../wire/payload.js";
import { parseEndpoint } from "./access.js";
import type { History, QueuedMessage, StoredMessage } from "./history.js";
import { LatestValues } from "./latest.js";
import {
  checkUser,
  publishCall,
  sendCall,
  transactionCall,
  userPath,
} from "./messages.js";
import type * as Api from "./options.js";
import { BatchPublisher } from "./publish_many.js";
import { type Call, checkPath, Rest, resultOf, segment } from "./rest.js";
import { Writer } from "./stream.js";

const SEND_OPTIONS = ["id", "metadata", "ttlSeconds", "signal"] as const;

/** By default, nginx refuses a request line that is longer. */
const URL_BYTES_SAFE = 8_192;

const SETTINGS = [
  "ackWaitSeconds",
  "deliveriesMax",
  "backoffSeconds",
  "outstandingMax",
  "deliveriesPerSecond",
  "retentionSeconds",
  "backlogMax",
  "backlogBytesMax",
  "delaySeconds",
  "paused",
  "ordered",
] as const;

/**
 * Lets your backend create client URLs, send messages and manage one hub,
 * through the gateway's REST API. A hub is the namespace of your application on
 * the gateway. A `Hub` does nothing until its first call, so you can keep it in
 * a global variable.
 *
 * Each call is retried for `retrySeconds` (10 by default), and takes effect at
 * most once. A call can reject with these errors:
 *
 * - {@link RefusedError}: the gateway has refused the call.
 * - {@link UnavailableError}: the gateway was unreachable or busy, and nothing
 *   has changed.
 * - {@link OutcomeUnknownError}: the call may or may not have taken effect.
 * - `TypeError`: an argument or the connection string is invalid.
 *
 * If the runtime forbids a request, as `fetch` does for port 6000, the call
 * rejects at once with the runtime's error.
 *
 * A `Hub` sends up to 100 requests at a time, not counting streams and
 * `request`. Further calls wait, and use up their retry time only while the
 * gateway answers nobody. In Cloudflare Workers, the runtime's limit applies.
 *
 * @example
 * ```ts
 * import { Hub } from "oncewire-client/server";
 *
 * // Reads the connection string from the variable ONCEWIRE_CONNECT.
 * const hub = new Hub("chat");
 * await hub.publish("lobby", { text: "hello" });
 * ```
 */
export class Hub {
  /**
   * Keeps Vue from making a proxy, which would lack the private members.
   *
   * @internal
   */
  readonly [Symbol.toStringTag] = "Hub";
  readonly #rest: Rest;
  readonly #latest: LatestValues;
  /** The calls that are under way. */
  readonly #calls = new Set<Promise<unknown>>();
  #hasWarnedOfLongUrl = false;

  /**
   * Creates a client for the hub `name`.
   *
   * @throws `TypeError` if the name or an option is invalid.
   */
  constructor(name: string, options?: Api.HubOptions);
  /**
   * Creates a client for the hub `name`, with a connection string of the form
   * `Endpoint=…;AccessKey=…;`. If you pass `undefined`, the `Hub` reads the
   * environment variable `ONCEWIRE_CONNECT`.
   *
   * @throws `TypeError` if the name or an option is invalid.
   */
  constructor(
    name: string,
    connectionString: string | undefined,
    options?: Omit<Api.HubOptions, "connectionString">,
  );
  constructor(
    name: string,
    second?: string | Api.HubOptions,
    third: Api.HubOptions = {},
  ) {
    const options =
      typeof second === "object"
        ? second
        : { connectionString: second, ...third };
    checkOptions(options, ["connectionString", "retrySeconds"]);
    const { connectionString, retrySeconds = 10 } = options;
    if (!(retrySeconds >= 0)) {
      throw new TypeError("retrySeconds must be 0 or more");
    }
    this.#rest = new Rest(name, connectionString, retrySeconds);
    this.#latest = new LatestValues(this.#rest);
  }

  /**
   * Creates a *client URL*: a WebSocket URL with an access token, with which a
   * client connects. By default, the URL is valid for 60 minutes. The method
   * signs the token itself, and makes no request to the gateway.
   *
   * Proxies often refuse a URL above 8 KiB, so a `Hub` logs a warning for its
   * first such URL.
   *
   * @throws `TypeError` if `user` is `undefined`, `null` or empty, as it may be
   * for a visitor who is logged out.
   *
   * @example
   * ```ts
   * const url = await hub.clientUrl({
   *   user: "ada",
   *   roles: ["webpubsub.joinLeaveGroup.lobby"],
   * });
   * ```
   */
  clientUrl(options: Api.ClientUrlOptions & { user: string }): Promise<string>;
  /**
   * Creates a client URL for an anonymous client, which has no user id.
   *
   * @example
   * ```ts
   * const url = await hub.clientUrl({ groups: ["news"] });
   * ```
   */
  clientUrl(options?: Omit<Api.ClientUrlOptions, "user">): Promise<string>;
  async clientUrl(options: Api.ClientUrlOptions = {}): Promise<string> {
    checkOptions(options, [
      "user",
      "roles",
      "groups",
      "minutes",
      "endpoint",
      "issuedAt",
    ]);
    const { user, roles = [], groups = [], minutes = 60, endpoint } = options;
    const { issuedAt = new Date() } = options;
    // A visitor who is logged out must not get the roles that a user would.
    if ("user" in options && !user) {
      throw new TypeError(
        "user is missing or empty. Refuse a visitor who is logged out, or leave out user for an anonymous client",
      );
    }
    if (user !== undefined) checkUser(user);
    checkDate("issuedAt", issuedAt);
    if (!Number.isFinite(minutes) || minutes <= 0) {
      throw new TypeError("minutes must be more than 0");
    }
    checkStrings("roles", roles);
    checkStrings("groups", groups);
    const { access, hub } = this.#rest;
    const base =
      endpoint === undefined ? access.endpoint : parseEndpoint(endpoint);
    const aud = `${base}/client/hubs/${hub}`;
    const claims = {
      aud,
      sub: user,
      role: roles.length > 0 ? roles : undefined,
      "webpubsub.group": groups.length > 0 ? groups : undefined,
    };
    const token = await access.sign(claims, minutes * 60, issuedAt);
    const url = `${aud.replace(/^http/, "ws")}?access_token=${token}`;
    this.#warnIfLong(url);
    return url;
  }

  /**
   * Makes the gateway refuse a user's older tokens, and close the WebSockets
   * that use them. Call this method after you have committed a change that
   * takes permissions away, such as a ban.
   *
   * Once the promise has resolved, the user can send and receive only what a
   * newer token allows. The exception is what your server has granted directly.
   * For example, you must undo `addUserToGroup` with
   * {@link removeUserFromGroup}.
   *
   * @example
   * ```ts
   * await hub.revokeTokens("ada");
   * ```
   */
  async revokeTokens(
    user: string,
    options: Api.RevokeOptions = {},
  ): Promise<void> {
    checkOptions(options, ["issuedBefore", "signal"]);
    const { issuedBefore = new Date(Date.now() + 1), signal } = options;
    checkDate("issuedBefore", issuedBefore);
    const path = `${userPath(user)}/:revokeTokens`;
    const query = { issuedBefore: issuedBefore.toISOString() };
    // The tokens of the current millisecond are revoked too, so that must be over
    // before a client asks for a new one. A timer may fire a little early.
    const send = () => this.#rest.send({ method: "POST", path, query, signal });
    await this.#track(sleep(3).then(send));
  }

  /**
   * Ends all of the hub's sessions and streams, and deletes its job queues
   * (subscriptions), history and message ids. You can't undo this.
   *
   * A client whose token is still valid can use the hub again, so stop issuing
   * tokens first.
   *
   * @example
   * ```ts
   * await hub.empty();
   * ```
   */
  async empty(options: Api.CallOptions = {}): Promise<void> {
    await this.#json({ method: "POST", path: ":empty" }, options);
  }

  /**
   * Publishes a message to all members of a group (a channel or room).
   *
   * If the hub has already published the message's `id`, the result has
   * `duplicate: true`.
   *
   * This method sends metadata in HTTP headers. To use an uppercase key, or a
   * value with a comma, call {@link transaction} instead.
   *
   * With the option `excluded`, the message reaches only the group's other
   * current members and its job queues. History does not keep such a message,
   * and its data can't be `{ protobuf }`.
   *
   * For a value of which only the newest matters, pass the option `latest`.
   *
   * @throws {@link RefusedError} with the code `PayloadMismatch` if the hub has
   * published the same `id` with other content.
   *
   * @example
   * ```ts
   * await hub.publish("orders", { json: { id: 7 } }, { id: "order-7" });
   * ```
   */
  async publish(
    group: string,
    data: Payload,
    options: Api.GroupPublishOptions = {},
  ): Promise<Api.SendResult> {
    checkOptions(options, [...SEND_OPTIONS, "excluded", "latest"]);
    checkExcluded(options);
    const { latest, signal } = options;
    const call = { ...publishCall(group, data, options), signal };
    if (latest) return this.#track(this.#latest.publish(group, call));
    return this.#track(this.#latest.publishBehind(group, call));
  }

  /**
   * Sends a message to all sessions of a user, such as each browser tab. The
   * options and the result are those of {@link publish}, but without
   * `excluded` and `latest`. The data can't be `{ protobuf }`.
   *
   * The message reaches only sessions that exist now, and history does not keep
   * it. The call succeeds even if the user has no session. If messages must
   * wait for a user who is offline, give each user a group with history, and
   * publish to that group.
   *
   * @example
   * ```ts
   * await hub.sendToUser("ada", { text: "Your export is ready." });
   * ```
   */
  async sendToUser(
    user: string,
    data: Payload,
    options: Api.SendOptions = {},
  ): Promise<Api.SendResult> {
    checkOptions(options, SEND_OPTIONS);
    return this.#send(sendCall({ user }, data, options), options);
  }

  /**
   * Sends a message to the one session with this connection id. If that session
   * has ended, nobody gets the message. History does not keep the message. The
   * options and the limits are those of {@link sendToUser}.
   *
   * @example
   * ```ts
   * const [member] = await hub.presence("lobby");
   * if (member) {
   *   await hub.sendToConnection(member.connectionId, { text: "Your turn" });
   * }
   * ```
   */
  async sendToConnection(
    id: string,
    data: Payload,
    options: Api.SendOptions = {},
  ): Promise<Api.SendResult> {
    checkOptions(options, SEND_OPTIONS);
    return this.#send(sendCall({ connection: id }, data, options), options);
  }

  /**
   * Broadcasts a message to all sessions that the hub has now, except the
   * `excluded` ones. History does not keep the message, and its data can't be
   * `{ protobuf }`.
   *
   * @example
   * ```ts
   * await hub.sendToAll({ text: "Maintenance starts in 5 minutes." });
   * ```
   */
  async sendToAll(
    data: Payload,
    options: Api.PublishOptions = {},
  ): Promise<Api.SendResult> {
    checkOptions(options, [...SEND_OPTIONS, "excluded"]);
    checkExcluded(options);
    return this.#send(sendCall({ all: true }, data, options), options);
  }

  /**
   * Adds the user's current sessions to a group.
   *
   * A membership ends with its session, so a later session of the user is not a
   * member. To add each new session, pass `groups` to {@link clientUrl}.
   *
   * @throws {@link RefusedError} with the code `NotFound` if the user has no
   * session.
   *
   * @example
   * ```ts
   * await hub.addUserToGroup("ada", "room.42");
   * ```
   */
  async addUserToGroup(
    user: string,
    group: string,
    options: Api.CallOptions = {},
  ): Promise<void> {
    const path = `${userPath(user)}/groups/${segment(group)}`;
    await this.#json({ method: "PUT", path }, options);
  }

  /**
   * Removes the user's current sessions from a group.
   *
   * A client can still come back if it has the role (permission) to join, or if
   * its URL lists the group. To keep a user out, omit that role and that group
   * from their new URLs, and call {@link revokeTokens}.
   *
   * @example
   * ```ts
   * await hub.removeUserFromGroup("ada", "room.42");
   * ```
   */
  async removeUserFromGroup(
    user: string,
    group: string,
    options: Api.CallOptions = {},
  ): Promise<void> {
    const path = `${userPath(user)}/groups/${segment(group)}`;
    await this.#json({ method: "DELETE", path }, options);
  }

  /**
   * Disconnects a user, by ending all of the user's current sessions except the
   * `excluded` ones.
   *
   * The clients may reconnect. To keep a user out, stop giving them client
   * URLs, and call {@link revokeTokens}.
   *
   * @example
   * ```ts
   * await hub.closeUserConnections("ada");
   * ```
   */
  async closeUserConnections(
    user: string,
    options: Api.ExcludeOptions = {},
  ): Promise<void> {
    checkOptions(options, ["excluded", "signal"]);
    checkExcluded(options);
    const { excluded, signal } = options;
    const path = `${userPath(user)}/:closeConnections`;
    await this.#json({ method: "POST", path, query: { excluded } }, { signal });
  }

  /**
   * Ends the session with this connection id, if that session exists.
   *
   * The client may reconnect. To keep its user out, stop giving them client
   * URLs, and call {@link revokeTokens}.
   *
   * @example
   * ```ts
   * for (const member of await hub.presence("lobby")) {
   *   if (!member.userId) await hub.closeConnection(member.connectionId);
   * }
   * ```
   */
  async closeConnection(
    id: string,
    options: Api.CallOptions = {},
  ): Promise<void> {
    const path = `connections/${segment(id)}`;
    await this.#json({ method: "DELETE", path }, options);
  }

  /**
   * Publishes 1 to 100 messages in one atomic step: either all of them, or
   * none. Messages whose ids the hub has already published are left out.
   *
   * @example
   * ```ts
   * await hub.transaction([
   *   { group: "orders", data: { json: { id: 7 } } },
   *   { group: "inbox.ada", data: { text: "Order 7 is placed." } },
   * ]);
   * ```
   */
  async transaction(
    messages: readonly Api.Message[],
    options: Api.TransactionOptions = {},
  ): Promise<void> {
    checkOptions(options, ["requestId", "firstSent", "signal"]);
    const call = transactionCall(messages, options);
    await this.#json(call, { signal: options.signal });
  }

  /**
   * Publishes any number of messages in order, and much faster than a call for
   * each. The method reads `messages` as it goes, and sends them in batches of
   * up to 100. Unlike a {@link transaction}, the call is not atomic.
   *
   * @returns The number of messages.
   *
   * @throws {@link PublishManyError} for every failure, also for an invalid
   * message or an abort. The error says how many messages were published.
   *
   * @example
   * ```ts
   * await hub.publishMany([
   *   { group: "orders", data: { json: { id: 7 } } },
   *   { user: "ada", data: { text: "Order 7 is placed." } },
   * ]);
   * ```
   */
  async publishMany(
    messages: Iterable<Api.Message> | AsyncIterable<Api.Message>,
    options: Api.CallOptions = {},
  ): Promise<number> {
    checkOptions(options, ["signal"]);
    const publisher = new BatchPublisher(this.#rest, options.signal);
    return this.#track(publisher.publish(messages));
  }

  /**
   * Returns a page of a group's history, by default the last 50 messages. To
   * get the page before it, pass the result's `before` to the next call.
   *
   * @throws {@link RefusedError} with the code `NotFound` if the group keeps no
   * history.
   *
   * @example
   * ```ts
   * const page = await hub.history("lobby", { last: 20 });
   * for (const message of page.value) console.log(message.data);
   * ```
   */
  async history<Json = any>(
    group: string,
    options: Api.HistoryOptions = {},
  ): Promise<History<Json>> {
    checkOptions(options, ["last", "before", "signal"]);
    const { last = 50, before, signal } = options;
    const query = { last, before: before || undefined };
    const listing = this.#rest.pages(messagesPath(group), query, signal);
    const pages: History<Json>[] = [];
    for await (const page of listing) pages.push(page);
    return { ...pages.at(-1)!, value: pages.flatMap(({ value }) => value) };
  }

  /**
   * Yields the messages in a group's history that come after `position`, oldest
   * first. Without a position, it yields all messages that history still has.
   *
   * @throws {@link RefusedError} with the code `Compacted` if some of the
   * messages after the position may be gone.
   *
   * @example
   * ```ts
   * for await (const message of hub.historyAfter("lobby")) {
   *   console.log(message.time, message.data);
   * }
   * ```
   */
  historyAfter<Json = any>(
    group: string,
    position?: string,
    options: Api.CallOptions = {},
  ): AsyncGenerator<StoredMessage<Json>, void> {
    if (position !== undefined && typeof position !== "string") {
      throw new TypeError("position must be a string");
    }
    return this.#list(messagesPath(group), { from: position }, options);
  }

  /**
   * Deletes all messages in a group's history. Members still get the messages
   * that are already on their way to them, and job queues keep their jobs.
   *
   * @example
   * ```ts
   * await hub.deleteHistory("lobby");
   * ```
   */
  async deleteHistory(
    group: string,
    options: Api.CallOptions = {},
  ): Promise<void> {
    const path = `groups/${segment(group)}/:deleteHistory`;
    await this.#json({ method: "POST", path }, options);
  }

  /**
   * Returns who is in a group: all members, in the order of their connection
   * ids.
   *
   * @throws {@link RefusedError} with the code `NotFound` if the gateway's
   * configuration has no presence rule for the group.
   *
   * @example
   * ```ts
   * const members = await hub.presence("lobby");
   * console.log(members.map((member) => member.userId));
   * ```
   */
  async presence(
    group: string,
    options: Api.CallOptions = {},
  ): Promise<Member[]> {
    const listing = this.#list(
      `groups/${segment(group)}/presence`,
      {},
      options,
    );
    const members: Member[] = [];
    for await (const member of listing) members.push(member);
    return members;
  }

  /**
   * Writes a whole stream to a group. A stream is a message that arrives in
   * parts, such as an AI model's answer.
   *
   * If the source throws, or `options.signal` is aborted, the method aborts the
   * stream and rejects. The method closes the source in every case.
   *
   * @returns `true` if the stream is complete, or `false` if it was cancelled.
   *
   * @throws {@link RefusedError} with the code `StreamEnded` if the stream's id
   * was used before.
   *
   * @example
   * ```ts
   * await hub.stream("chat", ["Hello, ", "world"], { id: "answer-7" });
   * ```
   */
  async stream(
    group: string,
    source: StreamSource,
    options: Api.StreamOptions = {},
  ): Promise<boolean> {
    checkOptions(options, ["id", "metadata", "idleTimeoutMs", "signal"]);
    const path = streamPath(group, options.id ?? randomId());
    const writer = new Writer(this.#rest, path, options);
    return this.#track(writer.write(source));
  }

  /**
   * Cancels a stream, for example when the user presses Stop. If the stream
   * answers a job, the job is completed.
   *
   * If the stream has not opened yet, the hub cancels it when it opens,
   * provided that this happens within `pendingSeconds` (3,600 by default).
   *
   * @returns `false` if the stream is not open.
   *
   * @example
   * ```ts
   * await hub.cancelStream("chat", "answer-7");
   * ```
   */
  async cancelStream(
    group: string,
    id: string,
    options: Api.CancelOptions = {},
  ): Promise<boolean> {
    checkOptions(options, ["pendingSeconds", "signal"]);
    const { pendingSeconds = 3_600, signal } = options;
    const path = `${streamPath(group, id)}/:cancel`;
    const call = { method: "POST", path, query: { pendingSeconds }, signal };
    try {
      const { status } = await this.#track(this.#rest.send(call));
      return status !== 202;
    } catch (error) {
      if (error instanceof RefusedError && error.code === "NotFound") {
        return false;
      }
      throw error;
    }
  }

  /**
   * Creates a job queue (subscription), which collects the messages of `groups`
   * as jobs. Each entry of `groups` is a name or a pattern. If the queue
   * exists, the call replaces all of its settings.
   *
   * A paused queue stays paused unless you pass `paused`, so a worker can call
   * this method each time that it starts.
   *
   * @throws {@link RefusedError} with the code `Conflict` if `groups` or
   * `ordered` differ from those of the existing queue.
   *
   * @example
   * ```ts
   * await hub.putSubscription("emails", ["signups"], { deliveriesMax: 5 });
   * ```
   */
  async putSubscription(
    name: string,
    groups: readonly string[],
    options: Api.PutSubscriptionOptions = {},
  ): Promise<Api.Subscription> {
    checkOptions(options, [...SETTINGS, "start", "signal"]);
    checkStrings("groups", groups);
    const { start, signal, ...settings } = options;
    checkFinite(settings);
    const body = { groups, from: start, ...settings };
    return this.request("PUT", subscriptionPath(name), body, { signal });
  }

  /**
   * Changes the given settings of a job queue (subscription), and keeps its
   * other settings.
   *
   * @example
   * ```ts
   * await hub.updateSubscription("emails", { paused: true });
   * ```
   */
  async updateSubscription(
    name: string,
    options: Api.SubscriptionSettings & Api.CallOptions,
  ): Promise<Api.Subscription> {
    checkOptions(options, [...SETTINGS, "signal"]);
    const { signal, ...settings } = options;
    checkFinite(settings);
    return this.request("PATCH", subscriptionPath(name), settings, { signal });
  }

  /**
   * Returns the settings of a job queue (subscription), and its numbers of
   * jobs.
   *
   * @throws {@link RefusedError} with the code `NotFound` if there is no such
   * queue.
   *
   * @example
   * ```ts
   * const { waiting, dead } = await hub.getSubscription("emails");
   * ```
   */
  async getSubscription(
    name: string,
    options: Api.CallOptions = {},
  ): Promise<Api.Subscription> {
    return this.#json({ method: "GET", path: subscriptionPath(name) }, options);
  }

  /**
   * Returns all job queues (subscriptions) of the hub.
   *
   * @example
   * ```ts
   * for (const { name, waiting } of await hub.listSubscriptions()) {
   *   console.log(`${name}: ${waiting} jobs are waiting`);
   * }
   * ```
   */
  async listSubscriptions(
    options: Api.CallOptions = {},
  ): Promise<Api.Subscription[]> {
    const call = { method: "GET", path: "subscriptions" };
    return (await this.#json(call, options)).value;
  }

  /**
   * Deletes a job queue (subscription) and its jobs, if the queue exists.
   *
   * @example
   * ```ts
   * await hub.deleteSubscription("emails");
   * ```
   */
  async deleteSubscription(
    name: string,
    options: Api.CallOptions = {},
  ): Promise<void> {
    const path = `${subscriptionPath(name)}/:deleteSubscription`;
    await this.#json({ method: "POST", path }, options);
  }

  /**
   * Yields those jobs of a job queue (subscription) that are in one state.
   * Listing a job does not take it from the workers.
   *
   * @example
   * ```ts
   * for await (const job of hub.subscriptionMessages("emails", "dead")) {
   *   console.log(job.key, job.reason);
   * }
   * ```
   */
  subscriptionMessages<Json = any>(
    name: string,
    state: Api.MessageState,
    options: Api.CallOptions = {},
  ): AsyncGenerator<QueuedMessage<Json>, void> {
    return this.#list(`${subscriptionPath(name)}/messages`, { state }, options);
  }

  /**
   * Puts all dead letters (jobs that were set aside after failing) back into
   * their job queue, so that workers get them again.
   *
   * @returns The number of replayed jobs, or 0 if the gateway's first response
   * was lost.
   *
   * @example
   * ```ts
   * const count = await hub.replay("emails");
   * ```
   */
  replay(name: string, ...options: [] | [Api.CallOptions]): Promise<number>;
  /**
   * Puts only some dead letters back into their job queue.
   *
   * @param keys - The `key` of each dead letter to replay.
   *
   * @throws `TypeError` if `keys` is `undefined`, so that a missing value can't
   * replay all dead letters.
   *
   * @example
   * ```ts
   * for await (const job of hub.subscriptionMessages("emails", "dead")) {
   *   if (job.reason === "timeout") await hub.replay("emails", [job.key]);
   * }
   * ```
   */
  replay(
    name: string,
    keys: readonly string[],
    options?: Api.CallOptions,
  ): Promise<number>;
  async replay(name: string, ...rest: any[]): Promise<number> {
    const isForAll = rest.length === 0 || isPlainObject(rest[0]);
    const keys = isForAll ? undefined : rest[0];
    const options = isForAll ? rest[0] : rest[1];
    if (!isForAll) checkStrings("keys", keys);
    const path = `${subscriptionPath(name)}/:replay`;
    return (await this.request("POST", path, { keys }, options)).replayed;
  }

  /**
   * Deletes all jobs of a job queue (subscription) that are in one state.
   *
   * @returns The number of deleted jobs, or 0 if the gateway's first response
   * was lost. With the option `group`, the number includes only that group's
   * held jobs, which wait behind an earlier job in an ordered queue.
   *
   * @example
   * ```ts
   * const count = await hub.purge("emails", "dead");
   * ```
   */
  async purge(
    name: string,
    state: Api.MessageState,
    options: Api.PurgeOptions = {},
  ): Promise<number> {
    checkOptions(options, ["group", "keys", "signal"]);
    const { group, keys, signal } = options;
    // A missing value must not drop all messages of the state.
    if ("keys" in options) checkStrings("keys", keys);
    if ("group" in options && typeof group !== "string") {
      throw new TypeError("group must be a string");
    }
    const path = `${subscriptionPath(name)}/:purge`;
    const body = JSON.stringify(keys && { keys });
    const call = { method: "POST", path, query: { state, group }, body };
    return (await this.#json(call, { signal })).purged;
  }

  /**
   * Calls a REST operation for which `Hub` has no method. You can call any
   * operation except `:pull`.
   *
   * @param method - The HTTP method.
   *
   * @param path - The percent-encoded path below `/api/hubs/HUB/`.
   *
   * @param body - A value that is sent as JSON.
   *
   * @returns The JSON of the response, or `undefined` if there is none.
   *
   * @example
   * ```ts
   * const { value } = await hub.request("GET", "groups/lobby/connections");
   * ```
   */
  async request(
    method: string,
    path: string,
    body?: unknown,
    options: Api.CallOptions = {},
  ): Promise<any> {
    checkPath(path);
    const call = {
      method: method.toUpperCase(),
      path: path.replace(/^\//, ""),
      body: JSON.stringify(body ?? undefined),
      // It may be slow, or complete a job whose lease is running out.
      needsNoSlot: true,
    };
    if (call.body !== undefined && ["GET", "HEAD"].includes(call.method)) {
      throw new TypeError(`a ${call.method} has no body`);
    }
    return this.#json(call, options);
  }

  /**
   * Waits for the changes and streams that are still in progress, for example
   * before your process exits. You can still use the `Hub` afterwards.
   *
   * @example
   * ```ts
   * await hub.close();
   * process.exit(0);
   * ```
   */
  async close(): Promise<void> {
    await Promise.allSettled(this.#calls);
  }

  async #send(
    call: Call,
    { signal }: Api.CallOptions,
  ): Promise<Api.SendResult> {
    return resultOf(await this.#track(this.#rest.send({ ...call, signal })));
  }

  #warnIfLong({ length }: string): void {
    if (length <= URL_BYTES_SAFE || this.#hasWarnedOfLongUrl) return;
    this.#hasWarnedOfLongUrl = true;
    console.warn(
      `oncewire-client: a client URL has ${length} bytes, and proxies often refuse more than ${URL_BYTES_SAFE}. Put fewer roles and groups into the token: use a role with a wildcard, or grant only the groups that the client has open`,
    );
  }

  #json(call: Call, options: Api.CallOptions): Promise<any> {
    checkOptions(options, ["signal"]);
    return this.#track(this.#rest.json({ ...call, signal: options.signal }));
  }

  async *#list(
    path: string,
    query: Call["query"],
    options: Api.CallOptions,
  ): AsyncGenerator<any, void> {
    checkOptions(options, ["signal"]);
    for await (const page of this.#rest.pages(path, query, options.signal)) {
      yield* page.value;
    }
  }

  #track<T>(call: Promise<T>): Promise<T> {
    this.#calls.add(call);
    return call.finally(() => this.#calls.delete(call));
  }
}

function messagesPath(group: string): string {
  return `groups/${segment(group)}/messages`;
}

function streamPath(group: string, id: string): string {
  return `groups/${segment(group)}/streams/${segment(id)}`;
}

function subscriptionPath(name: string): string {
  return `subscriptions/${segment(name)}`;
}

/** A missing list would reach the sessions that the caller meant to leave out. */
function checkExcluded(options: Api.ExcludeOptions): void {
  if ("excluded" in options) checkStrings("excluded", options.excluded!);
}

/** Returns false for an array, a `Set` or a promise, which may hold keys. */
function isPlainObject(value: unknown): boolean {
  return Object.prototype.toString.call(value) === "[object Object]";
}

function checkDate(name: string, date: Date): void {
  if (!Number.isFinite(date?.getTime?.())) {
    throw new TypeError(`${name} must be a valid Date`);
  }
}

/** JSON would turn `NaN` and `Infinity` into `null`, which removes a limit. */
function checkFinite(settings: Api.SubscriptionSettings): void {
  for (const [name, value] of Object.entries(settings)) {
    if (typeof value === "number" && !Number.isFinite(value)) {
      throw new TypeError(`${name} must be a finite number`);
    }
  }
}

function checkStrings(name: string, values: unknown): void {
  if (!Array.isArray(values) || values.some((one) => typeof one !== "string")) {
    throw new TypeError(`${name} must be an array of strings`);
  }
}
