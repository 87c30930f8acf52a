/**
 * React hooks for real-time messages, streams and presence. Wrap your
 * components in {@link OncewireProvider}, and then call a hook such as
 * {@link useMessages}.
 *
 * @module oncewire-client/react
 */
export type { DataPart, Entry } from "./entries.js";
export { type GroupOptions, type GroupResult, useGroup } from "./group.js";
export {
  type FetchHistory,
  HistoryError,
  type HistoryPage,
} from "./history.js";
export {
  type MessagesOptions,
  type MessagesResult,
  type PresenceResult,
  type StreamResult,
  useMessages,
  usePresence,
  useStream,
} from "./hooks.js";
export { type LatestResult, useLatest } from "./latest.js";
export {
  type Connection,
  OncewireProvider,
  type ProviderProps,
  useConnection,
} from "./provider.js";
export type { MessageList } from "./timeline.js";
