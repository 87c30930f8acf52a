/** The hook for a group's newest message. */
import { useEffect, useMemo, useState } from "react";

import { ignore } from "../base/async.js";
import { HOOK } from "../base/hook.js";
import {
  ClosedError,
  type Group,
  type Metadata,
  type OncewireClient,
  type Payload,
  RefusedError,
} from "../index.js";
import { useConnection } from "./provider.js";
import { BATCH_MS } from "./timeline.js";

/** The result of {@link useLatest}. */
export interface LatestResult<Json = any> {
  /**
   * The content of the newest message, such as `{ json }`. It is absent until
   * the group has a message.
   */
  readonly data?: Payload<Json>;
  /** The strings that the publisher has attached to the message. */
  readonly metadata?: Metadata;
  /** The publisher's user id, if the publisher has one. */
  readonly fromUserId?: string;
  /**
   * True until the gateway has answered from the group's history. It is false
   * if you pass no group.
   */
  readonly isLoading: boolean;
  /**
   * Why no more messages will come. This is one of these errors:
   *
   * - A `RefusedError` with the code `BadRequest` if the gateway has no history
   *   rule for the group.
   * - A `RefusedError` with the code `Forbidden` if the permission to join is
   *   missing or was taken away.
   * - The error that has stopped the client.
   */
  readonly error?: Error;
}

const LOADING: LatestResult = { isLoading: true };
const NO_GROUP: LatestResult = { isLoading: false };

/**
 * Joins a group, and returns only its newest message, such as a current price
 * or location. The group must have history. Parts of streams are ignored.
 *
 * @param group - The group's name. With `null` or `undefined`, the hook joins
 * no group.
 *
 * @example
 * ```tsx
 * import { useLatest } from "oncewire-client/react";
 *
 * function Price() {
 *   const { data } = useLatest<{ euros: number }>("price");
 *   return <p>{data?.json?.euros ?? "No price yet"}</p>;
 * }
 * ```
 */
export function useLatest<Json = any>(
  group: string | null | undefined,
): LatestResult<Json> {
  const { client } = useConnection();
  // Results are tagged with this, so that those of an earlier client or group
  // are never returned.
  const target = useMemo(() => ({ client, group }), [client, group]);
  const [shown, setShown] = useState<{
    target: object;
    result: LatestResult;
  }>();
  useEffect(() => {
    const { client, group } = target;
    if (!client || group === undefined || group === null) return;
    const follower = new Follower(client, group, (result) =>
      setShown({ target, result }),
    );
    return () => follower.close();
  }, [target]);

  if (group === undefined || group === null) return NO_GROUP;
  return shown?.target === target ? shown.result : LOADING;
}

/**
 * Reads a group with one handle for each session. A handle that continued in
 * the next session would get all that it has missed, or nothing if that is too
 * much for a rewind.
 */
class Follower {
  readonly #client: OncewireClient;
  readonly #group: string;
  readonly #onChange: (result: LatestResult) => void;
  readonly #listeners: (() => void)[];
  /** Absent between two sessions. */
  #handle: Group | undefined;
  #result = LOADING;
  #timer: ReturnType<typeof setTimeout> | undefined;

  constructor(
    client: OncewireClient,
    group: string,
    onChange: (result: LatestResult) => void,
  ) {
    this.#client = client;
    this.#group = group;
    this.#onChange = onChange;
    this.#listeners = [
      client.on("sessionLost", () => this.#leave()),
      client.on("connected", () => this.#join()),
      // Only a handle tells why the client has stopped.
      client.on("status", (status) => status === "closed" && this.#join()),
    ];
    this.#join();
  }

  close(): void {
    for (const remove of this.#listeners) remove();
    clearTimeout(this.#timer);
    this.#leave();
  }

  #join(): void {
    if (this.#handle) return;
    try {
      const options = { rewind: 1, [HOOK]: ignore };
      this.#handle = this.#client.group(this.#group, options);
      void this.#read(this.#handle);
    } catch (error) {
      this.#fail(error as Error);
    }
  }

  #leave(): void {
    this.#handle?.close();
    this.#handle = undefined;
  }

  async #read(handle: Group): Promise<void> {
    let failure: Error = new ClosedError("the client has stopped");
    try {
      const { rewound } = await handle.ready;
      if (!rewound) this.#endLoading();
      for await (const { data, metadata, fromUserId, stream } of handle) {
        if (stream) this.#endLoading();
        else this.#showSoon({ data, metadata, fromUserId, isLoading: false });
      }
    } catch (error) {
      failure = explain(error as Error, this.#group);
    }
    if (handle === this.#handle) this.#fail(failure);
  }

  #endLoading(): void {
    if (this.#result.isLoading) this.#showSoon({ isLoading: false });
  }

  #showSoon(result: LatestResult): void {
    this.#result = result;
    this.#timer ??= setTimeout(() => {
      this.#timer = undefined;
      this.#onChange(this.#result);
    }, BATCH_MS);
  }

  #fail(error: Error): void {
    this.close();
    this.#onChange({ ...this.#result, isLoading: false, error });
  }
}

/** Names the hook and the group if the gateway has refused the rewind. */
function explain(error: Error, group: string): Error {
  if (!(error instanceof RefusedError)) return error;
  if (!error.message.includes("keeps no history")) return error;
  return new RefusedError(
    error.code,
    `useLatest needs a history rule for the group ${group} (${error.message})`,
  );
}
