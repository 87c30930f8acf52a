/** One user's client, with a link, a token route and groups of its own, and a record of all that happens to it. */
import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";

import { Link } from "../../tools/js/link.js";
import { judge } from "../judge/judge.js";
import { actionOf } from "../wire/polling.js";
import { showUrl, Tap } from "../wire/tap.js";
import { isCheck } from "../wire/upgrade.js";
import { Application } from "./application.js";
import { Balancer } from "./balancer.js";
import { Dice } from "./dice.js";
import { Hub } from "./hub.js";
import { Readers } from "./readers.js";
import { Sender } from "./sender.js";
import { TokenRoute } from "./token_route.js";
import { Trial } from "./trial.js";

const RESPONSE_TIMEOUT_MS = 500;

/** The ways in which a token gives a group. */
export const ACCESS = ["named", "role", "both"];

/** By the first part of a group's name, how many messages its history keeps. */
export const HISTORY_MAX = { plain: 0, short: 20, long: 100 };

/** The gateways' configuration. No session may expire because the machine is slow. */
export const CONFIG = `
session_retention_seconds = 600
[[hubs."chat".history]]
groups = "short.**"
messages_max = ${HISTORY_MAX.short}
[[hubs."chat".history]]
groups = "long.**"
messages_max = ${HISTORY_MAX.long}
`;

/** A consumer's world does not use these features, because what they open ends with the process. */
const NOT_FOR_CONSUMERS = ["handles", "leave", "jobs"];

/** What each level of the specification promises, as features that an adapter need not announce. */
const FEATURES_OF_LEVELS = [
  [],
  ["tombstones"],
  ["history", "tokenHistory"],
  ["renewal"],
];

export class World extends Trial {
  /** See `judge.js`. */
  events = [];
  /** By group, one of `ACCESS`, or `"none"`. */
  rights = {};
  hasChangedRights = false;
  /** The groups that the application begins to read through handles. It reads the others through their own readers. */
  handleGroups = [];
  /** Only a world whose transport is `"http"` has one. */
  balancer;
  #transport;
  /** While this is set, the client's connections fail, and it gets the path of each handshake. */
  #onIntercepted;

  /** `user` is a name that no other world on the deployment has. */
  constructor(deployment, user, seed, patienceMs) {
    super(patienceMs);
    this.deployment = deployment;
    this.hub = new Hub(deployment.gateways[0].endpoint);
    this.user = user;
    this.seed = seed;
    this.dice = new Dice(seed);
    this.groups = Object.keys(HISTORY_MAX).map((kind) => `${kind}.${user}`);
    this.queue = `jobs-${user}`;
  }

