/**
 * A link that uses the protobuf client, whose session survives a page reload.
 */
import { ProtobufClient, type StartResult } from "../protobuf-client/index.js";
import type { Link, LinkListener, PublishResult } from "./link.js";

export interface ProtobufLinkListener extends LinkListener {
  /** Returns the application state to store with the session. */
  saveState(): string;
  /** Receives the stored application state, before any other callback. */
  restoreState(application: string): void;
}

export class ProtobufLink implements Link {
  readonly kind = "protobuf";
  readonly #client: ProtobufClient;
  readonly #listener: LinkListener;

  /** `name` identifies the session within the tab. */
  constructor(name: string, getUrl: () => Promise<string>, listener: ProtobufLinkListener) {
    this.#listener = listener;
    this.#client = new ProtobufClient({
      name,
      getUrl,
      onMessage: ({ group, payload }) => {
        if (payload.kind === "json") listener.onMessage(group, payload.json);
      },
      saveState: () => listener.saveState(),
      restoreState: (application) => listener.restoreState(application),
      onSessionLost: () => this.#notifySession(false),
      ...(listener.trace && { trace: listener.trace }),
    });
  }

  get connectionId(): string | undefined {
    return this.#client.connectionId;
  }

  async start(): Promise<void> {
    await this.resume();
  }

  /** Like {@link start}, but returns the state found from before a reload. */
  async resume(): Promise<StartResult> {
    const started = await this.#client.start();
    this.#notifySession(true);
    return started;
  }

  async join(group: string): Promise<void> {
    await this.#client.join(group);
  }

  publish(group: string, content: unknown): Promise<PublishResult> {
    return this.#client.send(group, { kind: "json", json: content });
  }

  stop(): void {
    this.#client.stop();
  }

  #notifySession(isFirst: boolean): void {
    this.#listener.onSession(this.#client.connectionId ?? "", isFirst);
  }
}
