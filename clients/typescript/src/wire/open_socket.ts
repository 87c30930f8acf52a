/** Sockets on the standard `WebSocket` class. */
import { CLOSE_TO_RESUME, type OpenSocket } from "./socket.js";

export const openSocket: OpenSocket = (url, subprotocol, listener) => {
  const socket = new WebSocket(url, subprotocol);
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
