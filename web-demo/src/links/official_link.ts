/**
 * A link that uses the unmodified official client. It resumes after a dropped
 * socket, but not after a page reload.
 */
import { SendMessageError, WebPubSubClient } from "@azure/web-pubsub-client";

import type { Link, LinkListener, PublishResult } from "./link.js";
import { observe } from "./observed_socket.js";
import { OrderedOutbox, PublishRefusedError } from "./ordered_outbox.js";

/** Ack errors for which a retry would not help. */
const FINAL_REFUSALS = ["AlreadyUsed", "Forbidden", "PayloadMismatch"];

let linkCount = 0;

export class OfficialLink implements Link {
  readonly kind = "official";
  readonly #client: WebPubSubClient;
  readonly #outbox: OrderedOutbox;
  #connectionId: string | undefined;
  #isStopped = false;
  #onConnected: () => void = () => {};

  constructor(getUrl: () => Promise<string>, listener: LinkListener) {
    const name = `official-${++linkCount}`;
    const trace: LinkListener["trace"] = (event) => {
      listener.trace?.(event);
      if (event.kind === "opened") {
        setTimeout(() => this.#outbox.socketOpened());
      }
    };
    const credential = {
      getClientAccessUrl: async () => observe(await getUrl(), name, trace),
    };
    // The client's own retries would use a new ack id each time, so the outbox
    // retries instead.
    this.#client = new WebPubSubClient(credential, {
      messageRetryOptions: { maxRetries: 0 },
    });
    this.#outbox = new OrderedOutbox((group, content, ackId) =>
      this.#attempt(group, content, ackId),
    );
    this.#client.on("group-message", ({ message }) =>
      listener.onMessage(message.group, message.data),
    );
    // The client emits this only when it can't resume, and it never catches up.
    this.#client.on("disconnected", ({ message }) => {
      listener.onSessionLost(message?.message ?? "");
      listener.onGap();
    });
    // The client tries only once, and would then miss everything.
    this.#client.on(
      "rejoin-group-failed",
      ({ group }) => void this.join(group),
    );
    this.#client.on("connected", ({ connectionId }) => {
      const isFirst = this.#connectionId === undefined;
      this.#connectionId = connectionId;
      this.#onConnected();
      listener.onSession(connectionId, isFirst);
    });
  }

  get connectionId(): string | undefined {
    return this.#connectionId;
  }

  async start(): Promise<undefined> {
    const connected = new Promise<void>((resolve) => {
      this.#onConnected = resolve;
    });
    // The client reconnects by itself only after its first successful
    // connection.
    while (!this.#isStopped) {
      try {
        await this.#client.start();
        // The client ignores `stop()` while it is connecting, so repeat the
        // call.
        if (this.#isStopped) this.#client.stop();
        else await connected;
        return;
      } catch {
        await new Promise((resolve) => setTimeout(resolve, 500));
      }
    }
  }

  async join(group: string): Promise<void> {
    while (!this.#isStopped) {
      try {
        await this.#client.joinGroup(group);
        return;
      } catch (error) {
        if (isFinal(error)) throw error;
        await new Promise((resolve) => setTimeout(resolve, 250));
      }
    }
  }

  publish(group: string, content: unknown): Promise<PublishResult> {
    return this.#outbox.publish(group, content);
  }

  stop(): void {
    this.#isStopped = true;
    this.#client.stop();
  }

  async #attempt(
    group: string,
    content: unknown,
    ackId: number,
  ): Promise<{ isDuplicated: boolean }> {
    try {
      return await this.#client.sendToGroup(group, content as object, "json", {
        ackId,
      });
    } catch (error) {
      throw isFinal(error) ? new PublishRefusedError(String(error)) : error;
    }
  }
}

function isFinal(error: unknown): boolean {
  return (
    error instanceof SendMessageError &&
    FINAL_REFUSALS.includes(error.errorDetail?.name ?? "")
  );
}
