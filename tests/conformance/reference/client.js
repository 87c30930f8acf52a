/**
 * A client that is written from the specification, to test the kit. It has the rules up to `level`, and a deliberate bug
 * wherever it asks `breaks(BUG)`. This file has its sockets and sessions.
 */
import { randomUUID } from "node:crypto";
import http from "node:http";
import { setTimeout as sleep } from "node:timers/promises";

import { CODECS } from "../wire/codecs.js";
import { connect } from "../wire/socket.js";
import { withEscapingBugs } from "./escaping.js";
import { Groups } from "./groups.js";
import { backoffMs, Requests } from "./requests.js";

const BAD_FRAME_CODES = [1003, 1007, 1009];
const CLOSE_WAIT_MS = 1_000;

export class Client {
  /** The `connected` of the session, with what the client has learnt since. */
  session;
  /** It is set while the client is online. */
  socket;
  #id = randomUUID();
  /** Like many HTTP libraries, it uses the connection of a refused handshake again. */
  #agent = new http.Agent({ keepAlive: true });
  #openCount = 0;
  #url;
  #needsUrl = true;
  #failures = 0;
  #isStopped = false;
  #silenceTimer;
  #silenceFactor = 1;
  #firstToken;
  #lastSequenceId = 0;

  /** `options` has `level`, `breaks(bug)`, `getUrl()`, `tokenGroups`, `protocol`, `responseTimeoutMs` and `report(event, fields)`. */
  constructor(options) {
    Object.assign(this, options);
    this.codec = withEscapingBugs(CODECS[options.protocol], this.breaks);
    this.requests = new Requests(this);
    this.groups = new Groups(this);
  }

  async run() {
    while (!this.#isStopped) {
      try {
        this.#onClose(await this.#useSocket());
      } catch (error) {
        console.error(error.message);
        if (this.#givesUpAt(error)) return;
      }
      await sleep(backoffMs(this.#failures++));
    }
  }

  async stop() {
    this.#isStopped = true;
    const { socket } = this;
    socket?.close(this.breaks("1.18") ? 4000 : 1000);
    await Promise.race([socket?.closed, sleep(CLOSE_WAIT_MS)]);
    this.requests.onStop();
  }

  /** Resumes with a new token. */
  renew() {
    this.#needsUrl = true;
    this.socket.destroy();
  }

  #givesUpAt({ status, isOfRoute }) {
    if (isOfRoute && this.breaks("stop when the route fails")) return true;
    if (status === 403 && this.breaks("stop at any 403")) return !this.session;
    return this.breaks("1.13");
  }

  async #fetchUrl() {
    try {
      return new URL(await this.getUrl());
    } catch (error) {
      throw Object.assign(error, { isOfRoute: true });
    }
  }

  /** Returns the close code, if there was a socket. */
  async #useSocket() {
    if (this.#needsUrl) this.#url = await this.#fetchUrl();
    this.#needsUrl = !this.session;
    const isOtherUser =
      this.session && this.session.subject !== this.#subject();
    if (isOtherUser && !this.breaks("4.3")) {
      this.#isStopped = true;
      return undefined;
    }
    const socket = await connect(
      this.session ? this.#resumeUrl() : this.#openUrl(),
      (frame) => this.#onFrame(frame, socket),
      {
        codec: this.codec,
        timeoutMs: 2 * this.responseTimeoutMs,
        agent: this.#agent,
      },
    );
    this.#watch(socket);
    if (this.session) {
      this.socket = socket;
      this.requests.onResume();
    }
    const code = await socket.closed;
    clearTimeout(this.#silenceTimer);
    this.socket = undefined;
    this.groups.onSocketEnd();
    return code;
  }

  /** Returns the `sub` of the newest token. */
  #subject() {
    const [, claims] = this.#url.searchParams.get("access_token").split(".");
    return JSON.parse(Buffer.from(claims, "base64url")).sub;
  }

  #openUrl() {
    const url = new URL(this.#url);
    if (this.breaks("2.1")) this.#id = `not-random-client-${this.#openCount++}`;
    if (this.level >= 2) url.searchParams.set("oncewire_client", this.#id);
    return url.href;
  }

  #resumeUrl() {
    const { connectionId, reconnectionToken, removals } = this.session;
    const url = new URL(this.#url);
    const query = url.searchParams;
    query.set("awps_connection_id", connectionId);
    query.set("awps_reconnection_token", reconnectionToken);
    if (this.level >= 4) {
      query.set("oncewire_token", query.get("access_token"));
      query.set("oncewire_removals", this.breaks("4.1") ? 0 : removals);
    }
    query.delete("access_token");
    if (this.breaks("1.11")) query.delete("hub");
    if (!this.breaks("growing resume URL")) return url.href;
    const attempts = this.session.resumeCount++;
    return url.href + `&awps_connection_id=${connectionId}`.repeat(attempts);
  }

  /** Starts the wait for the socket's next frame. */
  #watch(socket) {
    const timeoutMs = this.responseTimeoutMs * this.#silenceFactor;
    const giveUp = () => {
      this.#silenceFactor *= 2;
      socket.close(this.breaks("1.18") ? 1000 : 4000);
      setImmediate(socket.destroy);
    };
    const ping = () => {
      socket.send({ type: "ping" });
      if (this.breaks("1.14")) return;
      this.#silenceTimer = setTimeout(giveUp, timeoutMs);
    };
    clearTimeout(this.#silenceTimer);
    this.#silenceTimer = setTimeout(ping, 2 * timeoutMs);
  }

  #onFrame(frame, socket) {
    const name = frame.event ?? frame.type;
    this.#watch(socket);
    if (name === "disconnected") return;
    if (name === "ended") {
      this.session.tombstone = frame;
      return;
    }
    this.#failures = 0;
    if (this.session) this.session.hasAsked = false;
    if (name === "connected" && !this.session) this.#onConnected(frame, socket);
    if (name === "pong") this.#silenceFactor = 1;
    if (name === "ack") this.requests.onAck(frame);
    if (name === "message") this.#onMessage(frame);
    const isNotice = name === "added" || name === "removed";
    if (isNotice && this.level >= 3) this.#onNotice(frame);
    if (name === "renewed" && this.level >= 4) {
      this.session.removals = frame.removals ?? 0;
      this.groups.onRenewed(frame);
    }
    if (this.breaks("1.3") && name === "future") socket.destroy();
  }

  #onConnected(frame, socket) {
    const sequenceId = this.breaks("1.15") ? this.#lastSequenceId : 0;
    this.session = { ...frame, sequenceId, removals: 0, resumeCount: 0 };
    this.session.subject = this.#subject();
    this.session.noticeAt = 0;
    const hasLostSession = this.#firstToken !== undefined;
    this.#firstToken ??= frame.reconnectionToken;
    if (this.breaks("1.2")) this.session.reconnectionToken = this.#firstToken;
    this.#needsUrl = false;
    this.report("session", { connectionId: frame.connectionId });
    if (hasLostSession && !this.breaks("1.19")) this.report("gap", {});
    this.groups.onConnected(frame);
    this.socket = socket;
    this.requests.onConnected(frame);
  }

