/**
 * The lab's publishers and subscribers. Each has a client, counters and a
 * socket state.
 */
import { SessionLostError, type StartResult } from "oncewire-client";

import {
  type Link,
  type LinkKind,
  type LinkListener,
  OfficialLink,
  ProtobufLink,
  type ProtobufLinkListener,
  type TraceEvent,
} from "../links/index.js";
import { negotiate } from "../gateway.js";
import { randomId } from "../random.js";
import { DeliveryChecker, parseChecker } from "./delivery_checker.js";
import { tabGroup } from "./saved_lab.js";

/**
 * The maximum number of publishes in flight per publisher. Further ones wait in
 * its backlog.
 */
const IN_FLIGHT_MAX = 500;

/** The maximum number of rejected publishes that a publisher remembers. */
const REJECTED_MAX = 10_000;

/** The maximum length of a publisher's id. */
const PUBLISHER_CHARACTERS_MAX = 64;

/** The payload that the lab publishes. */
export interface Numbered {
  publisher: string;
  number: number;
}

/**
 * Validates a group message, since anyone can publish to the group. Returns
 * `undefined` if it is not a lab payload.
 */
export function asNumbered(content: unknown): Numbered | undefined {
  const { publisher, number } = (content ?? {}) as Partial<Numbered>;
  if (
    typeof publisher !== "string" ||
    publisher.length > PUBLISHER_CHARACTERS_MAX
  ) {
    return undefined;
  }
  if (
    typeof number !== "number" ||
    !Number.isSafeInteger(number) ||
    number < 1
  ) {
    return undefined;
  }
  return { publisher, number };
}

export type SocketState = "connecting" | "open" | "down";

/** Receives a participant's events. */
export interface ParticipantListener {
  onTrace(participant: Participant, event: TraceEvent): void;
  onDelivery(subscriber: Subscriber, message: Numbered): void;
  /** Called when a publish has failed permanently. */
  onRejected(publisher: Publisher, number: number): void;
}

/** Monotonic counters for one participant's sockets. */
export interface SocketCounters {
  /** Sockets that resumed a session. */
  resumed: number;
  /** New sessions that replaced a lost one. */
  replaced: number;
}

export abstract class Participant {
  abstract readonly role: "publisher" | "subscriber";
  readonly sockets: SocketCounters = { resumed: 0, replaced: 0 };
  socket: SocketState = "connecting";
  /** In a cluster, the gateway that has the socket, once it is known. */
  node: string | undefined;
  /** The number of open sockets that have closed. */
  drops = 0;
  /** The time of the last disconnect, from `performance.now()`. */
  downAt: number | undefined;
  lastOutageMs: number | undefined;
  /** Why the latest lost session ended, if the client knows. */
  lossReason = "";
  protected link!: Link;

  constructor(
    /** A short name, such as `P1`. */
    readonly label: string,
    readonly name: string,
    readonly kind: LinkKind,
    protected readonly listener: ParticipantListener,
  ) {}

  get connectionId(): string | undefined {
    return this.link.connectionId;
  }

  get reconnects(): number {
    return this.sockets.resumed + this.sockets.replaced;
  }

  /** Updates the counters for a socket event. */
  abstract count(event: TraceEvent): void;

  protected open(
    hooks: Pick<
      ProtobufLinkListener,
      "onMessage" | "onGap" | "saveState" | "restoreState"
    >,
  ): void {
    const getUrl = async () => (await negotiate(this.label.toLowerCase())).url;
    const listener: LinkListener = {
      onMessage: hooks.onMessage,
      onGap: hooks.onGap,
      onSessionLost: (reason) => {
        this.lossReason = reason;
      },
      onSession: (_, isFirst) => {
        if (!isFirst) this.sockets.replaced++;
        this.#onSessionReady();
      },
      trace: (event) => {
        this.#follow(event);
        this.listener.onTrace(this, event);
      },
    };
    this.link =
      this.kind === "official"
        ? new OfficialLink(getUrl, listener)
        : new ProtobufLink(`${tabGroup}-${this.label}`, getUrl, {
            ...hooks,
            ...listener,
          });
  }

  #follow(event: TraceEvent): void {
    if (event.kind === "closed" && this.socket === "open") {
      this.socket = "down";
      this.node = undefined;
      this.drops++;
      this.downAt = performance.now();
    }
    if (event.kind === "resumed") {
      this.sockets.resumed++;
      this.#onSessionReady();
    }
  }

  #onSessionReady(): void {
    if (this.socket === "down" && this.downAt !== undefined) {
      this.lastOutageMs = performance.now() - this.downAt;
    }
    this.socket = "open";
  }
}

