/** The entry point `oncewire-client/react`. */
export type { DataPart, Entry } from "./entries.js";
export {
  type FetchHistory,
  HistoryError,
  type HistoryPage,
} from "./history.js";
export {
  type MessagesOptions,
  type MessagesResult,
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
