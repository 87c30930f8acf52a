/**
 * A protobuf client for browsers whose session survives a reload of the page. See {@link ProtobufClient}.
 */
export { type AckResult, type ClientOptions, type GroupMessage, ProtobufClient, type StartResult } from "./client.js";
export type { Payload, Request } from "./codec.js";
export { OutboxFullError, RefusedError, SessionLostError, StoppedError } from "./errors.js";
export { REQUEST_CHARACTERS_MAX, REQUESTS_MAX } from "./stored_session.js";
export type { AckOutcome, TraceEvent, TraceListener } from "./trace.js";