/** The publisher's state that is stored with its session. */
interface PublisherState {
  id: string;
  nextNumber: number;
  uncertain: number;
  refused: number;
}

function parsePublisherState(text: string): PublisherState | undefined {
  try {
    const state = JSON.parse(text) as PublisherState;
    const numbers = [state.nextNumber, state.uncertain, state.refused];
    return typeof state.id === "string" && numbers.every(Number.isSafeInteger)
      ? state
      : undefined;
  } catch {
    return undefined;
  }
}

/** The outcome of the publishes that had no ack before a reload. */
export interface RestoredPublishes {
  /** The numbers of those that were acknowledged after the reload. */
  acked: number[];
}

export class Publisher extends Participant {
  readonly role = "publisher";
  /** The number of publishes resent with the same ack id. */
  sentAgain = 0;
  /** The number of `Duplicate` acks received. */
  answeredDuplicate = 0;
  /**
   * All numbers up to this one are acknowledged, since acks arrive in order.
   */
  ackedUpTo = 0;
  #state: PublisherState = {
    id: randomId(3),
    nextNumber: 1,
    uncertain: 0,
    refused: 0,
  };
  /** The number of messages waiting to be passed to the client. */
  #backlog = 0;
  #inFlight = 0;
  #group = "";
  #ackWaiters: {
    number: number;
    resolve: () => void;
    reject: (error: unknown) => void;
  }[] = [];
  /**
   * The numbers written to a socket since the page loaded, and not yet
   * acknowledged.
   */
  readonly #awaitingAck = new Set<number>();
  /**
   * The numbers passed to the client, but not written to a socket since the
   * page loaded.
   */
  readonly #unsent = new Set<number>();
  #rejected: number[] = [];
  #restoredOutcomes: Promise<boolean>[] = [];
  #restoredAcked: number[] = [];

  constructor(
    label: string,
    name: string,
    kind: LinkKind,
    listener: ParticipantListener,
  ) {
    super(label, name, kind, listener);
    this.open({
      onMessage: () => {},
      onGap: () => {},
      saveState: () => JSON.stringify(this.#state),
      restoreState: (application) => {
        this.#state = parsePublisherState(application) ?? this.#state;
      },
    });
  }

  /** The publisher's id, which is part of each payload. */
  get id(): string {
    return this.#state.id;
  }

  get nextNumber(): number {
    return this.#state.nextNumber;
  }

  /**
   * The number of distinct messages written to a socket, including those before
   * a reload.
   */
  get sent(): number {
    return this.#state.nextNumber - 1 - this.#unsent.size;
  }

  get acked(): number {
    return (
      this.#state.nextNumber -
      1 -
      this.#inFlight -
      this.#state.uncertain -
      this.#state.refused
    );
  }

  /**
   * The number of publishes whose session ended before their ack, so that their
   * outcome is unknown.
   */
  get uncertain(): number {
    return this.#state.uncertain;
  }

  /** The number of messages published but not yet acknowledged. */
  get outboxDepth(): number {
    return this.#backlog + this.#inFlight;
  }

  /** The numbers written to a socket and not yet acknowledged. */
  get awaitingAck(): number[] {
    return [...this.#awaitingAck];
  }

  /** Counts the acknowledged numbers above `number`. */
  ackedAfter(number: number): number {
    const rejected = this.#rejected.filter(
      (one) => one > number && one <= this.ackedUpTo,
    ).length;
    return Math.max(0, this.ackedUpTo - number - rejected);
  }

  /** Waits for the outcome of all publishes that had no ack before a reload. */
  async restoredPublishes(): Promise<RestoredPublishes> {
    await Promise.all(this.#restoredOutcomes);
    return { acked: this.#restoredAcked };
  }

  async start(group: string): Promise<StartResult | undefined> {
    this.#group = group;
    const started = await this.link.start();
    this.ackedUpTo = this.#state.nextNumber - 1;
    for (const { data, result } of started?.pending ?? []) {
      const message = asNumbered(data?.json);
      if (!message) continue;
      this.#state.nextNumber = Math.max(
        this.#state.nextNumber,
        message.number + 1,
      );
      this.ackedUpTo = Math.min(this.ackedUpTo, message.number - 1);
      this.#inFlight++;
      if (!this.#awaitingAck.has(message.number)) {
        this.#unsent.add(message.number);
      }
      const isAcked = this.#awaitOutcome(message.number, result);
      this.#restoredOutcomes.push(isAcked);
      void isAcked.then(
        (acked) => acked && this.#restoredAcked.push(message.number),
      );
    }
    return started;
  }

  /**
   * Publishes `count` more messages, as fast as the window allows. Returns the
   * last one's number.
   */
  publish(count: number): number {
    this.#backlog += count;
    const last = this.#state.nextNumber + this.#backlog - 1;
    this.#pump();
    return last;
  }

  /**
   * Waits until the gateway has acknowledged a number. Throws if that publish
   * is rejected.
   */
  async ackOf(number: number): Promise<void> {
    if (number <= this.ackedUpTo) return;
    await new Promise<void>((resolve, reject) =>
      this.#ackWaiters.push({ number, resolve, reject }),
    );
  }

  override count(event: TraceEvent): void {
    if (event.kind === "publish") {
      if (event.isRetry) this.sentAgain++;
      const number = asNumbered(event.content)?.number;
      if (number !== undefined) {
        this.#awaitingAck.add(number);
        this.#unsent.delete(number);
      }
    }
    if (event.kind === "ack" && event.outcome === "duplicate") {
      this.answeredDuplicate++;
    }
  }

  #pump(): void {
    while (this.#backlog > 0 && this.#inFlight < IN_FLIGHT_MAX) {
      this.#backlog--;
      this.#inFlight++;
      const number = this.#state.nextNumber++;
      const message: Numbered = { publisher: this.#state.id, number };
      this.#unsent.add(number);
      void this.#awaitOutcome(number, this.link.publish(this.#group, message));
    }
  }

  /**
   * Waits for a publish to finish and updates the counters. Returns true if it
   * was acknowledged.
   */
  async #awaitOutcome(
    number: number,
    published: Promise<unknown>,
  ): Promise<boolean> {
    let isAcked = true;
    try {
      await published;
    } catch (error) {
      isAcked = false;
      this.#reject(number, error);
    }
    this.#inFlight--;
    this.#awaitingAck.delete(number);
    this.#unsent.delete(number);
    if (isAcked) this.ackedUpTo = Math.max(this.ackedUpTo, number);
    this.#ackWaiters = this.#ackWaiters.filter((waiter) => {
      if (waiter.number <= this.ackedUpTo) waiter.resolve();
      return waiter.number > this.ackedUpTo;
    });
    this.#pump();
    return isAcked;
  }

  #reject(number: number, error: unknown): void {
    if (error instanceof SessionLostError) this.#state.uncertain++;
    else this.#state.refused++;
    this.#rejected.push(number);
    if (this.#rejected.length > REJECTED_MAX) this.#rejected.shift();
    this.#ackWaiters = this.#ackWaiters.filter((waiter) => {
      if (waiter.number === number) waiter.reject(error);
      return waiter.number !== number;
    });
    this.listener.onRejected(this, number);
  }
}