  /**
   * Starts the adapter `command`, but not yet its client, which must keep the promises of `level`. With `showsFrames`,
   * the trace has the frames, and the client only uses the first gateway. If `transport` is `"http"`, the client
   * talks to all gateways through a `Balancer` instead. All ends after test `t`.
   */
  async prepare(t, command, { level, transport, showsFrames }) {
    const { groups, queue } = this;
    this.#transport = transport;
    this.application = await Application.create(t, this, command);
    const promised = FEATURES_OF_LEVELS.slice(0, level).flat();
    this.features = [...this.application.features, ...promised];
    this.record({ event: "client", features: this.features });
    this.sender = await Sender.start(t, this, [...groups, queue]);
    await this.#startLink(t, showsFrames);
    this.route = await TokenRoute.start(t, {
      sign: (life) => this.hub.clientUrl({ ...this.#claims(), ...life }),
      dice: new Dice(`${this.seed} route`),
      note: (text) => this.note(text),
    });
  }

  /** Starts the client, and waits until it reads all groups. Without a `protocol`, the dice choose one. */
  async start({ isConsumer = false, access = ACCESS, protocol }) {
    const { dice, groups, queue } = this;
    this.isConsumer = isConsumer;
    this.tokenSeconds = dice.pick([3_600, 3_600, 4]);
    this.record({ event: "group", group: queue, historyMax: 0 });
    for (const group of groups) {
      this.rights[group] = dice.pick(access);
      if (this.can("handles") && dice.pick([true, false])) {
        this.handleGroups.push(group);
      }
      const historyMax = HISTORY_MAX[group.split(".")[0]];
      const inToken = this.#isOnlyInToken(group);
      this.record({ event: "group", group, historyMax, inToken });
    }
    this.readers = new Readers(this);
    if (this.can("jobs")) await this.#createSubscription();

    const chosen = dice.pick(["json", "protobuf"]);
    const settings = {
      route: this.route.url,
      protocol: protocol ?? (this.has("protobuf") ? chosen : "json"),
      transport: this.#transport,
      responseTimeoutMs: RESPONSE_TIMEOUT_MS,
      outstandingMax: dice.pick([100, 100, 2]),
      isConsumer,
    };
    const { rights, tokenSeconds } = this;
    this.note(JSON.stringify({ ...settings, tokenSeconds, ...rights }));
    await this.application.start(settings);
  }

  /** Returns true if the adapter has announced the feature, or its level has it. */
  has(feature) {
    return this.features.includes(feature);
  }

  /** True if others may write streams to the client's groups. */
  get hasStreams() {
    return this.has("streams") || this.has("skipsStreams");
  }

  /** Returns true if this world uses it, too. */
  can(feature) {
    if (this.isConsumer && NOT_FOR_CONSUMERS.includes(feature)) return false;
    return this.has(feature);
  }

  record(event) {
    this.events.push(event);
  }

  setAccess(group, access) {
    this.note(`the access to ${group} is now ${access}`);
    this.record({ event: "rights", group });
    this.hasChangedRights = true;
    this.rights[group] = access;
    if (this.has("strictGaps")) return;
    // A token can take the group's own reader out and put it back, which is no gap.
    this.readers.of(group).isExcused = true;
    this.readers.of(group).onEnd();
  }

  async revoke() {
    this.note("the tokens are revoked");
    this.record({ event: "revocation" });
    if (!this.has("renewal")) {
      // This ends the session that the client has, even if it notices much later, and any that it is opening.
      const { connectionId } = this.application;
      this.record({ event: "sessionEnd", connectionId });
      this.record({ event: "sessionEnd" });
    }
    await this.hub.revokeTokens(this.user);
  }

  async endSession(connectionId = this.application.connectionId) {
    this.note(`the server ends the session ${connectionId}`);
    this.record({ event: "sessionEnd", connectionId });
    await this.hub.request("DELETE", `connections/${connectionId}`);
  }

  /** Keeps the client from the gateways, until `action` has run with the WebSocket URL of its next handshake. */
  async intercept(action) {
    let path;
    this.#onIntercepted = (one) => (path ??= one);
    this.link.cut();
    this.link.mend();
    await this.until("the client's next connection", () => path);
    const url = new URL(path, this.hub.endpoint);
    url.searchParams.delete("oncewire_http");
    url.searchParams.delete("oncewire_subprotocol");
    await action(url);
    this.#onIntercepted = undefined;
  }

  /** Ends the faults, waits until the client has caught up, and checks everything so far. */
  async settle() {
    const { application } = this;
    this.note("the faults end");
    this.link.mend();
    this.route.mend();
    this.balancer?.failures.clear();
    await this.#restoreRights();
    application.database?.release();
    await application.restart();
    await application.awaitAnswers();
    await this.#joinLostGroups();
    await this.#awaitMarkers();
    await this.#awaitJoins();
    this.record({ event: "settled" });
    await this.#awaitJobs();
    await this.check();
  }

  /** Closes the client, whatever is under way. */
  async close() {
    await this.application.stop("close");
    await this.check();
  }

  /** Throws if the client has broken a promise so far. */
  async check() {
    const before = [...this.events];
    await this.sender.catchUp();
    const later = this.events.slice(before.length);
    const logged = later.filter(({ event }) => event === "logged");
    const violations = [...this.failures, ...judge([...before, ...logged])];
    assert.ok(violations.length === 0, violations.join("\n"));
  }

  #isOnlyInToken(group) {
    const access = this.rights[group];
    const isJoined = !this.handleGroups.includes(group);
    return access === "named" || (access === "both" && !isJoined);
  }

  #claims() {
    const roles = [`oncewire.subscribe.${this.queue}`];
    const groups = [];
    for (const [group, access] of Object.entries(this.rights)) {
      if (access === "none") continue;
      roles.push(`webpubsub.sendToGroup.${group}`);
      if (access !== "named") roles.push(`webpubsub.joinLeaveGroup.${group}`);
      if (access !== "role") groups.push(group);
    }
    const { user, link, tokenSeconds: seconds } = this;
    return { user, roles, groups, seconds, endpoint: link.endpoint };
  }

