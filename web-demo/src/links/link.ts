/**
 * The connection interface that the lab uses, independent of the client
 * library.
 */
import type { StartResult } from "oncewire-client";

import type { TraceListener } from "./trace.js";

export type LinkKind = "official" | "protobuf";

/** The result of a successful publish. */
export interface PublishResult {
  /** True if the gateway had already executed the publish. */
  isDuplicate: boolean;
}

/** Receives a link's events. */
export interface LinkListener {
  /** Called once for each message. */
  onMessage(group: string, content: unknown): void;
  /**
   * Called when a session starts. `isFirst` is false if it replaces a lost
   * session.
   */
  onSession(connectionId: string, isFirst: boolean): void;
  /** Called when the client gives a session up. The reason may be empty. */
  onSessionLost(reason: string): void;
  /**
   * Called when the client gives notice that messages may be missing, before
   * any later message.
   */
  onGap(): void;
  trace?: TraceListener;
}

export interface Link {
  readonly kind: LinkKind;
  readonly connectionId: string | undefined;
  /**
   * Connects. Resolves when the session is established, to what the link has
   * found from before a reload.
   */
  start(): Promise<StartResult | undefined>;
  join(group: string): Promise<void>;
  /**
   * Publishes JSON. Resolves when it is acknowledged, even if that takes
   * several reconnects.
   */
  publish(group: string, content: unknown): Promise<PublishResult>;
  stop(): void;
}
