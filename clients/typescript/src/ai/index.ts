/**
 * The entry point `oncewire-client/ai`.
 *
 * @experimental A later version may change this API.
 */
export { AnswerError, ChatRequestError } from "./errors.js";
export { type ChatOptions, type ChatResult, useOncewireChat } from "./hook.js";
export type { RequestOptions, TrustOptions } from "./room.js";
export { OncewireChatTransport, type TransportOptions } from "./transport.js";
export type { AnswerStatus, ChatMessage } from "./turns.js";
