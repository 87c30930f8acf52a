/**
 * The connection interface that the chat and the lab use, independent of the client library.
 */
import type { GroupDataMessage } from "@azure/web-pubsub-client";

import type { TraceListener } from "../protobuf-client/index.js";

export type LinkKind = "official" | "protobuf";

/** The result of a successful publish. */
export interface PublishResult {
  ackId: number;
  /** True if the gateway had already executed the publish. */
  isDuplicate: boolean;
}

/** Receives a link's events. */
export interface LinkListener {
  /** Called once for each message. Only the official client passes the whole `message`. */
  onMessage(group: string, content: unknown, message?: GroupDataMessage): void;
  /** Called when a session starts. `isFirst` is false if it replaces a lost session. */
  onSession(connectionId: string, isFirst: boolean): void;
  trace?: TraceListener;
}

export interface Link {
  readonly kind: LinkKind;
  readonly connectionId: string | undefined;
  /** Connects. Resolves when the session is established. */
  start(): Promise<void>;
  join(group: string): Promise<void>;
  /** Publishes JSON. Resolves when it is acknowledged, even if that takes several reconnects. */
  publish(group: string, content: unknown): Promise<PublishResult>;
  stop(): void;
}
