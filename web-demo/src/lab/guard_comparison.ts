/**
 * Loses an ack of the official client, which retries by itself, in a hub without
 * the retry guard and in a hub with it.
 */
import { WebPubSubClient } from "@azure/web-pubsub-client";

import { h, onClick, setEnabled, setText } from "../dom.js";
import { injectFault, negotiate } from "../gateway.js";
import { randomId } from "../random.js";

const ORDERS = ["Order 1", "Order 2", "Order 3"] as const;
/**
 * A run that takes longer has lost its session, for example to a kill of a
 * gateway without a disk.
 */
const RUN_MS_MAX = 45_000;
/**
 * The SDK retries once a second. Its default of three retries can end before a
 * busy cluster has resumed the session.
 */
const messageRetryOptions = { maxRetries: RUN_MS_MAX / 1_000 };

export class GuardComparison {
  readonly element: HTMLElement;
  readonly #sides = [new Side(false), new Side(true)];
  readonly #button = h(
    "button",
    { type: "button", id: "guard-run", "aria-disabled": "false" },
    h("b", {}, "Lose an ack in both"),
  );

  constructor() {
    onClick(this.#button, () => void this.#run());
    this.element = h(
      "section",
      { class: "panel guard", "aria-labelledby": "guard-title" },
      h(
        "div",
        { class: "guard-intro" },
        h("h2", { id: "guard-title" }, "What if my code has no retry loop?"),
        h(
          "p",
          {},
          "The publishers above retry under the same ack id. Left to itself, the official SDK takes a new one. Here it sends three orders, outside the counts above, and the second ack is lost.",
        ),
        this.#button,
      ),
      ...this.#sides.map(({ element }) => element),
    );
  }

  async #run(): Promise<void> {
    setEnabled(this.#button, false);
    await Promise.all(this.#sides.map((side) => side.run()));
    setEnabled(this.#button, true);
  }
}

/** A publisher and a subscriber in one of the two hubs. */
class Side {
  readonly element: HTMLElement;
  readonly #received = h("ol", {
    class: "orders",
    "aria-label": "Received by the subscriber",
  });
  readonly #verdict = h("b");
  readonly #story = h(
    "span",
    {},
    "What the subscriber receives will appear here.",
  );

  constructor(private readonly hasGuard: boolean) {
    this.element = h(
      "div",
      {
        class: "guard-side",
        id: hasGuard ? "guard-on" : "guard-off",
        "data-state": "new",
      },
      hasGuard
        ? h("h3", {}, "By default")
        : h("h3", {}, "Without the retry guard"),
      this.#received,
      h("p", { role: "status" }, this.#verdict, " ", this.#story),
    );
  }

  async run(): Promise<void> {
    this.#received.replaceChildren();
    this.#show(
      "running",
      "Sending …",
      "The SDK waits a second before it retries.",
    );
    const credential = {
      getClientAccessUrl: async () =>
        (await negotiate("SDK", { retryGuard: this.hasGuard })).url,
    };
    const clients = [
      new WebPubSubClient(credential, { messageRetryOptions }),
      new WebPubSubClient(credential),
    ] as const;
    const timeout = new Promise<never>((_, reject) =>
      setTimeout(reject, RUN_MS_MAX, new Error("the orders did not arrive")),
    );
    try {
      const { extraCopies, isDuplicated } = await Promise.race([
        this.#sendOrders(...clients),
        timeout,
      ]);
      this.#show(
        extraCopies > 0 ? "bad" : "good",
        extraCopies > 0
          ? `${extraCopies} duplicated.`
          : "Each order arrived once.",
        isDuplicated
          ? "The gateway recognised the retry and answered “Duplicate”."
          : "The retry looked like a new message, so it was published again.",
      );
    } catch (error) {
      this.#show(
        "failed",
        "That did not work:",
        error instanceof Error ? error.message : "no connection",
      );
    }
    for (const client of clients) client.stop();
  }

  async #sendOrders(
    publisher: WebPubSubClient,
    subscriber: WebPubSubClient,
  ): Promise<{ extraCopies: number; isDuplicated: boolean }> {
    const [first, second, last] = ORDERS;
    const group = `orders-${randomId(3)}`;
    const received: unknown[] = [];
    const hasLast = new Promise<void>((resolve) => {
      subscriber.on("group-message", ({ message: { data } }) => {
        const isCopy = received.includes(data);
        received.push(data);
        this.#received.append(
          h(
            "li",
            { class: isCopy && "copy" },
            isCopy ? `${data} again` : String(data),
          ),
        );
        if (data === last) resolve();
      });
    });
    const connectionId = new Promise<string>((resolve) =>
      publisher.on("connected", (event) => resolve(event.connectionId)),
    );
    await Promise.all([publisher.start(), subscriber.start()]);
    await subscriber.joinGroup(group);
    await publisher.sendToGroup(group, first, "text");
    await injectFault("lose-next-ack", await connectionId);
    const { isDuplicated } = await publisher.sendToGroup(group, second, "text");
    await publisher.sendToGroup(group, last, "text");
    await hasLast;
    return {
      extraCopies: received.length - new Set(received).size,
      isDuplicated,
    };
  }

  #show(
    state: "running" | "good" | "bad" | "failed",
    verdict: string,
    story: string,
  ): void {
    this.element.dataset.state = state;
    setText(this.#verdict, verdict);
    setText(this.#story, story);
  }
}
