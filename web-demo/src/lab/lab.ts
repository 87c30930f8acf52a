/**
 * The model of the reliability lab: two publishers, two subscribers, and
 * fault injection.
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
import { DeliveryChecker, parseChecker } from "./delivery_checker.js";
import { Incident, type Outcome } from "./incident.js";
import {
  asNumbered,
  type Numbered,
  type Participant,
  Publisher,
  Subscriber,
} from "./participants.js";
import {
  compareReload,
  describeReload,
  type ReloadReport,
  saveLab,
} from "./reload.js";
import { savedLab, type SavedLab, saveOnLeave, tabGroup } from "./saved_lab.js";
import { harmOf, snapshot, type Snapshot, tally } from "./tally.js";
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

export class Lab {
  readonly publishers: readonly [Publisher, Publisher];
  readonly subscribers: readonly [Subscriber, Subscriber];
  readonly participants: readonly Participant[];
  readonly timeline = new Timeline();
  /** Those that are running, and then the others, each with the latest first. */
  incidents: Incident[] = [];
  readonly group = tabGroup;
  /** The checkers of the subscribers in the hub with small limits. */
  readonly smallHubCheckers: readonly [DeliveryChecker, DeliveryChecker];
  status: GatewayStatus | undefined;
  reload: ReloadReport | undefined;
  isReady = false;
  /** Messages per second, for each publisher. */
  rate: number;
  /** The counters when all harm so far had its incident. */
  #explained: Snapshot;
  readonly #ackNumbers = new Map<Participant, Map<number, number>>();
  /** The number of messages due at the current rate, including a fraction. */
  #messagesDue = 0;
  /** A counter that selects the next publisher in round-robin order. */
  #turn = 0;
  #lastTick = performance.now();

  constructor(rate: number) {
    this.rate = savedLab?.rate ?? rate;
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
    for (const [index, subscriber] of this.subscribers.entries()) {
      subscriber.checker = checkerAfterReload(index);
    }
    this.smallHubCheckers = [checkerAfterReload(2), checkerAfterReload(3)];
    this.#explained = snapshot(this);
  }

  /** The checkers of all subscribers that the totals count. */
  get checkers(): DeliveryChecker[] {
    const own = this.subscribers.map(({ checker }) => checker);
    return [...own, ...this.smallHubCheckers];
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
    if (savedLab === undefined) await subscribed;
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
    saveOnLeave(() => saveLab(this));
    if (savedLab !== undefined) {
      const isResumed = [published[1], protobufStart].every(
        (start) => start?.resumed,
      );
      await this.#reportReload(savedLab, isResumed);
    }
  }

  /** Cuts or stalls the socket of a participant, or loses its next ack. */
  injectFault(fault: SocketFault, target: Participant): Promise<Incident> {
    const titles: Record<SocketFault, string> = {
      cut: `${target.name} was cut off`,
      stall: `${target.name} was frozen for ${STALL_MS / 1000} s`,
      "lose-next-ack": `${target.name} was cut off before its ack`,
    };
    const incident = new Incident(
      this,
      titles[fault],
      [target],
      fault !== "stall",
    );
    return this.#runIncident(incident, async () => {
      this.#addFaultMarker(target, fault === "stall" ? "frozen" : "cut off");
      const isBack = watchReconnects([target]);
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
        await this.#until(isBack);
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
  #killGateway(): Promise<Incident> {
    const incident = new Incident(
      this,
      "The gateway was killed",
      this.participants,
      true,
    );
    if (this.keepsSessionsInMemory) {
      incident.lossReason = "This gateway keeps sessions only in memory.";
    }
    return this.#runIncident(incident, async () => {
      this.#addFaultMarker(undefined, "gateway killed");
      const boot = this.status?.boot;
      const areBack = watchReconnects(this.participants);
      await restartGateway();
      await this.#until(() => this.status?.boot !== boot && areBack());
    });
  }

  /**
   * In a cluster, kills the gateway that has a participant's socket, and
   * records where its sessions move.
   */
  #killGatewayOf({ node, connectionId }: Participant): Promise<Incident> {
    const affected = this.participants.filter(
      (participant) => participant.node === node,
    );
    const incident = new Incident(
      this,
      `Gateway ${node} was killed`,
      affected,
      true,
    );
    return this.#runIncident(incident, async () => {
      this.#addFaultMarker(undefined, `${node} killed`);
      const areBack = watchReconnects(affected);
      await restartGateway(connectionId);
      await this.#until(() => areBack() && this.knowsGateways);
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

  get keepsSessionsInMemory(): boolean {
    return (
      this.status?.store === "memory" || this.status?.durability === "memory"
    );
  }

  /** Publishes many messages at once. */
  flood(): Promise<Incident> {
    const title = `${FLOOD_MESSAGES.toLocaleString("en")} messages were sent at once`;
    const incident = new Incident(this, title, this.publishers, false);
    return this.#runIncident(incident, async () => {
      this.#addFaultMarker(undefined, "flood");
      this.#publish(FLOOD_MESSAGES / this.publishers.length);
    });
  }

  /** Reloads the page in the middle of a burst. */
  reloadPage(): void {
    this.#publish(RELOAD_BURST_MESSAGES / this.publishers.length);
    location.reload();
  }

  /** Lists a fault that has its own clients, and its own outcome. */
  async report(title: string, inject: () => Promise<Outcome>): Promise<void> {
    const incident = new Incident(this, title, [], false);
    this.#list(incident);
    try {
      incident.conclude(await inject());
    } catch (error) {
      incident.fail(error);
    }
    this.#list(incident);
  }

  /**
   * Lists an incident that has just begun or ended. The page's verdict is the
   * first one, so a quick fault must not hide the outcome of a slow one.
   */
  #list(incident: Incident): void {
    const running = this.#running.filter((other) => other !== incident);
    const ended = this.incidents.filter(
      (other) => other !== incident && other.state !== "running",
    );
    const ordered =
      incident.state === "running"
        ? [incident, ...running, ...ended]
        : [...running, incident, ...ended];
    this.incidents = ordered.slice(0, INCIDENTS_MAX);
  }

  get #running(): Incident[] {
    return this.incidents.filter(({ state }) => state === "running");
  }

  /**
   * Injects a fault, and waits for its outcome. If the same fault is still
   * running, as after a double click, only waits for that one.
   */
  async #runIncident(
    incident: Incident,
    inject: () => Promise<void> = async () => {},
  ): Promise<Incident> {
    const same = this.#running.find(({ title }) => title === incident.title);
    if (same !== undefined) {
      await this.#until(() => same.state !== "running");
      return same;
    }
    this.#list(incident);
    const timer = setInterval(() => incident.watch(), TICK_MS / 2);
    try {
      await inject();
      await this.#fence();
      incident.close();
      this.#explained = snapshot(this);
    } catch (error) {
      incident.fail(error);
    } finally {
      clearInterval(timer);
    }
    this.#list(incident);
    return incident;
  }

  /**
   * Gives harm that no button has caused, such as that of a network outage, its
   * own incident.
   */
  #reportUnplannedHarm(): void {
    if (this.#running.length > 0) return;
    const before = this.#explained;
    this.#explained = snapshot(this);
    const harm = ({ counts }: Snapshot) => harmOf(counts) + counts.replaced;
    if (harm(this.#explained) <= harm(before)) return;
    const title = "Something broke without a button";
    void this.#runIncident(
      new Incident(this, title, this.participants, true, before),
    );
  }

  /**
   * Publishes one more message from each publisher, and waits until all
   * subscribers have it. Sessions deliver in order, so any earlier message that
   * is still missing has then been counted.
   */
  async #fence(): Promise<void> {
    const passed = this.publishers.map(async (publisher) => {
      const number = await this.#publishAcked(publisher);
      await Promise.all(
        this.subscribers.map((subscriber) =>
          subscriber.deliveryOf(publisher.id, number),
        ),
      );
    });
    // A subscriber whose session was replaced may miss that message. Any later
    // one serves the same purpose.
    const timer = setInterval(() => this.#publish(1), FENCE_RETRY_MS);
    await Promise.all(passed).finally(() => clearInterval(timer));
    this.#fenceFormerPublishers();
  }

  /**
   * A publisher that ended with an earlier page can't send a fence, but all its
   * messages precede the others' fences. So each subscriber should have what
   * the other one has.
   */
  #fenceFormerPublishers(): void {
    const checkers = this.subscribers.map(({ checker }) => checker);
    for (const id of checkers.flatMap(({ publishers }) => publishers)) {
      if (this.#indexOf(id) !== undefined) continue;
      const last = Math.max(...checkers.map((checker) => checker.largest(id)));
      for (const checker of checkers) checker.skipTo(id, last);
    }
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
    this.#reportUnplannedHarm();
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
    // Only a frame shows that the official client has resumed its session.
    if (event.kind === "opened" && event.resuming && this.isReady) {
      this.#publish(1);
    }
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

  async #reportReload(saved: SavedLab, isResumed: boolean): Promise<void> {
    const incident = new Incident(this, "The page was reloaded", [], false);
    let acked: number[] = [];
    await this.#runIncident(incident, async () => {
      ({ acked } = await this.publishers[1].restoredPublishes());
    });
    if (incident.state === "failed") return;
    this.reload = compareReload(this, saved, acked, isResumed);
    incident.conclude(describeReload(this.reload, tally(this.checkers)));
  }
}

/**
 * Continues one of {@link Lab.checkers} from before a reload. A new page knows
 * that it may have missed messages, so that counts as a notice, also for a
 * trial that the reload broke off. A client that has stored its session
 * replaces this checker with the one stored there.
 */
function checkerAfterReload(index: number): DeliveryChecker {
  const checker =
    parseChecker(savedLab?.checkers[index] ?? "") ?? new DeliveryChecker();
  checker.giveUp();
  return checker;
}

/**
 * Returns a condition that holds once all of the participants have reconnected,
 * including those that are already offline.
 */
function watchReconnects(participants: readonly Participant[]): () => boolean {
  const before = participants.map(({ reconnects }) => reconnects);
  return () =>
    participants.every(
      ({ reconnects, socket }, index) =>
        reconnects !== before[index] && socket === "open",
    );
}
