/**
 * The types of the protocol's frames, as the client's event `frame` reports
 * them. You need these types only to debug or visualize the traffic.
 *
 * @module
 */
export type {
  AddedFrame,
  ConnectedFrame,
  Content,
  Downstream,
  ErrorDetail,
  MessageFrame,
  Publish,
  RemovedFrame,
  RenewedFrame,
  Response,
  Settlement,
  StreamFrame,
  Tombstone,
  Upstream,
} from "./frames.js";
