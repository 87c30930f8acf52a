/**
 * Passes the gateway's messages and responses to the parts of the client that
 * they concern.
 */
import { Backpressure, type BackpressureOwner } from "./backpressure.js";
import { ignore, sleep } from "./base/async.js";
import { LONG_AGO, type Moment } from "./base/clock.js";
import type { Groups, Removal } from "./groups/groups.js";
import type { Backlog, GroupMessage, Inbox } from "./groups/inbox.js";
import { formatPosition } from "./groups/place.js";
import type { Request } from "./requests/request.js";
import type { Requests } from "./requests/requests.js";
import type { Streams } from "./streams/streams.js";
import { toEnvelope } from "./translator.js";
import type {
  Downstream,
  MessageFrame,
  RemovedFrame,
  Response,
  Upstream,
} from "./wire/frames.js";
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
  frame: MessageFrame;
  bytes: number;
  loggedAfter: Moment;
}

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
  /** The messages from the first one that waits for a join's ack. */
  #waiting: (Arrival | Removal)[] = [];
  #waitingBytes = 0;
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
    const { inbox, requests, streams, subscriptions } = this.#parts;
    switch (frame.type) {
      case "message":
        if (!inbox.isRedelivery(frame)) this.#admit(frame, bytes);
        return this.#routeWaiting();
      case "ack":
        requests.onAck(frame.ackId, frame);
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
        } else if (frame.event === "removed") {
          this.#onRemoved(frame);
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
    const isChange = frame.type === "joinGroup" || frame.type === "leaveGroup";
    let lastWaitingId: number | undefined;
    for (const item of isChange ? this.#waiting : []) {
      if ("frame" in item) lastWaitingId = item.frame.sequenceId;
      else if (!response.error) noteOvertaking(item, frame);
    }
    if (frame.type === "leaveGroup" && !response.error) {
      groups.onLeft(frame.group, request, lastWaitingId ?? inbox.receivedId);
    }
    groups.onOutcome(request, response, lastWaitingId !== undefined);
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

  /** Drops the messages that wait. A resumed session sends them again. */
  detach(): void {
    if (this.#backpressure.isPaused) this.#parts.groups.onMessagesOvertaken();
    this.#backpressure.onSocketEnd();
    this.#waiting = [];
    this.#waitingBytes = 0;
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
      this.#waiting.push({ frame, bytes, loggedAfter: this.#loggedAfter });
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
      if ("frame" in item && groups.awaitsAck(item.frame)) return;
      this.#waiting.shift();
      if ("frame" in item) this.#waitingBytes -= item.bytes;
      if (!("frame" in item)) groups.onRemoved(item);
      else if (!inbox.isRedelivery(item.frame)) this.#onMessage(item);
    }
  }

  #onRemoved({ revision, groups }: RemovedFrame): void {
    // It must follow the ignored messages, and the resume repeats it.
    if (this.#backpressure.isPaused) return;
    if (!this.#parts.groups.isNewRemoval(revision)) return;
    const rejoined = new Set<string>();
    this.#waiting.push({ revision, groups: new Set(groups), rejoined });
    // A loop that keeps up takes the earlier messages before it hears of the gap.
    this.holdUntil(sleep(0));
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

/** The ack of a join or a leave is handled at once, although the removal is older. */
function noteOvertaking(removal: Removal, frame: Upstream): void {
  if (frame.type === "joinGroup") removal.rejoined.add(frame.group);
  if (frame.type === "leaveGroup") removal.groups.delete(frame.group);
}
