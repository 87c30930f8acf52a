/**
 * Passes the gateway's messages and responses to the parts of the client that
 * they concern.
 */
import { Backpressure, type BackpressureOwner } from "./backpressure.js";
import { ignore, sleep } from "./base/async.js";
import { LONG_AGO, type Moment } from "./base/clock.js";
import type { Groups, Notice } from "./groups/groups.js";
import type { Backlog, GroupMessage, Inbox } from "./groups/inbox.js";
import { formatPosition } from "./groups/place.js";
import { isJoinOrLeave, type Request } from "./requests/request.js";
import type { Requests } from "./requests/requests.js";
import type { Streams } from "./streams/streams.js";
import { toEnvelope } from "./translator.js";
import type { Downstream, MessageFrame, Response } from "./wire/frames.js";
import { frameToJson } from "./wire/json.js";
import type { Subscriptions } from "./workers/subscriptions.js";

/** The requests that succeed only once their records have been read back. */
const LOGGED = [
  "subscribe",
  "settle",
  "transaction",
  "sendToGroup",
  "streamEnd",
];

/** A message as it was read from the socket. */
interface Arrival {
  type: "message";
  frame: MessageFrame;
  bytes: number;
  loggedAfter: Moment;
}

type AckFrame = Extract<Downstream, { type: "ack" }>;

export interface Parts {
  readonly requests: Requests;
  readonly inbox: Inbox;
  readonly groups: Groups;
  readonly streams: Streams;
  readonly subscriptions: Subscriptions;
}

export class Router {
  readonly #parts: Parts;
  readonly #backpressure: Backpressure;
  /**
   * The messages from the first one that has to wait. What changes the session's
   * groups waits among them, to keep its order.
   */
  #waiting: (Arrival | Notice | AckFrame)[] = [];
  #waitingBytes = 0;
  #waitingAcks = 0;
  /** While an ack is handled ahead of its turn, the last message before it. */
  #overtakenId = 0;
  /** The number of promises for which all messages wait. */
  #holds = 0;
  /**
   * A moment that precedes the record of each further message on this socket:
   * when the last `LOGGED` request that has succeeded was sent. The gateway
   * sends a response behind the messages of all earlier records. A pong proves
   * nothing, because a gateway that lags behind the log answers pings.
   */
  #loggedAfter = LONG_AGO;