  #onMessage(message) {
    const { session } = this;
    if (this.breaks("1.3") && message.future) message.data = "";
    const step = message.sequenceId - session.sequenceId;
    const isNew = this.breaks("1.4") ? step <= 1 : step > 0;
    if (!isNew && this.breaks("1.5")) return;
    session.sequenceId = Math.max(session.sequenceId, message.sequenceId);
    if (isNew) this.#deliver(message);
    this.socket.send({ type: "sequenceAck", sequenceId: session.sequenceId });
  }

  #deliver(message) {
    if (message.group) this.groups.onMessage(message);
    else this.report("message", { text: message.data });
  }

  #onNotice({ event, groups, revision }) {
    if (revision <= this.session.noticeAt && !this.breaks("3.11")) return;
    this.session.noticeAt = revision;
    if (event === "removed") this.groups.onRemoved(groups);
    else if (!this.breaks("3.13")) this.groups.onAdded(groups);
  }

  #onClose(code) {
    const { session } = this;
    if (!session || this.#isStopped) return;
    session.hadBadFrame ||= BAD_FRAME_CODES.includes(code);
    session.hadNormalClose ||= code === 1000;
    if (code === 4001 && this.level >= 4 && !this.breaks("4.2")) {
      this.#needsUrl = true;
    }
    const isOver = code === 1000 || code === 1008;
    if (!isOver && !(this.breaks("1.11") && code === 1013)) return;

    const mayAsk = this.level >= 2 && !this.breaks("2.3") && !session.hasAsked;
    const needsTombstone = this.level >= 3 || this.requests.hasUnanswered;
    if (mayAsk && !session.tombstone && needsTombstone) {
      session.hasAsked = true;
      return;
    }
    this.session = undefined;
    this.#lastSequenceId = session.sequenceId;
    const keepsUrl = session.hadNormalClose && this.breaks("1.17");
    this.#needsUrl = !keepsUrl && !this.breaks("1.1");
    this.groups.onSessionLost(!session.tombstone && !this.breaks("3.14"));
    this.requests.onSessionLost(session);
  }
}
