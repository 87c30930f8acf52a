/**
 * What the client needs from a WebSocket. The import `#open_socket` selects the
 * implementation for the platform, and `HttpSocket` is the fallback.
 */
import type { Encoded } from "./frames.js";

/** Ends the session. */
export const CLOSE_NORMAL = 1000;
/**
 * Leaves the session waiting for a resume. After a close frame without a code,
 * it would wait only briefly.
 */
export const CLOSE_TO_RESUME = 4000;
/** The gateway's code for a session that has ended. */
export const CLOSE_SESSION_ENDED = 1008;
/** The gateway's codes for a frame that it can't read. They end the session. */
export const CLOSE_UNREADABLE = [1003, 1007, 1009];
/** The gateway's code for a session that waits for a newer token. */
export const CLOSE_TOKEN_REFUSED = 4001;
export const CLOSE_ABNORMAL = 1006;

export interface SocketListener {
  onOpen(): void;
  onMessage(encoded: Encoded): void;
  /**
   * `status` is that of a handshake which the gateway has refused, if the
   * platform reveals it.
   */
  onClose(code: number, reason: string, status?: number): void;
}

export interface Socket {
  /**
   * The bytes that have arrived, including those of an incomplete message if
   * the platform reveals them.
   */
  readonly receivedBytes: number;
  /** The bytes that `send` has not yet passed to the operating system. */
  readonly bufferedBytes: number;
  send(encoded: Encoded): void;
  /**
   * Holds back all frames until `close`. A page that ends has no time for one
   * request after another.
   */
  cork?(): void;
  /** Starts the closing handshake. */
  close(code: number): void;
  /**
   * Drops the connection without a close frame. Returns false if the platform
   * can't.
   */
  terminate(): boolean;
}

export type OpenSocket = (
  url: string,
  subprotocol: string,
  listener: SocketListener,
) => Socket;