export class Subscriber extends Participant {
  readonly role = "subscriber";
  checker = new DeliveryChecker();
  /**
   * The number of redelivered frames that the client dropped by their sequence
   * id.
   */
  suppressed = 0;
  #waiters: { publisher: string; number: number; resolve: () => void }[] = [];

  constructor(
    label: string,
    name: string,
    kind: LinkKind,
    listener: ParticipantListener,
  ) {
    super(label, name, kind, listener);
    this.open({
      onMessage: (_, content) => this.#onMessage(content),
      onGap: () => this.checker.notify(),
      saveState: () => JSON.stringify(this.checker.state),
      // Continue checking from the state before the reload.
      restoreState: (application) => {
        this.checker = parseChecker(application) ?? this.checker;
      },
    });
  }

  async start(group: string): Promise<StartResult | undefined> {
    const started = await this.link.start();
    await this.link.join(group);
    return started;
  }

  /**
   * Waits until a publisher's message with this number, or a later one, was
   * delivered.
   */
  async deliveryOf(publisher: string, number: number): Promise<void> {
    if (number <= this.checker.largest(publisher)) return;
    await new Promise<void>((resolve) =>
      this.#waiters.push({ publisher, number, resolve }),
    );
  }

  override count(event: TraceEvent): void {
    if (event.kind === "message" && event.isRedelivery) this.suppressed++;
  }

  #onMessage(content: unknown): void {
    const message = asNumbered(content);
    if (message === undefined) return;
    if (this.checker.record(message.publisher, message.number) === "ignored") {
      return;
    }
    this.listener.onDelivery(this, message);
    this.#waiters = this.#waiters.filter((waiter) => {
      const hasArrived =
        waiter.number <= this.checker.largest(waiter.publisher);
      if (hasArrived) waiter.resolve();
      return !hasArrived;
    });
  }
}
