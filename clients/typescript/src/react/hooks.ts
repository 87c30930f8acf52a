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
import { DEFAULT_REWIND, LOADING, type Snapshot, Source } from "./timeline.js";

/** The options of `useMessages`. */
export interface MessagesOptions {
  /**
   * How many earlier messages come first, up to 1,000. A stream counts as one.
   * Give 0 for a group without history. Default: 50.
   */
  rewind?: number;
  /**
   * Enables `loadOlder`. If the rewind brings fewer messages than asked for, it
   * is called at once.
   */
  fetchHistory?: FetchHistory;
}

/** The result of `useMessages`. */
export interface MessagesResult<Json = any> extends Omit<
  Snapshot<Json>,
  "failure" | "historyError" | "gapAfter"
> {
  /**
   * A `RefusedError` if the gateway has refused the join or a renewal has taken
   * the group away, an `AccessDeniedError`, or why the last `loadOlder` has
   * failed.
   */
  readonly error?: Error;
  /**
   * Puts a page of older messages in front. It rejects only without
   * `fetchHistory`; other failures set `error`.
   */
  loadOlder(): Promise<void>;
}

/**
 * Joins a group, and returns its last messages, up to 10,000, each once and in
 * order.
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

/**
 * Joins a group, and returns the latest attempt of one of its streams. `stream`
 * is absent until its first part arrives, or if it is older than the rewind.
 * Other messages cause no render.
 */
export function useStream(
  group: string,
  streamId: string,
  options: Pick<MessagesOptions, "rewind"> = {},
): { stream?: StreamText; isLoading: boolean; error?: Error } {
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

interface PresenceResult {
  /** One for each session, so a user with two tabs is there twice. */
  readonly members: readonly Member[];
  /** True while the group is too large for presence. */
  readonly suspended: boolean;
  /**
   * A `RefusedError` if the group has no presence rule, a right is missing or
   * lost, or the metadata is invalid.
   */
  readonly error?: Error;
}

const NOBODY: PresenceResult = { members: [], suspended: false };

/**
 * Watches who is in a group. With `metadata`, it also joins the group with that
 * state, and sends each change of it.
 */
export function usePresence(
  group: string,
  options: { metadata?: Metadata } = {},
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
