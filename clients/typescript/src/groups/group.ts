/** A handle for a group, as the application sees it. */
import { cancellable, deferred } from "../base/async.js";
import { ClosedError } from "../base/errors.js";
import { Feed } from "../base/feed.js";
import { HOOK, type HookOptions } from "../base/hook.js";
import { ASYNC_ITERATOR } from "../base/host.js";
import type { MessageFrame, Metadata } from "../wire/frames.js";
import type { Groups } from "./groups.js";
import type { GroupMessage } from "./inbox.js";
import type { JoinOptions, JoinResult } from "./join.js";
import { StreamReader, type StreamText } from "./stream_reader.js";

/**
 * A *handle* for a group, which {@link OncewireClient.group} returns. Loop over
 * the handle with `for await` to get the group's messages, each once and in
 * order, even across lost sessions. The earlier messages that this handle's
 * `rewind` asked for come first, and then the new ones.
 *
 * You can loop over a handle only once, and leaving the loop closes the handle.
 * The loop ends when the handle or the client is closed. The loop can throw
 * these errors:
 *
 * - {@link RefusedError} if the gateway refuses the join, at first or in a new
 *   session. You also get this error, with the code `Forbidden`, if a refreshed
 *   token no longer allows the group.
 * - {@link MessagesDroppedError} if you leave 30,000 messages or 32 MiB unread.
 * - {@link AccessDeniedError} if `getUrl` denies access, which stops the
 *   client.
 *
 * If your server removes the session from the group, the handle stays open, and
 * the client emits the event {@link ClientEvents.gap | gap} with an `error`.
 *
 * The handle ends with `Forbidden` instead if the client was offline, and comes
 * back with a token that takes any group away. The client then can't tell
 * whether your server or the token has removed it.
 *
 * If your server has added the session to a group that you also read with
 * `messages()`, a lost session ends the group only for `messages()`. The gap
 * then has an `error`, although the handle joins again.
 *
 * @example
 * ```ts
 * const lobby = client.group("lobby");
 * await lobby.ready;
 * for await (const message of lobby) {
 *   if (message.data.text === "bye") break; // Closes the handle.
 * }
 * ```
 */
export interface Group<Json = any> extends AsyncIterable<GroupMessage<Json>> {
  /** The name of the group. */
  readonly name: string;
  /**
   * Resolves when the gateway has accepted the join. You don't have to wait for
   * this promise. It can reject with a {@link RefusedError} or a
   * {@link ClosedError}.
   */
  readonly ready: Promise<Omit<JoinResult, "rewoundAfter">>;
  /**
   * How many times this handle may have missed messages. A gap occurs if the
   * group's history lacks some messages that `rewind` asked for. It also occurs
   * if history can't supply all messages since the session was lost or was out
   * of the group.
   *
   * The number grows once the handle is in the group again: before the next
   * message, before `ready` resolves, and before the client's event `gap`. So
   * if you reload your data at that moment, the handle gets every later
   * message.
   */
  readonly gaps: number;
  /**
   * Yields the group's streams, which are messages that arrive in parts. You
   * get a stream's text so far after each part, at the stream's end, and when a
   * gap truncates the stream. Ordinary messages are skipped. Use this loop
   * instead of a loop over the handle.
   *
   * @example
   * ```ts
   * for await (const { status, text } of client.group("chat").streams()) {
   *   console.log(`${status}: ${text}`);
   * }
   * ```
   */
  streams(): AsyncGenerator<StreamText, void>;
  /**
   * Replaces the metadata that watchers of the group's presence see for this
   * session. All handles of the group share that metadata.
   *
   * @example
   * ```ts
   * const room = client.group("room", { metadata: { status: "idle" } });
   * await room.setMetadata({ status: "typing" });
   * ```
   */
  setMetadata(metadata: Metadata): Promise<void>;
  /**
   * Closes the handle, and ends its loop. When you close the last handle of a
   * group, the client leaves the group, unless the token or your server has put
   * the session into that group.
   */
  close(): void;
}

/** Stands in a handle's queue where messages may be missing. */
const GAP = "gap";

/** What a handle's queue holds. A function is called when the loop gets there. */
type Item = GroupMessage | typeof GAP | (() => void);

/** What a handle has yet to give to its one iteration. */
class HandleQueue {
  readonly feed = new Feed<Item>();
  /** The messages that are in the queue, or in the application's hands. */
  unfinished = 0;
  #isIterated = false;

  /** Gives out the queue, converted, and calls `close` at the end. */
  iterate<T>(
    close: () => void,
    convert: (message: GroupMessage) => T | undefined,
    convertGap: () => T[] = () => [],
  ): AsyncGenerator<T, void> {
    if (this.#isIterated) {
      throw new TypeError(
        "a handle has one iteration; call group() again for another",
      );
    }
    this.#isIterated = true;
    return cancellable(() => this.#drain(close, convert, convertGap), close);
  }

  async *#drain<T>(
    close: () => void,
    convert: (message: GroupMessage) => T | undefined,
    convertGap: () => T[],
  ): AsyncGenerator<T, void> {
    try {
      for (;;) {
        const item = await this.feed.take();
        if (!item) return;
        if (typeof item === "function") {
          item();
        } else if (item === GAP) {
          for (const converted of convertGap()) yield converted;
        } else {
          const converted = convert(item);
          if (converted) yield converted;
          this.unfinished--;
        }
      }
    } finally {
      close();
    }
  }
}

/** Joins a group, and returns a new handle for it. */
export function openGroup(
  groups: Groups,
  name: string,
  options: JoinOptions & HookOptions,
  toMessage: (frame: MessageFrame, gapsBefore?: number) => GroupMessage,
): Group {
  const ready = deferred<JoinResult>();
  const queue = new HandleQueue();
  const { feed } = queue;
  let gaps = 0;
  let hasOverflowed = false;
  const end = (error?: Error) => {
    ready.reject(error ?? new ClosedError("the handle is closed"));
    feed.end(error);
  };
  const tellHook = options[HOOK];
  const handle = groups.open(name, "handle", options, {
    showsGaps: tellHook !== undefined,
    onJoined({ position, rewound, complete }) {
      ready.resolve({ position, rewound, complete });
      tellHook?.();
    },
    onMessage(frame, bytes, gapsBefore) {
      if (hasOverflowed) return;
      queue.unfinished++;
      hasOverflowed = !feed.push(toMessage(frame, gapsBefore), bytes);
      if (hasOverflowed) handle.onDropped();
    },
    onGap() {
      gaps++;
      feed.push(GAP, 0);
      tellHook?.();
    },
    afterUnfinished(action) {
      if (queue.unfinished > 0) feed.push(action, 0);
    },
    onEnd: end,
  });
  const close = () => {
    handle.close();
    end();
  };

  return {
    name,
    ready: ready.promise,
    get gaps() {
      return gaps;
    },
    [ASYNC_ITERATOR]: () => queue.iterate(close, (message) => message),
    streams() {
      const reader = new StreamReader();
      return queue.iterate(
        close,
        (message) => reader.read(message),
        () => reader.truncateOpen(),
      );
    },
    setMetadata: handle.setMetadata,
    close,
  };
}
