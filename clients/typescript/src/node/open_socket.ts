/**
 * Sockets on the `ws` package. The `WebSocket` of Node.js can't drop a
 * connection.
 */
import type { Socket } from "node:net";

// The order of these two matters.
import { takeBackRequire } from "./lend_require.js";
import WebSocket from "ws";

import { isPlainText, refusalOf } from "../wire/responses.js";
import type { OpenSocket } from "../wire/socket.js";
import { OFFER, useSynchronousZlib } from "./compression.js";

takeBackRequire();

export const openSocket: OpenSocket = (url, subprotocol, listener) => {
  const socket = new WebSocket(url, subprotocol, { perMessageDeflate: OFFER });
  let transport: Socket | undefined;
  let status: number | undefined;
  let failure = "";
  socket.on("upgrade", (response) => {
    transport = response.socket;
  });
  socket.on("unexpected-response", (_, response) => {
    const { statusCode, headers } = response;
    const describe = (body: string) => {
      const refusal = refusalOf(statusCode, (name) => headers[name], body);
      failure = refusal.reason;
      status = refusal.status;
    };
    describe("");
    if (!isPlainText(headers["content-type"])) return socket.terminate();
    response.once("data", (chunk: Buffer) => {
      describe(chunk.toString());
      socket.terminate();
    });
    response.on("close", () => socket.terminate());
  });
  socket.on("open", () => {
    useSynchronousZlib(socket);
    listener.onOpen();
  });
  socket.on("message", (data: Buffer, isBinary) =>
    listener.onMessage(isBinary ? data : data.toString()),
  );
  socket.on("error", (error) => {
    failure ||= error.message;
  });
  socket.on("close", (code, reason) =>
    listener.onClose(code, reason.toString() || failure, status),
  );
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
