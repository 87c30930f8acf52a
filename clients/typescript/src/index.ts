/** The package's entry point for browsers. */
export { OncewireClient } from "./client.js";
export * from "./errors.js";
export type { Metadata, StreamPosition } from "./frames.js";
export type { Group } from "./group.js";
export type { JoinOptions, Rejoined } from "./membership.js";
export type { Backlog, Envelope, GroupMessage, Message } from "./inbox.js";
export type {
  AbandonOptions,
  DeadLetterOptions,
  Job,
  ReleaseOptions,
} from "./lease.js";
export type * from "./options.js";
export type { Payload } from "./payload.js";
export type { Member, Presence } from "./presence.js";
export { sessionStore } from "./session_store.js";
export { type Changes, memoryStore, type Store } from "./store.js";
export { StreamReader, type StreamText } from "./stream_reader.js";
export type { StreamSource } from "./stream_source.js";
export type { StreamWriter } from "./streams.js";
export type { SubscribeOptions, Subscription } from "./subscriptions.js";
export type { JobHandler, WorkOptions } from "./work.js";
