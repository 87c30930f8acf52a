/** Sockets on the `ws` package. Node.js 20 has no `WebSocket`, and that of later versions can't drop a connection. */
import type { Socket } from "node:net";

import WebSocket from "ws";

import type { OpenSocket } from "../socket.js";

export const openSocket: OpenSocket = (url, subprotocol, listener) => {
  const socket = new WebSocket(url, subprotocol, { perMessageDeflate: false });
  let transport: Socket | undefined;
  let status: number | undefined;
  let failure = "";
  socket.on("upgrade", (response) => (transport = response.socket));
  socket.on("unexpected-response", (_, response) => {
    status = response.statusCode;
    failure = `HTTP status ${status}`;
    socket.terminate();
  });
  socket.on("open", () => listener.onOpen());
  socket.on("message", (data: Buffer, isBinary) => listener.onMessage(isBinary ? data : data.toString()));
  socket.on("error", (error) => (failure ||= error.message));
  socket.on("close", (code, reason) => listener.onClose(code, reason.toString() || failure, status));
  return {
    get receivedBytes() {
      return transport?.bytesRead ?? 0;
    },
    get bufferedBytes() {
      return socket.bufferedAmount;
    },
    send(encoded) {
      if (socket.readyState === WebSocket.OPEN) socket.send(encoded);
    },
    close: (code) => socket.close(code),
    terminate() {
      socket.terminate();
      return true;
    },
  };
};
