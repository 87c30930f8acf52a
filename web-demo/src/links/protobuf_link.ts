/**
 * A link that uses Oncewire's own client with protobuf. Its session survives a
 * page reload.
 */
import {
  type FrameEvent,
  OncewireClient,
  sessionStore,
  type StartResult,
} from "oncewire-client";

import { reportUnlessOffline } from "../gateway.js";
import type { Link, LinkListener, PublishResult } from "./link.js";
import type { TraceEvent } from "./trace.js";

/** The most that the client allows. */
const OUTSTANDING_MAX = 512;

export interface ProtobufLinkListener extends LinkListener {
  /**
   * Returns the application state, which is stored together with each publish
   * and each processed message.
   */
  saveState(): string;
  /** Receives the stored application state, before any message. */
  restoreState(application: string): void;
}

export class ProtobufLink implements Link {
  readonly kind = "protobuf";
  readonly #client: OncewireClient;
  readonly #listener: ProtobufLinkListener;
  #started: Promise<StartResult> | undefined;

  /** `name` identifies the session within the tab. */
  constructor(
    name: string,
    getUrl: () => Promise<string>,
    listener: ProtobufLinkListener,
  ) {
    this.#listener = listener;
    const store = sessionStore(name);
    this.#client = new OncewireClient({
      getUrl,
      store,
      protocol: "protobuf",
      acknowledge: "processed",
      maxOutstanding: OUTSTANDING_MAX,
    });
    const trace = (event: TraceEvent | undefined) =>
      event && listener.trace?.(event);
    let isFirst = true;
    this.#client.on("connected", ({ connectionId, resumed }) => {
      trace({ kind: "opened", resuming: resumed });
      trace(
        resumed ? { kind: "resumed" } : { kind: "connected", connectionId },
      );
      if (isFirst || !resumed) listener.onSession(connectionId, isFirst);
      isFirst = false;
    });
    this.#client.on("disconnected", ({ code }) =>
      trace({ kind: "closed", code }),
    );
    this.#client.on("frame", (event) => trace(toTrace(event)));
    this.#client.on("sessionLost", ({ reason }) =>
      listener.onSessionLost(reason),
    );
    this.#client.on("gap", async ({ group }) => {
      // Restoring the state would overwrite the notice.
      await this.#started;
      // A gap without a group concerns direct messages, which the lab lacks.
      if (group !== undefined) listener.onGap();
    });
    this.#client.on("error", reportUnlessOffline);
  }

  get connectionId(): string | undefined {
    return this.#client.connectionId;
  }

  start(): Promise<StartResult> {
    this.#started = this.#start();
    return this.#started;
  }

  async #start(): Promise<StartResult> {
    const started = await this.#client.start();
    if (typeof started.state === "string") {
      this.#listener.restoreState(started.state);
    }
    void this.#receive();
    return started;
  }

  async join(group: string): Promise<void> {
    await this.#client.join(group);
  }

  async publish(group: string, content: unknown): Promise<PublishResult> {
    const { duplicate } = await this.#client.publish(
      group,
      { json: content },
      { state: this.#listener.saveState() },
    );
    return { isDuplicate: duplicate };
  }

  stop(): void {
    void this.#client.close();
  }

  async #receive(): Promise<void> {
    for await (const message of this.#client.messages()) {
      this.#listener.onMessage(message.group ?? "", message.data.json);
      void message.processed({ state: this.#listener.saveState() });
    }
  }
}

function toTrace({ frame, repeat }: FrameEvent): TraceEvent | undefined {
  switch (frame.type) {
    case "sendToGroup":
      return {
        kind: "publish",
        ackId: frame.ackId ?? 0,
        isRetry: repeat,
        group: frame.group,
        content: frame.data,
      };
    case "ack":
      return {
        kind: "ack",
        ackId: frame.ackId,
        outcome: frame.success ? "success" : failureOf(frame.error?.name),
      };
    case "message":
      return {
        kind: "message",
        sequenceId: frame.sequenceId,
        isRedelivery: repeat,
        group: frame.group ?? "",
        content: frame.data,
      };
    case "sequenceAck":
      return { kind: "sequenceAck", sequenceId: frame.sequenceId };
    default:
      return undefined;
  }
}

function failureOf(errorName: string | undefined): "duplicate" | "refused" {
  return errorName === "Duplicate" ? "duplicate" : "refused";
}
