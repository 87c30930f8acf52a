/** Sockets on the standard `WebSocket` class. */
import { InsecureUrlError } from "../base/errors.js";
import { CLOSE_TO_RESUME, type OpenSocket } from "./socket.js";

/**
 * Only the browser knows whether it allows `ws://`. It does for localhost, and
 * under the policy `upgrade-insecure-requests`.
 */
function newWebSocket(url: string, subprotocol: string): WebSocket {
  try {
    return new WebSocket(url, subprotocol);
  } catch (error) {
    const isBlocked = (error as Error).name === "SecurityError";
    throw isBlocked && url.startsWith("ws:") ? new InsecureUrlError() : error;
  }
}

export const openSocket: OpenSocket = (url, subprotocol, listener) => {
  const socket = newWebSocket(url, subprotocol);
  let receivedBytes = 0;
  let closeCode: number | undefined;
  function close(code: number): void {
    closeCode = code;
    socket.close(code);
  }
  socket.binaryType = "arraybuffer";
  socket.onopen = () => {
    // React Native on Android ignores a `close` that precedes the handshake.
    if (closeCode === undefined) listener.onOpen();
    else socket.close(closeCode);
  };
  socket.onclose = ({ code, reason }) => listener.onClose(code, reason ?? "");
  socket.onmessage = ({ data }: MessageEvent<string | ArrayBuffer>) => {
    const encoded = typeof data === "string" ? data : new Uint8Array(data);
    receivedBytes += encoded.length;
    listener.onMessage(encoded);
  };
  return {
    get receivedBytes() {
      return receivedBytes;
    },
    get bufferedBytes() {
      return socket.bufferedAmount ?? 0;
    },
    send(encoded) {
      if (socket.readyState === WebSocket.OPEN) {
        socket.send(encoded as string | Uint8Array<ArrayBuffer>);
      }
    },
    close,
    terminate() {
      if (socket.readyState !== WebSocket.CONNECTING) return false;
      close(CLOSE_TO_RESUME);
      return true;
    },
  };
};