  constructor(parts: Parts, owner: Omit<BackpressureOwner, "held">) {
    this.#parts = parts;
    this.#backpressure = new Backpressure({
      ...owner,
      held: () => this.#held(),
      onPause: (error) => {
        parts.subscriptions.pause();
        owner.onPause(error);
      },
    });
  }

  /** Ignores the frames that are about the session itself. */
  onFrame(frame: Downstream, bytes: number): void {
    const { inbox, streams, subscriptions } = this.#parts;
    switch (frame.type) {
      case "message":
        if (!inbox.isRedelivery(frame)) this.#admit(frame, bytes);
        return this.#routeWaiting();
      case "ack":
        this.#onAck(frame);
        return this.#routeWaiting();
      case "invokeResponse":
        return this.#onInvokeResponse(frame.invocationId, frame);
      case "streamAck":
      case "streamNack":
      case "streamClosed":
        return streams.onFrame(frame);
      case "system":
        if (frame.event === "unsubscribed") {
          subscriptions.onUnsubscribed(frame.subscription, frame.error);
        } else if (frame.event === "added" || frame.event === "removed") {
          this.#onNotice(frame);
        }
    }
  }

  /** Takes a request's final response. */
  onOutcome(request: Request, response: Response): void {
    const { groups, inbox, streams } = this.#parts;
    const { frame } = request;
    if (!response.error) {
      if (!response.duplicate && LOGGED.includes(frame.type)) {
        this.#loggedAfter = request.sentAt ?? LONG_AGO;
      }
      if (request.input) inbox.onCommitted(request.input.watermark);
    }
    const arrivedId = Math.max(inbox.receivedId, this.#overtakenId);
    groups.onOutcome(request, response, arrivedId);
    streams.onOutcome(request, response);
  }

  /** Routes no message until `promise` has settled. */
  holdUntil(promise: Promise<unknown>): void {
    this.#holds++;
    void promise.catch(ignore).then(() => {
      this.#holds--;
      this.#routeWaiting();
    });
  }

  /** Drops what waits. A resume brings the messages again, and repeats the requests. */
  detach(): void {
    if (this.#backpressure.isPaused) this.#parts.groups.onMessagesOvertaken();
    this.#backpressure.onSocketEnd();
    this.#waiting = [];
    this.#waitingBytes = 0;
    this.#waitingAcks = 0;
    this.#loggedAfter = LONG_AGO;
  }

  toGroupMessage(frame: MessageFrame, gapsBefore = 0): GroupMessage {
    const position = this.#parts.groups.positionOf(frame);
    return {
      ...toEnvelope(frame),
      revision: frame.revision,
      stream: frame.stream,
      position: position && formatPosition(position),
      ...(gapsBefore > 0 && { gapsBefore }),
    };
  }

  #admit(frame: MessageFrame, bytes: number): void {
    if (this.#backpressure.admit()) {
      const loggedAfter = this.#loggedAfter;
      this.#waiting.push({ type: "message", frame, bytes, loggedAfter });
      this.#waitingBytes += bytes;
    } else if (frame.delivery) {
      this.#parts.subscriptions.onIgnored(frame.delivery);
    }
  }

  #held(): Backlog {
    const { inbox } = this.#parts;
    // The loop may have ended since the last message.
    if (this.#backpressure.isPaused) inbox.passUnread();
    const { messages, bytes } = inbox.held;
    return {
      messages: messages + this.#waiting.length,
      bytes: bytes + this.#waitingBytes,
    };
  }

  #routeWaiting(): void {
    const { groups, inbox } = this.#parts;
    while (this.#waiting[0] && this.#holds === 0) {
      const item = this.#waiting[0];
      const isBlocked = item.type === "message" && groups.awaitsAck(item.frame);
      if (isBlocked && this.#waitingAcks === 0) return;
      if (isBlocked || item.type === "ack") {
        this.#routeFirstAck();
        continue;
      }
      this.#waiting.shift();
      if (item.type === "system") {
        groups.onNotice(item);
        continue;
      }
      this.#waitingBytes -= item.bytes;
      if (!inbox.isRedelivery(item.frame)) this.#onMessage(item);
    }
  }

  #routeFirstAck(): void {
    const index = this.#waiting.findIndex(({ type }) => type === "ack");
    const [ack] = this.#waiting.splice(index, 1) as [AckFrame];
    this.#waitingAcks--;
    for (const item of this.#waiting.slice(0, index)) {
      if (item.type === "message") this.#overtakenId = item.frame.sequenceId;
    }
    this.#parts.requests.onAck(ack.ackId, ack);
    this.#overtakenId = 0;
  }

  #onAck(ack: AckFrame): void {
    const { requests } = this.#parts;
    const isAnswered = (request: Request) =>
      request.frame.ackId === ack.ackId && isJoinOrLeave(request);
    if (this.#waiting.length > 0 && requests.outstanding.some(isAnswered)) {
      this.#waiting.push(ack);
      this.#waitingAcks++;
    } else {
      requests.onAck(ack.ackId, ack);
    }
  }

  #onNotice(notice: Notice): void {
    // It must follow the ignored messages, and the resume repeats it.
    if (this.#backpressure.isPaused) return;
    if (!this.#parts.groups.isNew(notice)) return;
    this.#waiting.push(notice);
    // A loop that keeps up takes the earlier messages first, and so has one gap.
    if (notice.event === "removed") this.holdUntil(sleep(0));
    else this.#routeWaiting();
  }

  #onMessage({ frame, bytes, loggedAfter }: Arrival): void {
    const { groups, inbox, subscriptions } = this.#parts;
    inbox.route(frame, bytes, () => {
      if (!frame.delivery) return groups.route(frame, bytes);
      subscriptions.onDelivery(toEnvelope(frame), frame.delivery, loggedAfter);
    });
    inbox.passUnread();
  }

  /**
   * Each call with this id gets a response of its own. A mismatch is answered
   * at once, so it belongs to a later call.
   */
  #onInvokeResponse(id: string, response: Response): void {
    const { requests } = this.#parts;
    const calls = requests
      .filter((frame) => frame.type === "invoke" && frame.invocationId === id)
      .filter(({ phase }) => phase === "sent");
    const differs = ({ frame }: Request) =>
      frameToJson(frame) !== frameToJson(calls[0]!.frame);
    const isMismatch = response.error?.name === "PayloadMismatch";
    const call = (isMismatch ? calls.find(differs) : undefined) ?? calls[0];
    if (call) requests.finish(call, response);
  }
}
