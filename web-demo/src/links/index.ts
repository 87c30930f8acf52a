/** Connections to the gateway, using either the official client or the protobuf client. */
export type { Link, LinkKind, LinkListener, PublishResult } from "./link.js";
export { OfficialLink } from "./official_link.js";
export { ProtobufLink, type ProtobufLinkListener } from "./protobuf_link.js";
