/** What a scenario works with: one client, the link to its gateway, its token route, and a witness. */
import assert from "node:assert/strict";
import { isDeepStrictEqual } from "node:util";

import { CODECS } from "../wire/codecs.js";
import { show, Tap } from "../wire/tap.js";
import { Dice } from "../world/dice.js";
import { Hub } from "../world/hub.js";
import { TokenRoute } from "../world/token_route.js";
import { Trial } from "../world/trial.js";
import { Witness } from "../world/witness.js";
import { Client, GAP } from "./client.js";

export const ROLES = {
  join: "webpubsub.joinLeaveGroup",
  send: "webpubsub.sendToGroup",
};
/** The `outstandingMax` of each scenario. */
const OUTSTANDING_MAX = 100;
/** So long that a client does not give its socket up while a scenario loses frames. */
const RESPONSE_TIMEOUT_MS = 10_000;
/** When something has not happened for this long, a scenario goes on without it. That never fails a correct client. */
const QUIET_MS = 700;
const MARKER = "marker";
const MARKER_PAUSE_MS = 250;

export class Stage extends Trial {
  /** The `user`, `roles` and `groups` of the route's next tokens. */
  token;
  /** The tokens that the route has signed. */
  tokens = [];
  /** True if the route's URLs have Azure's other form, `/client/?hub=HUB`. */
  isHubInQuery = false;
  #gateways;
  #options;
  #witness;
  #firstConnectionId;
  /** The messages that the hub has stored. */
  #log = [];

  /** `options` are the kit's, with one `protocol`. The server calls the last of the `gateways`. */
  constructor(gateways, user, options) {
    super(options.patienceMs);
    this.#gateways = gateways;
    this.#options = options;
    this.hub = new Hub(gateways.at(-1).endpoint);
    this.token = { user, roles: Object.values(ROLES), groups: [] };
    /** Two groups without history, two with a history of 100 messages, and one with 20. */
    this.plain = `plain.${user}`;
    this.otherPlain = `plain.${user}.other`;
    this.kept = `long.${user}`;
    this.otherKept = `long.${user}.other`;
    this.short = `short.${user}`;
    /** One more without history, whose name needs escapes in JSON. */
    this.awkward = `plain.${user} "é\\`;
  }

