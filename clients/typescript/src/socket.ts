/**
 * What the client needs from a WebSocket. The import `#open_socket` selects the
 * implementation for the platform.
 */
import type { Encoded } from "./frames.js";

export interface SocketListener {
  onOpen(): void;
  onMessage(encoded: Encoded): void;
  /**
   * `status` is the HTTP status of a refused handshake, if the platform reveals
   * it.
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
