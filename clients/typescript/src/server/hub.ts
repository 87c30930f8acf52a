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
import { publishCall, sendCall, transactionCall } from "./messages.js";
import type * as Api from "./options.js";
import { type Call, checkPath, Rest, segment } from "./rest.js";
import { Writer } from "./stream.js";

const SEND_OPTIONS = ["id", "metadata", "ttlSeconds", "signal"] as const;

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
 * A client for one hub's REST API. It does nothing until its first call, so it
 * can be a global.
 *
 * A call is retried for `retrySeconds`, and takes effect at most once. It
 * rejects with a `RefusedError`, an `UnavailableError`, an
 * `OutcomeUnknownError`, or a `TypeError` if an argument or the connection
 * string is invalid.
 */
export class Hub {
  /** Keeps Vue from making a proxy, which would lack the private members. */
  readonly [Symbol.toStringTag] = "Hub";
  readonly #rest: Rest;
  /** The calls that are under way. */
  readonly #calls = new Set<Promise<unknown>>();

  /** Throws a `TypeError` if the name or an option is invalid. */
  constructor(name: string, options?: Api.HubOptions);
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
  }

  /** Returns a WebSocket URL with an access token. It makes no request. */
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
    return `${aud.replace(/^http/, "ws")}?access_token=${token}`;
  }

  /**
   * Refuses the user's older tokens, and closes the sockets that have them. Call
   * it after you have committed a change that takes rights away. Once it has
   * resolved, the user sends and receives only what a newer token allows. The
   * exception is what your server has granted: undo an `addUserToGroup` with
   * `removeUserFromGroup`.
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
   * Ends the hub's sessions and streams, and deletes its subscriptions, history
   * and message ids. This can't be undone. A token that is still valid can use
   * the hub again, so stop issuing them first.
   */
  async empty(options: Api.CallOptions = {}): Promise<void> {
    await this.#json({ method: "POST", path: ":empty" }, options);
  }

  /**
   * Publishes a message. `duplicate` is true if the hub has already published
   * its id. The code is `PayloadMismatch` if that had other content.
   *
   * Metadata travels in headers here, so an uppercase key or a comma in a value
   * needs a transaction.
   *
   * With `excluded`, the message reaches only the group's other current members.
   * History does not keep such a message, and its data can't be `{ protobuf }`.
   */
  async publish(
    group: string,
    data: Payload,
    options: Api.PublishOptions = {},
  ): Promise<{ duplicate: boolean }> {
    checkOptions(options, [...SEND_OPTIONS, "excluded"]);
    checkExcluded(options);
    return this.#send(publishCall(group, data, options), options);
  }

  /**
   * Sends a message to all sessions of a user, such as each browser tab. The
   * options and the result are those of `publish`, but without `excluded`. The
   * data can't be `{ protobuf }`.
   *
   * The message reaches only sessions that exist now, and history does not keep
   * it. The call succeeds even if the user has no session. If messages must wait
   * for a user who is offline, give each user a group with history, and publish
   * to that group.
   */
  async sendToUser(
    user: string,
    data: Payload,
    options: Api.SendOptions = {},
  ): Promise<{ duplicate: boolean }> {
    checkOptions(options, SEND_OPTIONS);
    const path = `${userPath(user)}/:send`;
    return this.#send(sendCall(path, data, options), options);
  }

  /**
   * Like `sendToUser`, but for the session with this connection id. If that
   * session has ended, nobody gets the message. History does not keep the message.
   */
  async sendToConnection(
    id: string,
    data: Payload,
    options: Api.SendOptions = {},
  ): Promise<{ duplicate: boolean }> {
    checkOptions(options, SEND_OPTIONS);
    const path = `connections/${segment(id)}/:send`;
    return this.#send(sendCall(path, data, options), options);
  }

  /**
   * Like `sendToUser`, but for all sessions that the hub has now, except the
   * `excluded` ones. History does not keep the message.
   */
  async sendToAll(
    data: Payload,
    options: Api.PublishOptions = {},
  ): Promise<{ duplicate: boolean }> {
    checkOptions(options, [...SEND_OPTIONS, "excluded"]);
    checkExcluded(options);
    return this.#send(sendCall(":send", data, options), options);
  }

  /**
   * Adds the user's current sessions to a group. Rejects with the code `NotFound`
   * if the user has no session.
   *
   * A membership ends with its session, so a later session is not a member. To
   * add each new session, pass `groups` to `clientUrl`.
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
   * A client can still come back if it has the role to join, or if its URL lists
   * the group. To keep a user out, omit that role and that group from their new
   * URLs, and call `revokeTokens`.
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
   * Ends the user's current sessions, except the `excluded` ones.
   *
   * The clients may reconnect. To keep a user out, stop giving them client URLs,
   * and call `revokeTokens`.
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
   * Ends the session with this connection id, if it exists. The client may
   * reconnect. To keep its user out, stop giving them client URLs, and call
   * `revokeTokens`.
   */
  async closeConnection(
    id: string,
    options: Api.CallOptions = {},
  ): Promise<void> {
    const path = `connections/${segment(id)}`;
    await this.#json({ method: "DELETE", path }, options);
  }

  /**
   * Publishes 1 to 100 messages, all or none. Those whose ids the hub has
   * already published are left out.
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
   * Returns the last messages of a group. The code is `NotFound` if the group
   * keeps no history.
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
   * Yields a group's messages after a position, or else all that are kept,
   * oldest first. The code is `Compacted` if some may be gone.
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
   * Returns all members of a group, in the order of their connection ids. The
   * code is `NotFound` if the group has no presence rule.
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
   * Writes a whole stream. Resolves to true if it is complete, and to false if
   * it was cancelled. If the source throws, or `signal` is aborted, it aborts
   * the stream and rejects. The source is closed in every case. The code is
   * `StreamEnded` if the id was used before.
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
   * Stops a stream, and completes its job. Resolves to false if it is not open.
   * If it has yet to open, the hub cancels it then.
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
   * Creates a subscription to these groups or patterns, or replaces all its
   * settings. A pause goes on unless `paused` is given, so a worker can call this
   * at each start. The code is `Conflict` if the groups or `ordered` differ from
   * those of the existing subscription.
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

  /** Changes only the given settings, such as `{ paused: true }`. */
  async updateSubscription(
    name: string,
    options: Api.SubscriptionSettings & Api.CallOptions,
  ): Promise<Api.Subscription> {
    checkOptions(options, [...SETTINGS, "signal"]);
    const { signal, ...settings } = options;
    checkFinite(settings);
    return this.request("PATCH", subscriptionPath(name), settings, { signal });
  }

  /** The code is `NotFound` if there is no such subscription. */
  async getSubscription(
    name: string,
    options: Api.CallOptions = {},
  ): Promise<Api.Subscription> {
    return this.#json({ method: "GET", path: subscriptionPath(name) }, options);
  }

  /** Returns all subscriptions of the hub. */
  async listSubscriptions(
    options: Api.CallOptions = {},
  ): Promise<Api.Subscription[]> {
    const call = { method: "GET", path: "subscriptions" };
    return (await this.#json(call, options)).value;
  }

  /** Deletes a subscription with its messages, if it exists. */
  async deleteSubscription(
    name: string,
    options: Api.CallOptions = {},
  ): Promise<void> {
    const path = `${subscriptionPath(name)}/:deleteSubscription`;
    await this.#json({ method: "POST", path }, options);
  }

  /** Yields a subscription's messages in one state. It leases nothing. */
  subscriptionMessages<Json = any>(
    name: string,
    state: Api.MessageState,
    options: Api.CallOptions = {},
  ): AsyncGenerator<QueuedMessage<Json>, void> {
    return this.#list(`${subscriptionPath(name)}/messages`, { state }, options);
  }

  /**
   * Queues the dead letters with these keys again, or all. Resolves to their
   * number, or to 0 if the first response was lost.
   */
  async replay(
    name: string,
    keys?: readonly string[],
    options: Api.CallOptions = {},
  ): Promise<number> {
    if (keys !== undefined) checkStrings("keys", keys);
    const path = `${subscriptionPath(name)}/:replay`;
    return (await this.request("POST", path, { keys }, options)).replayed;
  }

  /**
   * Drops all messages in one state. Resolves to their number, or to 0 if the
   * first response was lost. With a `group`, only its held messages count.
   */
  async purge(
    name: string,
    state: Api.MessageState,
    options: Api.PurgeOptions = {},
  ): Promise<number> {
    checkOptions(options, ["group", "signal"]);
    const { group, signal } = options;
    // Without the group, the call would drop the messages of all groups.
    if ("group" in options && typeof group !== "string") {
      throw new TypeError("group must be a string");
    }
    const path = `${subscriptionPath(name)}/:purge`;
    const call = { method: "POST", path, query: { state, group } };
    return (await this.#json(call, { signal })).purged;
  }

  /**
   * Calls any REST operation except `:pull`, and returns its JSON, if it has
   * any. `path` is below the hub, and percent-encoded. `body` is sent as JSON.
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
    };
    if (call.body !== undefined && ["GET", "HEAD"].includes(call.method)) {
      throw new TypeError(`a ${call.method} has no body`);
    }
    return this.#json(call, options);
  }

  /**
   * Waits for the changes and streams that are under way, such as before the
   * process exits. The hub can still be used afterwards.
   */
  async close(): Promise<void> {
    await Promise.allSettled(this.#calls);
  }

  async #send(
    call: Call,
    { signal }: Api.CallOptions,
  ): Promise<{ duplicate: boolean }> {
    const { headers } = await this.#track(this.#rest.send({ ...call, signal }));
    return { duplicate: headers.has("x-oncewire-duplicate") };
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

function userPath(user: string): string {
  checkUser(user);
  return `users/${segment(user)}`;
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

function checkUser(user: string): void {
  if (typeof user !== "string" || user === "") {
    throw new TypeError("user must be a string that is not empty");
  }
  // The gateway would refuse the token.
  if ([".", ".."].includes(user) || user.trim() !== user) {
    throw new TypeError(`${JSON.stringify(user)} is not a valid user`);
  }
}

function checkExcluded({ excluded = [] }: Api.ExcludeOptions): void {
  checkStrings("excluded", excluded);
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

function checkStrings(name: string, values: readonly string[]): void {
  if (!Array.isArray(values) || values.some((one) => typeof one !== "string")) {
    throw new TypeError(`${name} must be an array of strings`);
  }
}
