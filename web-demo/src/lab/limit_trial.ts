/**
 * Drives one subscriber past a limit of the hub with small limits, until the
 * gateway ends its session. Then lets it come back.
 */
import { memoryStore, OncewireClient } from "oncewire-client";

import {
  injectFault,
  negotiate,
  outboxLevel,
  reportUnlessOffline,
} from "../gateway.js";
import { randomId } from "../random.js";
import type { DeliveryChecker } from "./delivery_checker.js";
import { asNumbered, type Numbered } from "./participants.js";
import { plural } from "./tally.js";

/** The limit to exceed: the outbox's size, or the time without a socket. */
export type Limit = "overflow" | "away";

/** The pause between two batches of messages, which lets the visitor follow. */
const STEP_MS = 200;
/** What is published while the subscriber is away must fit into a catch-up. */
const BATCH_MESSAGES: Record<Limit, number> = { overflow: 10, away: 1 };
/** A trial that takes longer has failed, for example in a network outage. */
const TRIAL_MS_MAX = 45_000;

export interface TrialListener {
  /** Reports how many messages the subscriber's outbox holds, and its limit. */
  onLevel(messages: number, messagesMax: number): void;
  /** Reports what has just happened, as a sentence. */
  onStep(text: string): void;
}

export class LimitTrial {
  /** The publisher's id, in each payload. */
  readonly #id = randomId(3);
  readonly #group: string;
  /** Lets a later client continue the subscriber's session. */
  readonly #store = memoryStore();
  readonly #publisher = new OncewireClient({ getUrl });
  #subscriber = this.#newSubscriber();
  #published = 0;
  /** The numbers that the subscriber has received. */
  readonly #received: number[] = [];
  #isOver = false;

  constructor(
    private readonly limit: Limit,
    hasHistory: boolean,
    private readonly checker: DeliveryChecker,
    private readonly listener: TrialListener,
  ) {
    this.#group = `${hasHistory ? "kept" : "plain"}.${this.#id}`;
    this.#publisher.on("error", reportUnlessOffline);
    this.#publisher.on("gap", () => {});
  }

  /** Once this has ended, even by an error, the checker has counted everything. */
  async run(): Promise<void> {
    this.checker.expectAfter(this.#id, 0);
    const timeout = sleep(TRIAL_MS_MAX).then(() => {
      throw new Error("the subscriber did not come back");
    });
    try {
      await Promise.race([this.#exceedAndReturn(), timeout]);
    } catch (error) {
      this.checker.giveUp();
      throw error;
    } finally {
      this.#isOver = true;
      void this.#publisher.close();
      void this.#subscriber.close();
    }
  }

  async #exceedAndReturn(): Promise<void> {
    const { outboxMessagesMax, retentionSeconds } = await negotiateSmall();
    this.listener.onLevel(0, outboxMessagesMax);
    await Promise.all([this.#publisher.start(), this.#subscribe()]);
    const session = this.#subscriber.connectionId ?? "";
    if (this.limit === "overflow") {
      const stall = () => injectFault("stall", session, TRIAL_MS_MAX);
      await stall();
      // A stall ends with its socket, for example when the gateway is killed.
      this.#subscriber.on("connected", ({ connectionId }) => {
        if (connectionId === session) stall().catch(() => {});
      });
      this.listener.onStep("The subscriber stops reading.");
      await this.#fill(
        session,
        outboxMessagesMax,
        () => this.#published > outboxMessagesMax,
      );
      // A shorter stall replaces the long one, unless the socket is gone.
      await injectFault("stall", session, 1).catch(() => {});
    } else {
      await this.#subscriber.suspend();
      this.listener.onStep(
        `The subscriber goes offline. Its session lasts ${retentionSeconds} seconds.`,
      );
      const end = performance.now() + retentionSeconds * 1_000;
      await this.#fill(
        session,
        outboxMessagesMax,
        () => performance.now() > end,
      );
      this.#subscriber = this.#newSubscriber();
      await this.#subscribe();
    }
    while ([session, undefined].includes(this.#subscriber.connectionId)) {
      await this.#pause();
    }
    const last = this.#published;
    // Once a later message has arrived, all earlier ones are counted.
    while (this.checker.largest(this.#id) <= last) await this.#publish(1);
    while (this.checker.largest(this.#id) < this.#published) {
      await this.#pause();
    }
    this.#reportCatchUp(last);
  }

  /** Publishes, and shows the outbox, until the gateway has ended the session. */
  async #fill(
    session: string,
    messagesMax: number,
    isPastLimit: () => boolean,
  ): Promise<void> {
    for (;;) {
      await this.#publish(BATCH_MESSAGES[this.limit]);
      const level = await outboxLevel(session).catch(() => undefined);
      // The gateway is down, and the next publish waits for it.
      if (level === undefined) continue;
      if (level !== null) this.listener.onLevel(level, messagesMax);
      // In a cluster, a gateway that has not opened the hub knows no session.
      else if (isPastLimit()) break;
    }
    this.listener.onStep(
      `After ${plural(this.#published, "message")}, the gateway has ended the session and dropped its outbox.`,
    );
  }

  /** Says how many of the messages up to `last` have come from history. */
  #reportCatchUp(last: number): void {
    const count = this.#received.filter((number) => number <= last).length;
    if (count === last) {
      this.listener.onStep(`History gives it all ${count} messages.`);
    } else if (count > 0) {
      this.listener.onStep(
        `History gives it only the newest ${count}, because a catch-up must fit into half of the outbox.`,
      );
    }
  }

  async #pause(): Promise<void> {
    await sleep(STEP_MS);
    if (this.#isOver) throw new Error("the trial is over");
  }

  async #publish(count: number): Promise<void> {
    await this.#pause();
    const acks = Array.from({ length: count }, () => {
      const json: Numbered = { publisher: this.#id, number: ++this.#published };
      return this.#publisher.publish(this.#group, { json });
    });
    await Promise.all(acks);
    this.checker.expectUpTo(this.#id, this.#published);
  }

  #newSubscriber(): OncewireClient {
    // Only with "processed" does a later client catch up after a lost session.
    const client = new OncewireClient({
      getUrl,
      store: this.#store,
      acknowledge: "processed",
    });
    client.on("error", reportUnlessOffline);
    client.on("disconnected", ({ code, reason }) => {
      if (code !== 1008) return;
      this.listener.onStep(`The client gets close code ${code}: “${reason}”`);
    });
    client.on("gap", ({ group }) => {
      if (group !== this.#group) return;
      this.checker.notify();
      this.listener.onStep("In its new session, the client reports a gap.");
    });
    return client;
  }

  async #subscribe(): Promise<void> {
    await this.#subscriber.start();
    void this.#receive();
    await this.#subscriber.join(this.#group);
  }

  async #receive(): Promise<void> {
    for await (const message of this.#subscriber.messages()) {
      const content = asNumbered(message.data.json);
      if (content) {
        this.checker.record(content.publisher, content.number);
        this.#received.push(content.number);
      }
      void message.processed();
    }
  }
}

function negotiateSmall(): ReturnType<typeof negotiate> {
  return negotiate("limits", { small: true });
}

async function getUrl(): Promise<string> {
  return (await negotiateSmall()).url;
}

function sleep(milliseconds: number): Promise<void> {
  return new Promise((resolve) => setTimeout(resolve, milliseconds));
}
