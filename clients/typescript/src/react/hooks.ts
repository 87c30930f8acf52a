/** The hooks for a group's messages, a stream and presence. */
import {
  useCallback,
  useEffect,
  useMemo,
  useRef,
  useState,
  useSyncExternalStore,
} from "react";

import { checkOptions } from "../base/arguments.js";
import { ignore } from "../base/async.js";
import { HOOK } from "../base/hook.js";
import type { Group, Member, Metadata, StreamText } from "../index.js";
import type { Entry } from "./entries.js";
import type { FetchHistory } from "./history.js";
import { useConnection, useCurrent } from "./provider.js";
import {
  DEFAULT_REWIND,
  LOADING,
  type MessageList,
  type Snapshot,
  Source,
} from "./timeline.js";

/** The options of {@link useMessages}. */
export interface MessagesOptions {
  /**
   * How many earlier messages to load from the group's history, up to 1,000. A
   * whole stream is treated as one message. The default is 50. For a group
   * without history, pass 0.
   */
  rewind?: number;
  /**
   * Fetches a page of older messages from your server, which `loadOlder` needs.
   * If `rewind` brings fewer messages than you asked for, the hook calls this
   * function at once.
   */
  fetchHistory?: FetchHistory;
}

/** The result of {@link useMessages}. */
export interface MessagesResult<Json = any> extends MessageList<Json> {
  /**
   * Why no more messages will come, or why the last `loadOlder` has failed.
   *
   * The error is a `RefusedError` if the gateway has refused the join, or if a
   * refreshed token no longer allows the group. It is an `AccessDeniedError` if
   * `getUrl` has denied access.
   */
  readonly error?: Error;
  /**
   * Loads a page of older messages, and puts them at the start of `messages`
   * (pagination). The promise rejects only if the option `fetchHistory` is
   * missing. Other failures set `error`.
   *
   * A stream that is unfinished in such a page fails with the error `Gap`.
   */
  loadOlder(): Promise<void>;
}

/**
 * Joins a group (a channel or room), and returns the group's messages, each
 * once and in order. The component renders again when messages arrive. The hook
 * keeps the last 10,000 messages. Where messages may be missing, the next entry
 * has `gapBefore`.
 *
 * @throws `TypeError` if an option is invalid.
 *
 * @example
 * ```tsx
 * import { useMessages } from "oncewire-client/react";
 *
 * function Lobby() {
 *   const { messages } = useMessages("lobby", { rewind: 20 });
 *   return messages.map(({ key, gapBefore, data, stream }) => (
 *     <div key={key}>
 *       {gapBefore && <p>Some messages may be missing here.</p>}
 *       <p>{stream ? stream.text : data.text}</p>
 *     </div>
 *   ));
 * }
 * ```
 */
export function useMessages<Json = any>(
  group: string,
  options: MessagesOptions = {},
): MessagesResult<Json> {
  checkOptions(options, ["rewind", "fetchHistory"]);
  const { rewind = DEFAULT_REWIND, fetchHistory } = options;
  const source = useSource(group, rewind);
  const {
    failure,
    historyError,
    gapAfter: _,
    ...snapshot
  } = useSyncExternalStore(source.subscribe, source.snapshot, () => LOADING);
  const latest = useCurrent(fetchHistory);
  const loadOlder = useCallback(async () => {
    if (!latest.current) {
      throw new TypeError("loadOlder needs the option fetchHistory");
    }
    await source.loadOlder(latest.current);
  }, [source, latest]);

  const hasOlder = snapshot.hasOlder && fetchHistory !== undefined;
  // After a short rewind there is seldom more. Asking now spares the user a
  // button that loads nothing.
  const isShort = hasOlder && snapshot.messages.length < rewind;
  useEffect(() => {
    if (isShort) void loadOlder();
  }, [isShort, loadOlder]);

  return { ...snapshot, hasOlder, loadOlder, error: failure ?? historyError };
}

/** The result of {@link useStream}. */
export interface StreamResult {
  /**
   * The latest attempt of the stream. It is absent until the first part
   * arrives, and if the stream is older than the messages that `rewind` loads.
   */
  stream?: StreamText;
  /**
   * True until the group is joined and its earlier messages have arrived, or
   * that has failed.
   */
  isLoading: boolean;
  /** Why no more parts will come, such as a refused join. */
  error?: Error;
}

/**
 * Joins a group, and returns one of its streams as the text grows. A stream is
 * a message that arrives in parts, such as an AI model's answer. Other messages
 * of the group don't cause a render.
 *
 * @example
 * ```tsx
 * import { useStream } from "oncewire-client/react";
 *
 * function Answer({ id }: { id: string }) {
 *   const { stream } = useStream("chat", id);
 *   return <p>{stream?.text ?? "Waiting for the answer"}</p>;
 * }
 * ```
 */
