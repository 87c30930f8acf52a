/**
 * Connections to the gateway, using either the official client or Oncewire's
 * own.
 */
export type { Link, LinkKind, LinkListener, PublishResult } from "./link.js";
export { OfficialLink } from "./official_link.js";
export { ProtobufLink, type ProtobufLinkListener } from "./protobuf_link.js";
export type { TraceEvent } from "./trace.js";
