/**
 * `permessage-deflate` (RFC 7692) for the sockets of `ws`, without the thread
 * pool.
 *
 * `ws` runs zlib in the pool, which takes three turns of the event loop for
 * each message. A process whose turns take 5 ms would read 60 messages a
 * second, and overflow its outbox. While the application occupies the pool, no
 * lease could be renewed. So `ws` negotiates and frames, and this calls zlib.
 */
import { Buffer } from "node:buffer";
import { constants, deflateRawSync, inflateRawSync } from "node:zlib";

import type WebSocket from "ws";

/** Each message must be readable by itself, and may use zlib's whole window. */
export const OFFER: WebSocket.PerMessageDeflateOptions = {
  serverNoContextTakeover: true,
  clientNoContextTakeover: true,
  // @ts-expect-error `ws` accepts this value, but its types lack it.
  clientMaxWindowBits: false,
  /** Messages of fewer bytes are sent plain. */
  threshold: 1024,
};

/** The limit of `ws` for a plain message. */
const INFLATED_BYTES_MAX = 100 * 1024 * 1024;

/** The end of a sync flush, which is not sent. */
const FLUSH_TAIL = Buffer.from([0x00, 0x00, 0xff, 0xff]);

type Transform = (
  data: Buffer,
  isLastFragment: boolean,
  callback: (error: unknown, result?: Buffer) => void,
) => void;

/** A private part of `ws` 8. Without it, `ws` compresses in its own way. */
interface Internals {
  _extensions?: {
    "permessage-deflate"?: { compress: Transform; decompress: Transform };
  };
}

/** Call it when `socket` opens. Does nothing if the offer was declined. */
export function useSynchronousZlib(socket: WebSocket): void {
  const { _extensions } = socket as unknown as Internals;
  const extension = _extensions?.["permessage-deflate"];
  if (!extension) return;

  // The client sends no fragments.
  extension.compress = (data, _, callback) => callback(null, deflate(data));

  const fragments: Buffer[] = [];
  extension.decompress = (data, isLastFragment, callback) => {
    fragments.push(data);
    // `ws` must have left its parser before the callback enters it again.
    queueMicrotask(() => {
      if (!isLastFragment) return callback(null, Buffer.alloc(0));
      let message: Buffer;
      try {
        message = inflate(fragments.splice(0));
      } catch (error) {
        return callback(error);
      }
      callback(null, message);
    });
  };
}

function deflate(message: Buffer): Buffer {
  const blocks = deflateRawSync(message, {
    level: constants.Z_BEST_SPEED,
    finishFlush: constants.Z_SYNC_FLUSH,
  });
  return blocks.subarray(0, -FLUSH_TAIL.length);
}

function inflate(fragments: Buffer[]): Buffer {
  const message = inflateRawSync(Buffer.concat([...fragments, FLUSH_TAIL]), {
    finishFlush: constants.Z_SYNC_FLUSH,
    maxOutputLength: INFLATED_BYTES_MAX,
  });
  // Without a copy, a waiting message of 1 KiB would hold zlib's 16 KiB.
  return Buffer.from(message);
}
