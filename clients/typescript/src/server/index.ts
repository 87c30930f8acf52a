/** The entry point `oncewire-client/server`. */
export { OutcomeUnknownError, RefusedError } from "../errors.js";
export type { Metadata } from "../frames.js";
export type { Payload } from "../payload.js";
export type { StreamSource } from "../stream_source.js";
export { UnavailableError } from "./errors.js";
export { streamTexts } from "./history.js";
export type { History, QueuedMessage, StoredMessage } from "./history.js";
export { Hub } from "./hub.js";
export type * from "./options.js";
