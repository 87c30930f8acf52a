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
 * The messages of a group, each once and in order: those of the handle's own
 * rewind, and then the live ones, also across lost sessions. A handle has one
 * iteration, and leaving it closes the handle.
 *
 * The iteration ends when the handle or the client is closed. It throws a
 * `RefusedError` if the gateway refuses the join, at first or in a new session,
 * or with the code `Forbidden` if a renewal takes the group away. It throws a
 * `MessagesDroppedError` if 30,000 messages or 32 MiB were left unread, and the
 * `AccessDeniedError` that stops the client.
 */
export interface Group<Json = any> extends AsyncIterable<GroupMessage<Json>> {
  readonly name: string;
  /**
   * Resolves when the gateway has accepted the join. Waiting is optional.
   * Rejects with a `RefusedError` or a `ClosedError`.
   */
  readonly ready: Promise<Omit<JoinResult, "rewoundAfter">>;
  /**
   * How often messages may have been missed: history could not supply all of
   * the rewind, or all since the session was lost or out of the group. It grows
   * once the handle is in the group again, before the next message, and before
   * `ready` or the client's event `gap`. So what you load then lacks nothing
   * that the handle won't get.
   */
  readonly gaps: number;
  /**
   * Iterates like the handle, but gives a stream's text so far for each of its
   * parts and its end, and when a gap truncates it. Other messages are skipped.
   */
  streams(): AsyncGenerator<StreamText, void>;
  /** Replaces the member's state, which all handles of the group share. */
  setMetadata(metadata: Metadata): Promise<void>;
  /**
   * Ends the iteration. The last handle to close leaves the group, unless
   * the token or the `connect` handler has put the session into it.
   */
  close(): void;
}

/** Stands in a handle's queue where messages may be missing. */
const GAP = "gap";

/** Joins a group, and returns a new handle for it. */
export function openGroup(
  groups: Groups,
  name: string,
  options: JoinOptions & HookOptions,
  toMessage: (frame: MessageFrame, gapsBefore?: number) => GroupMessage,
): Group {
  const ready = deferred<JoinResult>();
  const feed = new Feed<GroupMessage | typeof GAP>();
  let gaps = 0;
  let hasOverflowed = false;
  let isIterated = false;
  const end = (error?: Error) => {
    ready.reject(error ?? new ClosedError("the handle is closed"));
    feed.end(error);
  };
  const tellHook = options[HOOK];
  const handle = groups.open(name, "handle", options, {
    showsGaps: tellHook !== undefined,
    onJoined({ position, rewound, complete }) {
      if (complete === false) gaps++;
      ready.resolve({ position, rewound, complete });
      tellHook?.();
    },
    onMessage(frame, bytes, gapsBefore) {
      if (hasOverflowed) return;
      hasOverflowed = !feed.push(toMessage(frame, gapsBefore), bytes);
      if (hasOverflowed) handle.onDropped();
    },
    onGap() {
      gaps++;
      feed.push(GAP, 0);
      tellHook?.();
    },
    onEnd: end,
  });
  const close = () => {
    handle.close();
    end();
  };

  function iterate<T>(
    convert: (message: GroupMessage) => T | undefined,
    convertGap: () => T[] = () => [],
  ): AsyncGenerator<T, void> {
    if (isIterated) {
      throw new TypeError(
        "a handle has one iteration; call group() again for another",
      );
    }
    isIterated = true;
    return cancellable(() => drain(feed, close, convert, convertGap), close);
  }

  return {
    name,
    ready: ready.promise,
    get gaps() {
      return gaps;
    },
    [ASYNC_ITERATOR]: () => iterate((message) => message),
    streams() {
      const reader = new StreamReader();
      return iterate(
        (message) => reader.read(message),
        () => reader.truncateOpen(),
      );
    },
    setMetadata: handle.setMetadata,
    close,
  };
}

/** Gives out a handle's queue, converted, and closes the handle at the end. */
async function* drain<T>(
  feed: Feed<GroupMessage | typeof GAP>,
  close: () => void,
  convert: (message: GroupMessage) => T | undefined,
  convertGap: () => T[],
): AsyncGenerator<T, void> {
  try {
    for (;;) {
      const message = await feed.take();
      if (!message) return;
      if (message === GAP) {
        for (const item of convertGap()) yield item;
        continue;
      }
      const item = convert(message);
      if (item) yield item;
    }
  } finally {
    close();
  }
}
