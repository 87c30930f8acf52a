/** The hook for data that the application loads from its own server. */
import { useEffect, useMemo, useRef, useState } from "react";

import { checkOptions } from "../base/arguments.js";
import { backoff } from "../base/async.js";
import { HOOK, type HookOptions } from "../base/hook.js";
import {
  ClosedError,
  type Group,
  type GroupMessage,
  type JoinOptions,
  type OncewireClient,
} from "../index.js";
import { useConnection, useCurrent } from "./provider.js";

/** The callbacks of {@link useGroup}. They may return promises. */
export interface GroupOptions<Json = any> {
  /**
   * Handles one message of the group. If it throws or rejects, the hook calls
   * `onResync` instead of repeating the message.
   */
  onMessage?: (message: GroupMessage<Json>) => unknown;
  /**
   * Loads the current data from your server. The hook calls it once the group
   * is joined, and again after each gap (when messages may be missing). If it
   * throws or rejects, the hook retries it with a growing delay.
   */
  onResync: () => unknown;
}

/** The result of {@link useGroup}. */
export interface GroupResult {
  /**
   * True until the first call of `onResync` has ended, or the join has failed.
   * It is false if you pass no group.
   */
  readonly isLoading: boolean;
  /**
   * The error of a failed callback, until a call of `onResync` succeeds. Or why
   * no more calls will come, such as a `RefusedError` with the code `Forbidden`
   * if the permission to join is missing or was taken away.
   */
  readonly error?: Error;
}

const LOADING: GroupResult = { isLoading: true };
const DONE: GroupResult = { isLoading: false };

const RESYNC = "resync";
type Call = GroupMessage | typeof RESYNC;

/** Beyond this many waiting calls, one call of `onResync` replaces them all. */
const WAITING_MAX = 10_000;
const RETRY_MS = { first: 500, max: 30_000 };

/**
 * Joins a group, and keeps data from your own server in sync with the group's
 * messages. The hook runs one callback at a time, in order, and keeps no list
 * of messages. So a message that arrives while `onResync` loads waits for it.
 *
 * After a failed callback, the delay before `onResync` grows from half a second
 * to 30 seconds. When the group changes or the component unmounts, the hook
 * drops the waiting calls, and a running call finishes before the next group's
 * first. After a refused join, the hook calls neither callback.
 *
 * @param group - The group's name. With `null` or `undefined`, the hook joins
 * no group.
 * @throws `TypeError` if `onResync` is missing, or an option is unknown.
 *
 * @example
 * ```tsx
 * import { useGroup } from "oncewire-client/react";
 * import { useState } from "react";
 *
 * function Unread() {
 *   const [count, setCount] = useState("");
 *   async function load() {
 *     const response = await fetch("/api/unread");
 *     if (!response.ok) throw new Error(`status ${response.status}`);
 *     setCount(await response.text());
 *   }
 *   useGroup("inbox", { onMessage: load, onResync: load });
 *   return <p>{count}</p>;
 * }
 * ```
 */
export function useGroup<Json = any>(
  group: string | null | undefined,
  options: GroupOptions<Json>,
): GroupResult {
  checkOptions(options, ["onMessage", "onResync"]);
  if (typeof options.onResync !== "function") {
    throw new TypeError("useGroup needs a function in the option onResync");
  }
  const { client } = useConnection();
  const callbacks = useCurrent(options);
  const lastCall = useRef<Promise<unknown>>(undefined);
  // Results are tagged with this, so that those of an earlier client or group
  // are never returned.
  const target = useMemo(() => ({ client, group }), [client, group]);
  const [shown, setShown] = useState<{ target: object; result: GroupResult }>();
  useEffect(() => {
    const { client, group } = target;
    if (!client || group === undefined || group === null) return;
    const onChange = (result: GroupResult) => setShown({ target, result });
    const sync = new Sync({ callbacks, lastCall, onChange });
    void sync.follow(client, group);
    return () => sync.close();
  }, [target, callbacks]);

  if (group === undefined || group === null) return DONE;
  return shown?.target === target ? shown.result : LOADING;
}

