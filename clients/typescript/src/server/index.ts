/** The entry point `oncewire-client/server`. */
export { OutcomeUnknownError, RefusedError } from "../base/errors.js";
export type { Member } from "../groups/presence.js";
export type { Metadata } from "../wire/frames.js";
export type { Payload } from "../wire/payload.js";
export type { StreamSource } from "../streams/stream_source.js";
export { UnavailableError } from "./errors.js";
export { streamTexts } from "./history.js";
export type { History, QueuedMessage, StoredMessage } from "./history.js";
export { Hub } from "./hub.js";
export type * from "./options.js";
