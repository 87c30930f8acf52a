/** Sockets on the standard `WebSocket` class. */
import type { OpenSocket } from "./socket.js";

export const openSocket: OpenSocket = (url, subprotocol, listener) => {
  const socket = new WebSocket(url, subprotocol);
  let receivedBytes = 0;
  socket.binaryType = "arraybuffer";
  socket.onopen = () => listener.onOpen();
  socket.onclose = ({ code, reason }) => listener.onClose(code, reason);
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
      return socket.bufferedAmount;
    },
    send(encoded) {
      if (socket.readyState === WebSocket.OPEN) {
        socket.send(encoded as string | Uint8Array<ArrayBuffer>);
      }
    },
    close: (code) => socket.close(code),
    terminate() {
      if (socket.readyState !== WebSocket.CONNECTING) return false;
      socket.close();
      return true;
    },
  };
};
