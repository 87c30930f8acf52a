/** The package's entry point for browsers. */
export { OncewireClient } from "./client.js";
export {
  AccessDeniedError,
  ClosedError,
  HandshakeError,
  MessagesDroppedError,
  OutcomeUnknownError,
  OutstandingLimitError,
  RefusedError,
  SessionLostError,
  StoreError,
  StoreLockedError,
  StoreVersionError,
  WorkerStuckError,
} from "./base/errors.js";
export type { Metadata, StreamPosition } from "./wire/frames.js";
export type * as Frames from "./wire/public_frames.js";
export type { Group } from "./groups/group.js";
export type { Gap, GapReason } from "./groups/gaps.js";
export type { JoinOptions } from "./groups/join.js";
export type {
  Backlog,
  Envelope,
  GroupMessage,
  Message,
} from "./groups/inbox.js";
export type {
  AbandonOptions,
  DeadLetterOptions,
  Job,
  ReleaseOptions,
} from "./workers/lease.js";
export type * from "./options.js";
export type { Payload, PayloadKinds } from "./wire/payload.js";
export type { Member, Presence } from "./groups/presence.js";
export { sessionStore } from "./stores/session_store.js";
export { type Changes, memoryStore, type Store } from "./stores/store.js";
export { StreamReader, type StreamText } from "./groups/stream_reader.js";
export type { StreamChunks, StreamSource } from "./streams/stream_source.js";
export type { AbortDetails, StreamWriter } from "./streams/streams.js";
export type {
  SubscribeOptions,
  Subscription,
} from "./workers/subscriptions.js";
export type { JobHandler, WorkOptions } from "./workers/work.js";
