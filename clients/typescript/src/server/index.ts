/**
 * The SDK for your backend. Use {@link Hub} to create client URLs, send
 * messages, read history and manage job queues through the gateway's REST API.
 *
 * @module oncewire-client/server
 */
export { OutcomeUnknownError, RefusedError } from "../base/errors.js";
export type { Member } from "../groups/presence.js";
export type { Metadata, StreamPosition } from "../wire/frames.js";
export type { Payload, PayloadKinds } from "../wire/payload.js";
export type { StreamChunks, StreamSource } from "../streams/stream_source.js";
export { PublishManyError, UnavailableError } from "./errors.js";
export { streamTexts } from "./history.js";
export type { History, QueuedMessage, StoredMessage } from "./history.js";
export { Hub } from "./hub.js";
export type * from "./options.js";