export function useStream(
  group: string,
  streamId: string,
  options: Pick<MessagesOptions, "rewind"> = {},
): StreamResult {
  checkOptions(options, ["rewind"]);
  const { rewind = DEFAULT_REWIND } = options;
  const source = useSource(group, rewind);
  const stream = useSelection(source, ({ messages }) =>
    findStream(messages, streamId),
  );
  const isLoading = useSelection(source, ({ isLoading }) => isLoading);
  const error = useSelection(source, ({ failure }) => failure);
  return { stream, isLoading, error };
}

/** The result of {@link usePresence}. */
export interface PresenceResult {
  /** One member for each session, so a user with two tabs appears twice. */
  readonly members: readonly Member[];
  /** True while the group has too many members for presence. */
  readonly suspended: boolean;
  /**
   * A `RefusedError` if the gateway has no presence rule for the group, if a
   * permission is missing or was taken away, or if the metadata is invalid.
   */
  readonly error?: Error;
}

const NOBODY: PresenceResult = { members: [], suspended: false };

/**
 * Returns who is in a group (presence). Without the option `metadata`, the hook
 * only watches, and does not join the group.
 *
 * If your server removes the session from all groups, the hook fails with
 * `Forbidden`. To recover, mount its component again.
 *
 * @example
 * ```tsx
 * import { usePresence } from "oncewire-client/react";
 *
 * function Online({ name }: { name: string }) {
 *   const { members } = usePresence("lobby", { metadata: { name } });
 *   return <p>{members.map(({ metadata }) => metadata.name).join()}</p>;
 * }
 * ```
 */
export function usePresence(
  group: string,
  options: {
    /**
     * Joins the group with this metadata, which watchers see. The hook sends
     * each change of the metadata.
     */
    metadata?: Metadata;
  } = {},
): PresenceResult {
  checkOptions(options, ["metadata"]);
  const { metadata } = options;
  const { client } = useConnection();
  // Results are tagged with this, so that those of an earlier client or group
  // are never returned.
  const target = useMemo(() => ({ client, group }), [client, group]);
  const [list, setList] = useState<{
    target: object;
    result: PresenceResult;
  }>();
  useEffect(() => {
    if (!target.client) return;
    let isCurrent = true;
    const show = (result: PresenceResult) =>
      isCurrent && setList({ target, result });
    const watching = target.client.watch(
      target.group,
      ({ members, suspended, error }) => show({ members, suspended, error }),
    );
    watching.catch((error) => show({ ...NOBODY, error }));
    return () => {
      isCurrent = false;
      watching.then((presence) => presence.close()).catch(() => {});
    };
  }, [target]);

  const error = useMembership(group, metadata);
  const result = list?.target === target ? list.result : NOBODY;
  return { ...result, error: result.error ?? error };
}

/**
 * Keeps the session in the group while there is metadata. Returns the error of
 * the latest join or change.
 */
function useMembership(
  group: string,
  metadata: Metadata | undefined,
): Error | undefined {
  const { client } = useConnection();
  const handle = useRef<Group | undefined>(undefined);
  const [error, setError] = useState<Error>();
  // Compared as text, because callers pass a new object in each render.
  const text = JSON.stringify(metadata);
  const isMember = metadata !== undefined;

  useEffect(() => {
    return () => {
      handle.current?.close();
      handle.current = undefined;
    };
  }, [client, group, isMember]);

  useEffect(() => {
    if (!client || !isMember) return;
    let isCurrent = true;
    const send = async () => {
      if (handle.current) return handle.current.setMetadata(JSON.parse(text));
      const options = { metadata: JSON.parse(text), [HOOK]: ignore };
      const joining = client.group(group, options);
      handle.current = joining;
      try {
        await joining.ready;
        // Only the iteration tells of a group that is lost later.
        for await (const _ of joining);
      } catch (error) {
        if (handle.current !== joining) return;
        // The handle has ended, so the next change needs a new one.
        handle.current = undefined;
        setError(error as Error);
      }
    };
    send().catch((error) => isCurrent && setError(error));
    return () => {
      isCurrent = false;
      setError(undefined);
    };
  }, [client, group, isMember, text]);
  return error;
}

function useSource(group: string, rewind: number): Source {
  const { client } = useConnection();
  return useMemo(
    () => new Source(client, group, rewind),
    [client, group, rewind],
  );
}

function useSelection<T>(source: Source, select: (snapshot: Snapshot) => T): T {
  return useSyncExternalStore(
    source.subscribe,
    () => select(source.snapshot()),
    () => select(LOADING),
  );
}

function findStream(
  entries: readonly Entry[],
  id: string,
): StreamText | undefined {
  for (let index = entries.length - 1; index >= 0; index--) {
    const { stream } = entries[index]!;
    if (stream?.id === id) return stream;
  }
  return undefined;
}