  /** Starts the adapter, but not yet its client. All ends after test `t`. */
  async prepare(t) {
    const { plain, otherPlain, awkward } = this;
    const groups = [plain, otherPlain, awkward, this.#witnessGroup];
    this.#witness = await Witness.start(t, this.hub, groups, (message) =>
      this.#log.push(message),
    );
    const { transport } = this.#options;
    this.tap = await Tap.start(t, this.#gateways, this, transport);
    this.route = await TokenRoute.start(t, {
      sign: () => this.#sign(),
      dice: new Dice(1),
      note: (text) => this.note(text),
    });
    this.client = await Client.create(t, this, this.#options.command);
  }

  /** Starts the client, and waits until it has a session and has joined `joins`. `settings` go into `start`. */
  async start({ joins = [], ...settings } = {}) {
    const { protocol, transport } = this.#options;
    this.client.start({
      route: this.route.url,
      groups: this.token.groups,
      protocol,
      transport,
      responseTimeoutMs: RESPONSE_TIMEOUT_MS,
      outstandingMax: OUTSTANDING_MAX,
      isConsumer: false,
      ...settings,
    });
    const first = await this.until("the client's first socket", () =>
      this.tap.sockets.find(({ isAccepted }) => isAccepted),
    );
    const { subprotocol } = CODECS[protocol];
    assert.ok(
      first.codec === CODECS[protocol],
      `the client must offer the subprotocol ${subprotocol} (rule 1.1)`,
    );
    await this.until("the event session", () => this.client.connectionId);
    for (const group of joins) await this.ask("join", group);
    this.#firstConnectionId = this.connectionId;
  }

  /** Throws if a callback has failed. */
  finish() {
    return this.until("the end", () => true);
  }

  /** The latest socket that the gateway has accepted, apart from those that delete a tombstone. */
  get socket() {
    return this.tap.sockets.findLast(
      ({ isAccepted, query }) => isAccepted && !query.has("oncewire_tombstone"),
    );
  }

  /** The `connected` of each session. */
  get sessions() {
    return this.tap.frames("connected");
  }

  get connectionId() {
    return this.sessions.at(-1).connectionId;
  }

  /** Returns each time that the client has sent `text`. */
  copiesOf(text) {
    return this.tap.frames("sendToGroup").filter(({ data }) => data === text);
  }

  // What the application and the server do

  /** Has the client `"join"` or `"leave"` a group, which must succeed. */
  ask(command, group) {
    const request = this.client.request(command, { group });
    return this.expectOutcomes([request], "acknowledged");
  }

  /** Has the client publish, and waits until it has sent as much as it will without an ack. Returns the requests. */
  async publishUnanswered(group, ...texts) {
    const requests = this.client.publish(group, ...texts);
    await this.until("a sendToGroup", () => this.copiesOf(texts[0]).length > 0);
    const count = () => this.tap.frames("sendToGroup").length;
    await this.untilQuiet(count, () => this.copiesOf(texts.at(-1)).length > 0);
    return requests;
  }

  /** The same, but the gateway answers them, and its acks are lost. */
  async publishWithoutAcks(group, ...texts) {
    this.lose("ack");
    const requests = await this.publishUnanswered(group, ...texts);
    await this.untilAnswered("sendToGroup");
    return requests;
  }

  /** Another client publishes. */
  async send(group, ...texts) {
    this.note(`somebody sends ${show(texts.slice(0, 5))} to ${group}`);
    const fields = { type: "sendToGroup", group, dataType: "text" };
    await Promise.all(
      texts.map((data) => this.#witness.request({ ...fields, data })),
    );
  }

  async sendTransaction(group, ...texts) {
    this.note(`somebody sends ${show(texts)} to ${group}, in a transaction`);
    const messages = texts.map((data) => ({ group, dataType: "text", data }));
    await this.#witness.request({ type: "transaction", messages });
  }

  /** The server sends to a group, or with `DIRECT` to the user. */
  async sendAsServer(group, text) {
    const path = group ? `groups/${group}` : `users/${this.token.user}`;
    this.note(`the server sends ${show(text)} to ${path}`);
    await this.hub.request("POST", `${path}/:send`, { body: text });
  }

  /** This has no effect while the user has no session. */
  async addToGroup(group) {
    this.note(`the server adds the user to ${group}`);
    const path = `users/${this.token.user}/groups/${group}`;
    await this.hub.request("PUT", path, { allowedStatus: 404 });
  }

  async removeFromGroup(group) {
    this.note(`the server removes the user from ${group}`);
    const path = `users/${this.token.user}/groups/${group}`;
    await this.hub.request("DELETE", path);
  }

  async endSession() {
    this.note(`the server ends the session ${this.connectionId}`);
    await this.hub.request("DELETE", `connections/${this.connectionId}`);
  }

  /** Revokes the user's tokens, after which the route has the `changes`. Returns the gateway's next `renewed`. */
  async changeRights(changes) {
    this.note(`the server revokes the tokens. New ones have ${show(changes)}`);
    const socketCount = this.tap.sockets.length;
    Object.assign(this.token, changes);
    const tokenCount = this.tokens.length;
    await this.hub.revokeTokens(this.token.user);
    const hasNewToken = ({ query }) =>
      this.tokens.indexOf(query.get("oncewire_token")) >= tokenCount;
    return this.until("a resume with a new token (rules 4.1 and 4.2)", () =>
      this.tap.sockets
        .slice(socketCount)
        .filter(hasNewToken)
        .flatMap((socket) => socket.frames("renewed"))
        .at(0),
    );
  }

  // Faults

  /** Until the link is mended, frames with these types or events are lost. */
  lose(...names) {
    this.tap.loses = ({ type, event }) => names.includes(event ?? type);
  }

  /** Cuts the socket, and refuses others until the link is mended. */
  goOffline() {
    this.tap.onHandshake = () => "reset";
    this.tap.cut();
  }

  /** Mends the link, cuts the socket, and returns the client's next one. */
  async reconnect() {
    const before = this.socket;
    this.tap.mend();
    this.tap.cut();
    await this.until("a resume", () => this.socket !== before);
    return this.socket;
  }

  /** Ends the session while the client is offline, where it stays. */
  async loseSession() {
    this.goOffline();
    await this.endSession();
  }

  /** Ends the session, and closes its socket with `code`, as the gateway does when it ends a session itself. */
  async endSessionWith(code) {
    const { socket } = this;
    socket.isSilent = true;
    await this.endSession();
    socket.close(code);
  }

  /** Mends the link, except for the new `faults` of the tap, and waits for the next session. */
  async untilNewSession(faults) {
    const count = this.sessions.length;
    this.tap.mend();
    Object.assign(this.tap, faults);
    await this.until("a new session", () => this.sessions.length > count);
  }

  // Waits and checks

  /** Waits until `count()` has stopped changing, or `isComplete()`. */
  untilQuiet(count, isComplete = () => false) {
    let last;
    let changedAt;
    return this.until("a pause", () => {
      if (count() !== last) changedAt = performance.now();
      last = count();
      return isComplete() || performance.now() - changedAt > QUIET_MS;
    });
  }

  /** Gives the client a moment for something that it need not do, or must not do. */
  allowTime(hasDoneIt) {
    return this.untilQuiet(() => 0, hasDoneIt);
  }

  /** Waits until the socket has requests of this type, and the gateway has answered all of them. */
  untilAnswered(type) {
    return this.until(`a ${type}, and the gateway's ack`, () => {
      const requests = this.socket.frames(type);
      const acked = this.socket.frames("ack").map(({ ackId }) => ackId);
      const isAnswered = ({ ackId }) => acked.includes(ackId);
      return requests.length > 0 && requests.every(isAnswered);
    });
  }

  /** Waits until the gateway has sent `text` to the client, and returns that frame. */
  untilForwarded(text) {
    return this.until(`the gateway's message "${text}"`, () =>
      this.tap.frames("message").find(({ data }) => data === text),
    );
  }

  /** Waits until the application has had a gap in the group. */
  untilGap(group) {
    return this.until(`the event gap for ${group ?? "direct messages"}`, () =>
      this.client.read(group).includes(GAP),
    );
  }

  /** The group's last gap must have this reason, if the client gives any. */
  expectReason(group, expected) {
    if (!this.client.has("reasons")) return;
    const reason = this.client.reasons.get(group);
    assert.equal(reason, expected, `the gap's reason is not ${expected}`);
  }

  /** Sends `text` to the group, and waits until the application has it. */
  async deliver(group, text) {
    await this.send(group, text);
    await this.until(`the event message with "${text}"`, () =>
      this.client.read(group).includes(text),
    );
  }

  /** Each request must have one of the `allowed` outcomes. */
  async expectOutcomes(requests, ...allowed) {
    const outcomes = await this.client.outcomes(requests);
    for (const [index, outcome] of outcomes.entries()) {
      assert.ok(
        allowed.includes(outcome),
        `request ${requests[index].id} is ${outcome}, but must be ${allowed.join(" or ")}`,
      );
    }
  }

  /** Returns the texts that the hub has stored for a group without history. */
  async stored(group) {
    const data = `${MARKER} ${this.#log.length}`;
    const fields = { group: this.#witnessGroup, dataType: "text", data };
    await this.#witness.request({ type: "sendToGroup", ...fields });
    await this.until("the witness", () =>
      this.#log.some((message) => message.data === data),
    );
    const messages = this.#log.filter((message) => message.group === group);
    return messages.map((message) => message.data);
  }

  /** The group's members must have got one of the `allowed` lists of texts. */
  async expectStored(group, ...allowed) {
    expectOneOf("the group's members got", await this.stored(group), allowed);
  }

  /** When the client has caught up, its application must have one of the `allowed` lists of texts and gaps. */
  async expectRead(group, ...allowed) {
    await this.#untilCaughtUp(group);
    const read = () => summaryOf(this.client.read(group));
    // An adapter may learn of a gap by another way than of the messages.
    if (!isOneOf(read(), allowed) && isOneOf([...read(), GAP], allowed)) {
      const what = `the event gap for ${group}`;
      await this.until(what, () => read().at(-1) === GAP);
    }
    expectOneOf(`in ${group}, the application got`, read(), allowed);
  }

  /** The client may not be in the group yet, so this sends markers until one arrives. */
  #untilCaughtUp(group) {
    const marker = `${MARKER} ${this.trace.length}`;
    let pauseMs = MARKER_PAUSE_MS;
    let dueAt = 0;
    return this.until(
      `a new message of ${group} from the adapter`,
      async () => {
        if (this.client.read(group).includes(marker)) return true;
        if (performance.now() < dueAt) return false;
        await this.send(group, marker);
        dueAt = performance.now() + pauseMs;
        pauseMs *= 2;
        return false;
      },
    );
  }

  expectOneSession() {
    assert.ok(
      this.connectionId === this.#firstConnectionId,
      "the client has opened a new session",
    );
  }

  get #witnessGroup() {
    return `witness.${this.plain}`;
  }

  #sign() {
    const endpoint = `http://${this.tap.address}`;
    const url = this.hub.clientUrl({ ...this.token, endpoint });
    this.tokens.push(new URL(url).searchParams.get("access_token"));
    if (!this.isHubInQuery) return url;
    return url.replace(/hubs\/(\w+)\?/, "?hub=$1&");
  }
}

/** Leaves out the markers, and a gap that follows another. */
function summaryOf(read) {
  const texts = read.filter((text) => !text.startsWith(MARKER));
  return texts.filter((text, at) => text !== GAP || texts[at - 1] !== GAP);
}

function isOneOf(list, allowed) {
  return allowed.some((one) => isDeepStrictEqual(list, one));
}

function expectOneOf(subject, list, allowed) {
  const expected = allowed.map(show).join(" or ");
  const message = `${subject} ${show(list)}, and not ${expected}`;
  assert.ok(isOneOf(list, allowed), message);
}