  /** The link leads each connection to any of the gateways. */
  async #startLink(t, showsFrames) {
    const interceptor = http.createServer(({ method, url }, response) => {
      this.note(`a socket → ${method} ${showUrl(url)}`);
      this.note("a socket ← 502, by the kit");
      if (isHandshake(method, url)) this.#onIntercepted?.(url);
      // Otherwise a client with a pool would make each further attempt on this connection.
      response.writeHead(502, { connection: "close" }).end();
    });
    await once(interceptor.listen(0, "127.0.0.1"), "listening");
    t.after(() => interceptor.close());
    const dice = new Dice(`${this.seed} gateways`);
    let targets = this.deployment.gateways;
    if (this.#transport === "http") {
      this.balancer = await Balancer.start(t, targets, this);
      targets = [this.balancer];
    } else if (showsFrames) {
      targets = [await Tap.start(t, targets, this)];
    }
    const get = () =>
      this.#onIntercepted
        ? `127.0.0.1:${interceptor.address().port}`
        : dice.pick(targets).address;
    this.link = await Link.start(t);
    Object.defineProperty(this.link, "upstream", { get });
  }

  #createSubscription() {
    const body = {
      groups: [this.queue],
      ordered: true,
      ackWaitSeconds: 5,
      backoffSeconds: [0],
      deliveriesMax: 100,
    };
    return this.hub.request("PUT", `subscriptions/${this.queue}`, { body });
  }

  /** Gives back each group that was taken, so that a strict reader must show what it has missed. */
  async #restoreRights() {
    if (!this.hasChangedRights || !this.has("strictGaps")) return;
    for (const group of this.groups) {
      if (this.rights[group] === "none") this.setAccess(group, "role");
    }
    await this.revoke();
  }

  /** An adapter with handles can't keep trying a refused group by itself, because a join may not be mixed with those. */
  async #joinLostGroups() {
    if (!this.hasChangedRights || !this.has("handles")) return;
    for (const group of this.groups) {
      const mayBeLost = this.rights[group] === "role";
      if (mayBeLost && this.readers.of(group).isOwed) {
        this.application.join(group);
      }
    }
    await this.application.awaitAnswers();
  }

  /** Waits until each reader has a new message. One that is told of a gap meanwhile needs another. */
  async #awaitMarkers() {
    const gapsOf = new Map(this.readers.owed.map((one) => [one, one.gapCount]));
    const first = this.sender.lastId + 1;
    await this.sender.send(this.groups);
    for (let [reader, gapCount] of gapsOf) {
      await this.until(`a new message for ${reader.name}`, async () => {
        if (reader.hasEnded || reader.highestId >= first) return true;
        if (reader.gapCount === gapCount) return false;
        gapCount = reader.gapCount;
        await this.sender.send([reader.group]);
      });
    }
  }

  /**
   * A marker can come before the ack of the join in a new session, and so before its gap (rules 1.6, 1.16 and 3.9). The ack
   * of a later publish can't.
   */
  async #awaitJoins() {
    this.application.publish(this.groups[0]);
    await this.application.awaitAnswers();
  }

  async #awaitJobs() {
    const jobs = this.events.filter(
      ({ event, group }) => event === "send" && group === this.queue,
    );
    if (jobs.length === 0) return;
    await this.until("the jobs", async () => {
      const path = `subscriptions/${this.queue}`;
      const { completed } = await this.hub.request("GET", path);
      const hasBegun = ({ id }) =>
        this.events.some((one) => one.event === "job" && one.id === id);
      return completed === jobs.length && jobs.every(hasBegun);
    });
  }
}

function isHandshake(method, url) {
  return method === "GET" ? !isCheck(url) : actionOf(url) === "open";
}
