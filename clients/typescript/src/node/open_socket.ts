/**
 * Sockets on the `ws` package. The `WebSocket` of Node.js can't drop a
 * connection.
 */
import type { Socket } from "node:net";

// The order of these two matters.
import { takeBackRequire } from "./lend_require.js";
import WebSocket from "ws";

import {
  ERROR_CODE_HEADER,
  hasNoRoute,
  isGatewayCode,
  NO_ROUTE,
} from "../wire/responses.js";
import type { OpenSocket } from "../wire/socket.js";
import { OFFER, useSynchronousZlib } from "./compression.js";

takeBackRequire();

/**
 * How much of a refused handshake's body goes into the reason, in characters.
 */
const EXPLANATION_LENGTH_MAX = 500;

export const openSocket: OpenSocket = (url, subprotocol, listener) => {
  const socket = new WebSocket(url, subprotocol, { perMessageDeflate: OFFER });
  let transport: Socket | undefined;
  let status: number | undefined;
  let failure = "";
  socket.on("upgrade", (response) => {
    transport = response.socket;
  });
  socket.on("unexpected-response", (_, response) => {
    const code = response.headers[ERROR_CODE_HEADER];
    if (hasNoRoute(response.statusCode, code)) {
      failure = NO_ROUTE;
      return socket.terminate();
    }
    failure = `HTTP status ${response.statusCode}`;
    // Only the gateway can refuse a client. Without a status, this is an outage.
    if (isGatewayCode(code)) status = response.statusCode;
    else failure += ", which is not a gateway's";
    // The gateway explains a refusal in plain text. The error page of a proxy
    // may quote the URL, and so the access token.
    if (!response.headers["content-type"]?.startsWith("text/plain")) {
      return socket.terminate();
    }
    response.once("data", (chunk: Buffer) => {
      const explanation = chunk
        .toString()
        .slice(0, EXPLANATION_LENGTH_MAX)
        .trim();
      if (!explanation.includes("_token=")) failure += `: ${explanation}`;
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