/** What a `Sync` gets from its component. */
interface Owner {
  readonly callbacks: { readonly current: GroupOptions };
  /**
   * Outlasts a change of the group or the client, because a slow load for the
   * previous group would otherwise overwrite the new group's data.
   */
  readonly lastCall: { current: Promise<unknown> | undefined };
  onChange(result: GroupResult): void;
}

/** Turns one handle's join, messages and gaps into calls, and runs them in order. */
class Sync {
  readonly #owner: Owner;
  #handle: Group | undefined;
  #waiting: Call[] = [];
  /** How many of the handle's gaps have got their resync. Absent before the join. */
  #gaps: number | undefined;
  /** The calls that have failed in a row. */
  #failures = 0;
  #result = LOADING;
  #state: "idle" | "running" | "closed" = "idle";
  #retryTimer: ReturnType<typeof setTimeout> | undefined;

  constructor(owner: Owner) {
    this.#owner = owner;
  }

  async follow(client: OncewireClient, group: string): Promise<void> {
    let error: Error = new ClosedError("the client has stopped");
    try {
      const options: JoinOptions & HookOptions = {
        [HOOK]: () => this.#onJoinOrGap(),
      };
      this.#handle = client.group(group, options);
      for await (const message of this.#handle) {
        this.#resyncFor(message.gapsBefore ?? 0);
        this.#add(message);
      }
    } catch (failure) {
      error = failure as Error;
    }
    this.#show({ isLoading: false, error });
    this.close();
  }

  close(): void {
    this.#state = "closed";
    this.#waiting = [];
    clearTimeout(this.#retryTimer);
    this.#handle?.close();
  }

  #onJoinOrGap(): void {
    // The handle may still hold messages from before the gap. After the resync,
    // they would undo what it has loaded, so let `follow` take them first.
    setTimeout(() => this.#resyncFor(this.#handle!.gaps));
  }

  #resyncFor(gaps: number): void {
    if (this.#gaps !== undefined && gaps <= this.#gaps) return;
    this.#gaps = gaps;
    if (this.#waiting.at(-1) !== RESYNC) this.#add(RESYNC);
  }

  #add(call: Call): void {
    if (this.#state === "closed") return;
    this.#waiting.push(call);
    if (this.#waiting.length > WAITING_MAX) this.#waiting = [RESYNC];
    if (this.#state === "idle") void this.#run();
  }

  async #run(): Promise<void> {
    const { lastCall } = this.#owner;
    this.#state = "running";
    await lastCall.current;
    while (this.#waiting.length > 0) {
      lastCall.current = this.#call(this.#waiting.shift()!);
      await lastCall.current;
      if (this.#failures > 0) return this.#resyncLater();
    }
    if (this.#state === "running") this.#state = "idle";
  }

  async #call(call: Call): Promise<void> {
    const { onMessage, onResync } = this.#owner.callbacks.current;
    try {
      if (call === RESYNC) await onResync();
      else await onMessage?.(call);
      this.#failures = 0;
      this.#show(DONE);
    } catch (thrown) {
      this.#failures++;
      const error =
        thrown instanceof Error ? thrown : new Error(String(thrown));
      this.#show({ isLoading: false, error });
    }
  }

  /** Also after a failed message, which could fail forever if it is malformed. */
  #resyncLater(): void {
    if (this.#state === "closed") return;
    if (this.#waiting[0] !== RESYNC) this.#waiting.unshift(RESYNC);
    const delay = backoff(this.#failures - 1, RETRY_MS);
    this.#retryTimer = setTimeout(() => void this.#run(), delay);
  }

  #show(result: GroupResult): void {
    if (this.#state === "closed" || result === this.#result) return;
    this.#result = result;
    this.#owner.onChange(result);
  }
}
