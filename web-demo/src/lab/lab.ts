/**
 * The model of the reliability lab: two publishers, two subscribers, fault
 * injection, and the state kept across a page reload.
 */
import { SessionLostError } from "oncewire-client";

import {
  gatewayStatus,
  type GatewayStatus,
  injectFault,
  restartGateway,
  type SocketFault,
} from "../gateway.js";
import type { TraceEvent } from "../links/index.js";
import { randomId } from "../random.js";
import { Incident, plural } from "./incident.js";
import type { DeliveryChecker } from "./delivery_checker.js";
import {
  asNumbered,
  type Numbered,
  type Participant,
  Publisher,
  Subscriber,
} from "./participants.js";
import { Timeline } from "./timeline.js";

export const STALL_MS = 3_000;
export const FLOOD_MESSAGES = 2_000;
/**
 * The messages that each publisher sends before and after a cut, so that the
 * cut interrupts traffic.
 */
const CUT_BURST_MESSAGES = 8;
const RELOAD_BURST_MESSAGES = 60;
const TICK_MS = 50;
const FENCE_RETRY_MS = 2_000;
const STATUS_MS = 1_000;
const INCIDENTS_MAX = 50;

/**
 * The lab's state from before a page reload. The protobuf client stores its
 * sessions separately.
 */
interface SavedLab {
  rate: number;
  official: SavedClients;
  protobuf: SavedClients;
}

interface SavedClients {
  /** The subscriber's connection id. */
  subscriber: string;
  /** The largest number that the subscriber received from each publisher. */
  seen: [publisher: string, largest: number][];
  lost: number;
  duplicated: number;
  /**
   * The numbers that the publisher had written to a socket without receiving an
   * ack.
   */
  awaitingAck: number[];
}

/** The effect of a reload on one kind of client. */
export interface ReloadSide {
  isSameSession: boolean;
  connectionBefore: string;
  connectionAfter: string;
  /** Messages that the subscriber never received. */
  missed: number;
  duplicated: number;
  /**
   * Publishes that had no ack before the reload, and were resent and
   * acknowledged after it.
   */
  sentAgain: number;
  /**
   * Publishes that were queued before the reload, and were first sent and
   * acknowledged after it.
   */
  sentFirst: number;
  /** Publishes whose outcome is unknown. */
  uncertain: number;
}

export interface ReloadReport {
  official: ReloadSide;
  protobuf: ReloadSide;
}

const SAVED_LAB_KEY = "oncewire/lab-saved";
/**
 * The storage key of this tab's group. Sessions that survive a reload are still
 * members of it.
 */
const GROUP_KEY = "oncewire/lab-group";

export class Lab {
  readonly publishers: readonly [Publisher, Publisher];
  readonly subscribers: readonly [Subscriber, Subscriber];
  readonly participants: readonly Participant[];
  readonly timeline = new Timeline();
  readonly incidents: Incident[] = [];
  readonly group: string;
  status: GatewayStatus | undefined;
  reload: ReloadReport | undefined;
  isReady = false;
  /** Messages per second, for each publisher. */
  rate: number;
  readonly #saved: SavedLab | undefined;
  readonly #ackNumbers = new Map<Participant, Map<number, number>>();
  /** The number of messages due at the current rate, including a fraction. */
  #messagesDue = 0;
  /** A counter that selects the next publisher in round-robin order. */
  #turn = 0;
  #lastTick = performance.now();

  constructor(rate: number) {
    this.#saved = takeSavedLab();
    this.group = sessionStorage.getItem(GROUP_KEY) ?? `lab-${randomId(3)}`;
    sessionStorage.setItem(GROUP_KEY, this.group);
    this.rate = this.#saved?.rate ?? rate;
    const listener = {
      onTrace: (participant: Participant, event: TraceEvent) =>
        this.#onTrace(participant, event),
      onDelivery: (subscriber: Subscriber, message: Numbered) =>
        this.#onDelivery(subscriber, message),
      onRejected: (publisher: Publisher, number: number) => {
        for (const { checker } of this.subscribers) {
          checker.markOptional(publisher.id, number);
        }
      },
    };
    this.publishers = [
      new Publisher("P1", "Publisher 1", "official", listener),
      new Publisher("P2", "Publisher 2", "protobuf", listener),
    ];
    this.subscribers = [
      new Subscriber("S1", "Subscriber 1", "official", listener),
      new Subscriber("S2", "Subscriber 2", "protobuf", listener),
    ];
    this.participants = [...this.publishers, ...this.subscribers];
  }

  async start(): Promise<void> {
    void this.#pollStatus();
    const [first, second] = this.subscribers;
    const subscribed = Promise.all([
      first.start(this.group),
      second.start(this.group),
    ]);
    // On a first visit, subscribers must join before anything is published.
    // After a reload, all clients reconnect at once.
    if (this.#saved === undefined) await subscribed;
    const published = await Promise.all(
      this.publishers.map((publisher) => publisher.start(this.group)),
    );
    const [, protobufStart] = await subscribed;
    for (const publisher of this.publishers) {
      if (publisher.nextNumber > 1) continue;
      for (const subscriber of this.subscribers) {
        subscriber.checker.expectAfter(publisher.id, 0);
      }
    }
    this.isReady = true;
    this.#lastTick = performance.now();
    setInterval(() => this.#tick(), TICK_MS);
    addEventListener("pagehide", () => this.#save());
    if (this.#saved !== undefined) {
      await this.#reportReload(
        this.#saved,
        published[1]?.resumed === true,
        protobufStart?.resumed === true,
      );
    }
  }

  /** Cuts or stalls the socket of a participant, or loses its next ack. */
  async injectFault(
    fault: SocketFault,
    target: Participant,
  ): Promise<Incident> {
    const titles: Record<SocketFault, string> = {
      cut: `${target.name} was cut off`,
      stall: `${target.name} was frozen for ${STALL_MS / 1000} s`,
      "lose-next-ack": `${target.name} was cut off before its ack`,
    };
    const incident = this.#startIncident(
      titles[fault],
      [target],
      fault !== "stall",
    );
    this.#addFaultMarker(target, fault === "stall" ? "frozen" : "cut off");
    const droppedBefore = target.drops;
    return this.#runIncident(incident, async () => {
      if (fault === "cut") this.#publish(CUT_BURST_MESSAGES);
      await injectFault(
        fault,
        target.connectionId ?? "",
        fault === "stall" ? STALL_MS : undefined,
      );
      if (fault === "cut") this.#publish(CUT_BURST_MESSAGES);
      // Publish a message, so that there is an ack to lose.
      if (fault === "lose-next-ack") (target as Publisher).publish(1);
      if (fault === "stall") {
        await this.#stall(target);
      } else {
        await this.#until(
          () => target.drops > droppedBefore && target.socket === "open",
        );
      }
    });
  }

  /**
   * Kills the gateway that serves a participant. Requires {@link
   * knowsGateways}.
   */
  kill(target: Participant): Promise<Incident> {
    return this.isCluster ? this.#killGatewayOf(target) : this.#killGateway();
  }

  /** True if each participant's gateway is known. */
  get knowsGateways(): boolean {
    return this.isCluster
      ? this.participants.every(({ node }) => node !== undefined)
      : this.status !== undefined;
  }

  /** Kills the gateway's process and waits for its restart. */
  async #killGateway(): Promise<Incident> {
    const incident = this.#startIncident(
      "The gateway was killed",
      this.participants,
      true,
    );
    this.#addFaultMarker(undefined, "gateway killed");
    const boot = this.status?.boot;
    const before = this.participants.map(({ drops }) => drops);
    return this.#runIncident(incident, async () => {
      await restartGateway();
      const isBack = (participant: Participant, index: number) =>
        participant.drops > (before[index] ?? 0) &&
        participant.socket === "open";
      await this.#until(
        () => this.status?.boot !== boot && this.participants.every(isBack),
      );
    });
  }

  /**
   * In a cluster, kills the gateway that has a participant's socket, and
   * records where its sessions move.
   */
  async #killGatewayOf({ node, connectionId }: Participant): Promise<Incident> {
    const affected = this.participants.filter(
      (participant) => participant.node === node,
    );
    const incident = this.#startIncident(
      `Gateway ${node} was killed`,
      affected,
      true,
    );
    this.#addFaultMarker(undefined, `${node} killed`);
    const before = affected.map(({ drops }) => drops);
    return this.#runIncident(incident, async () => {
      await restartGateway(connectionId);
      await this.#until(() =>
        affected.every(
          ({ drops, node }, index) =>
            drops > (before[index] ?? 0) && node !== undefined,
        ),
      );
      incident.moves = affected.map(({ name, node: newNode }) =>
        newNode === node
          ? `${name} came back to ${node}`
          : `${name} moved from ${node} to ${newNode}`,
      );
    });
  }

  get isCluster(): boolean {
    return this.status?.store === "nats";
  }

  /** Publishes many messages at once. */
  async flood(): Promise<Incident> {
    const incident = this.#startIncident(
      `${FLOOD_MESSAGES.toLocaleString("en")} messages were sent at once`,
      this.publishers,
      false,
    );
    this.#addFaultMarker(undefined, "flood");
    return this.#runIncident(incident, async () => {
      this.#publish(FLOOD_MESSAGES / this.publishers.length);
    });
  }

  /** Reloads the page in the middle of a burst. */
  reloadPage(): void {
    this.#publish(RELOAD_BURST_MESSAGES / this.publishers.length);
    location.reload();
  }

  #startIncident(
    title: string,
    targets: readonly Participant[],
    drops: boolean,
  ): Incident {
    const incident = new Incident(
      title,
      targets,
      this.publishers,
      this.subscribers,
      drops,
    );
    this.incidents.unshift(incident);
    this.incidents.length = Math.min(this.incidents.length, INCIDENTS_MAX);
    return incident;
  }

  async #runIncident(
    incident: Incident,
    inject: () => Promise<void>,
  ): Promise<Incident> {
    const timer = setInterval(() => incident.watch(), TICK_MS / 2);
    try {
      await inject();
      await this.#fence();
      incident.close();
    } catch (error) {
      incident.fail(error instanceof Error ? error.message : String(error));
    } finally {
      clearInterval(timer);
    }
    return incident;
  }

  /**
   * Publishes one more message from each publisher, and waits until all
   * subscribers have it. Sessions deliver in order, so any earlier message that
   * is still missing is lost.
   */
  async #fence(): Promise<void> {
    const passed = this.publishers.map(async (publisher) => {
      const number = await this.#publishAcked(publisher);
      await Promise.all(
        this.subscribers.map((subscriber) =>
          subscriber.deliveryOf(publisher.id, number),
        ),
      );
      for (const { checker } of this.subscribers) {
        checker.finalize(publisher.id, number);
      }
    });
    // A subscriber whose session was replaced may miss that message. Any later
    // one serves the same purpose.
    const timer = setInterval(() => this.#publish(1), FENCE_RETRY_MS);
    await Promise.all(passed).finally(() => clearInterval(timer));
  }

  /**
   * Publishes messages until one is acknowledged, and returns its number.
   * Throws if a publish is refused.
   */
  async #publishAcked(publisher: Publisher): Promise<number> {
    for (;;) {
      const number = publisher.publish(1);
      try {
        await publisher.ackOf(number);
        return number;
      } catch (error) {
        if (
          publisher.socket === "open" &&
          !(error instanceof SessionLostError)
        ) {
          throw error;
        }
        // Wait for the publisher's new session.
        await this.#until(() => publisher.socket === "open");
      }
    }
  }

  /** Publishes `count` messages from each publisher. */
  #publish(count: number): void {
    for (const publisher of this.publishers) publisher.publish(count);
  }

  /** Waits for a stall to end, and shows it on the timeline. */
  async #stall(target: Participant): Promise<void> {
    const lane = this.participants.indexOf(target);
    this.timeline.down(lane, performance.now());
    await new Promise((resolve) => setTimeout(resolve, STALL_MS));
    if (target.socket === "open") this.timeline.up(lane, performance.now());
  }

  async #until(condition: () => boolean): Promise<void> {
    while (!condition()) {
      await new Promise((resolve) => setTimeout(resolve, TICK_MS));
    }
  }

  #tick(): void {
    const now = performance.now();
    const perSecond = this.rate * this.publishers.length;
    // Timers are throttled in a background tab. Catch up by at most one second.
    this.#messagesDue = Math.min(
      this.#messagesDue + ((now - this.#lastTick) / 1000) * perSecond,
      perSecond,
    );
    this.#lastTick = now;
    for (; this.#messagesDue >= 1; this.#messagesDue--) {
      this.publishers[this.#turn % this.publishers.length]?.publish(1);
      this.#turn++;
    }
  }

  #onTrace(participant: Participant, event: TraceEvent): void {
    const lane = this.participants.indexOf(participant);
    const at = performance.now();
    participant.count(event);
    if (event.kind === "closed") this.timeline.down(lane, at);
    if (event.kind === "resumed" || event.kind === "connected") {
      this.timeline.up(lane, at);
    }
    if (event.kind === "sequenceAck") {
      this.timeline.add({
        kind: "sequenceAck",
        at,
        lane,
        sequenceId: event.sequenceId,
      });
    }
    // The backlog peaks just before a session resumes, so sample it now.
    if (["opened", "resumed", "ack"].includes(event.kind)) {
      for (const incident of this.incidents) incident.watch();
    }
    const numbers = this.#ackNumbersOf(participant);
    if (event.kind === "publish") {
      const number = asNumbered(event.content)?.number;
      if (number === undefined) return;
      numbers.set(event.ackId, number);
      this.timeline.add({
        kind: "publish",
        at,
        lane,
        publisher: lane,
        number,
        isRetry: event.isRetry,
      });
    }
    if (event.kind === "ack" && numbers.has(event.ackId)) {
      const number = numbers.get(event.ackId) ?? 0;
      numbers.delete(event.ackId);
      const duplicate = event.outcome === "duplicate";
      this.timeline.add({
        kind: "ack",
        at,
        lane,
        publisher: lane,
        number,
        duplicate,
      });
    }
    if (event.kind === "message" && event.isRedelivery) {
      const message = asNumbered(event.content);
      const publisher = this.#indexOf(message?.publisher);
      if (message && publisher !== undefined) {
        this.timeline.add({
          kind: "suppressed",
          at,
          lane,
          publisher,
          number: message.number,
        });
      }
    }
  }

  #onDelivery(
    subscriber: Subscriber,
    { publisher: id, number }: Numbered,
  ): void {
    const publisher = this.#indexOf(id);
    if (publisher === undefined) return;
    const publishedAt = this.timeline.publishedAt(publisher, number);
    const lane = this.participants.indexOf(subscriber);
    this.timeline.add({
      kind: "deliver",
      at: performance.now(),
      lane,
      publisher,
      number,
      publishedAt,
    });
  }

  #addFaultMarker(target: Participant | undefined, label: string): void {
    const lane = target && this.participants.indexOf(target);
    this.timeline.add({ kind: "fault", at: performance.now(), lane, label });
  }

  #indexOf(publisherId: string | undefined): number | undefined {
    const index = this.publishers.findIndex(({ id }) => id === publisherId);
    return index < 0 ? undefined : index;
  }

  #ackNumbersOf(participant: Participant): Map<number, number> {
    const numbers =
      this.#ackNumbers.get(participant) ?? new Map<number, number>();
    this.#ackNumbers.set(participant, numbers);
    return numbers;
  }

  async #pollStatus(): Promise<void> {
    for (;;) {
      const open = this.participants.filter(({ socket }) => socket === "open");
      const drops = open.map((participant) => participant.drops);
      const status = await gatewayStatus(
        open.map(({ connectionId }) => connectionId ?? ""),
      ).catch(() => undefined);
      this.status = status ?? this.status;
      for (const [index, participant] of open.entries()) {
        const isOnGateway =
          participant.drops === drops[index] &&
          status?.sockets.includes(participant.connectionId ?? "");
        if (isOnGateway) participant.node = status?.node ?? undefined;
      }
      // Each response comes from one gateway of a cluster, so it takes several
      // requests to locate a socket.
      const isSearching =
        this.isCluster && open.some(({ node }) => node === undefined);
      await new Promise((resolve) =>
        setTimeout(resolve, isSearching ? TICK_MS : STATUS_MS),
      );
    }
  }

  #save(): void {
    const side = (
      publisher: Publisher,
      { connectionId, checker }: Subscriber,
    ): SavedClients => ({
      subscriber: connectionId ?? "",
      seen: this.publishers
        .filter(({ id }) => checker.isTracking(id))
        .map(({ id }) => [id, checker.largest(id)]),
      lost: checker.lost,
      duplicated: checker.duplicated,
      awaitingAck: publisher.awaitingAck,
    });
    const saved: SavedLab = {
      rate: this.rate,
      official: side(this.publishers[0], this.subscribers[0]),
      protobuf: side(this.publishers[1], this.subscribers[1]),
    };
    sessionStorage.setItem(SAVED_LAB_KEY, JSON.stringify(saved));
  }

  async #reportReload(
    saved: SavedLab,
    publisherResumed: boolean,
    subscriberResumed: boolean,
  ): Promise<void> {
    const incident = this.#startIncident("The page was reloaded", [], false);
    await this.#runIncident(incident, async () => {});
    if (incident.state === "failed") return;
    const { acked } = await this.publishers[1].restoredPublishes();
    // Publishers that ended with the previous page can't send a fence. All
    // their messages precede the other publishers' fences.
    for (const { checker } of this.subscribers) checker.finalizeAll();
    const awaitingAck = new Set(saved.protobuf.awaitingAck);
    const sentAgain = acked.filter((number) => awaitingAck.has(number)).length;
    const [official, protobuf] = this.subscribers;
    this.reload = {
      official: {
        ...this.#subscriberSide(official, saved.official, false),
        sentAgain: 0,
        sentFirst: 0,
        uncertain: saved.official.awaitingAck.length,
      },
      protobuf: {
        ...this.#subscriberSide(
          protobuf,
          saved.protobuf,
          publisherResumed && subscriberResumed,
        ),
        sentAgain,
        sentFirst: acked.length - sentAgain,
        uncertain: awaitingAck.size - sentAgain,
      },
    };
    const { missed, duplicated, uncertain, isSameSession } =
      this.reload.protobuf;
    const unknown = uncertain > 0 ? `, ${uncertain} in doubt` : "";
    const officialMissed = this.reload.official.missed;
    incident.summary = `Our protobuf client ${isSameSession ? "kept" : "lost"} its session and missed ${plural(missed, "message")}. The official client needed a new session and missed ${officialMissed}.`;
    incident.text = `Page reloaded · protobuf client: ${isSameSession ? "same session" : "new session"}, ${sentAgain} sent again${unknown}, ${missed} lost, ${duplicated} duplicated · official client: new session, ${plural(officialMissed, "message")} missed`;
  }

  #subscriberSide(
    { connectionId, checker, isRestored }: Subscriber,
    before: SavedClients,
    isResumed: boolean,
  ): Pick<
    ReloadSide,
    | "isSameSession"
    | "connectionBefore"
    | "connectionAfter"
    | "missed"
    | "duplicated"
  > {
    return {
      isSameSession: isResumed && connectionId === before.subscriber,
      connectionBefore: before.subscriber,
      connectionAfter: connectionId ?? "",
      missed: isRestored
        ? checker.lost - before.lost
        : checker.lost + this.#missedBetween(before.seen, checker),
      duplicated: isRestored
        ? checker.duplicated - before.duplicated
        : checker.duplicated,
    };
  }

  /**
   * Counts the messages missed between two sessions. `seen` has the first one's
   * largest numbers, and `checker` checks the second.
   */
  #missedBetween(seen: SavedClients["seen"], checker: DeliveryChecker): number {
    return seen.reduce((missed, [id, largest]) => {
      // For a publisher that ended with the previous page, take its last number
      // from a session that survived.
      const next =
        checker.first(id) ??
        Math.max(
          ...this.subscribers.map((subscriber) =>
            subscriber.checker.largest(id),
          ),
        ) + 1;
      return missed + Math.max(0, next - largest - 1);
    }, 0);
  }
}

function takeSavedLab(): SavedLab | undefined {
  const text = sessionStorage.getItem(SAVED_LAB_KEY);
  sessionStorage.removeItem(SAVED_LAB_KEY);
  if (text === null) return undefined;
  try {
    const saved = JSON.parse(text) as SavedLab;
    // Another version of the page may have stored a different format.
    const isValid = [saved.official, saved.protobuf].every(
      ({ seen, awaitingAck }) =>
        Array.isArray(seen) && Array.isArray(awaitingAck),
    );
    return isValid ? saved : undefined;
  } catch {
    return undefined;
  }
}
