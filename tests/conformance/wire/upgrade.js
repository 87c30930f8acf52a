/** The handshake of a WebSocket, on both sides of the tap. */
import { hash } from "node:crypto";
import http from "node:http";

import { closePayloadOf, frameOf, OPCODES } from "./websocket.js";

/** From RFC 6455. */
const ACCEPT_SUFFIX = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/** True for the socket with which a client finds out whether WebSockets are blocked. */
export function isCheck(url) {
  const query = new URL(url, "http://kit").searchParams;
  return query.get("awps_connection_id") === "check";
}

/** One attempt of the client. The gateway gets no offer of compression. */
export class Upgrade {
  #upstream;

  /** `stream` leads to the client, and `upstream` is the gateway's `host:port`. */
  constructor(request, stream, upstream) {
    this.request = request;
    this.subprotocol = request.headers["sec-websocket-protocol"];
    this.stream = stream.setNoDelay().on("error", () => {});
    this.#upstream = upstream;
  }

  reset() {
    this.stream.resetAndDestroy();
  }

  refuse(status) {
    const fields = ["content-length", 0, "connection", "close"];
    this.stream.end(headOf(status, fields));
  }

  /** Answers as a gateway does if `isCheck`. */
  passCheck() {
    const key = this.request.headers["sec-websocket-key"];
    const accept = hash("sha1", key + ACCEPT_SUFFIX, "base64");
    const fields = ["connection", "upgrade", "upgrade", "websocket"];
    fields.push("sec-websocket-accept", accept);
    if (this.subprotocol)
      fields.push("sec-websocket-protocol", this.subprotocol);
    this.stream.resume().write(headOf(101, fields));
    this.stream.end(frameOf(OPCODES.close, closePayloadOf(1008)));
  }

  /**
   * Asks the gateway, and passes its answer on. `onAnswer` gets the `status`. If the gateway has accepted, it also gets the
   * `subprotocol`, and the stream that leads to the `gateway`.
   */
  dial(onAnswer) {
    const client = this.stream;
    const headers = { ...this.request.headers };
    delete headers["sec-websocket-extensions"];
    const url = `http://${this.#upstream}${this.request.url}`;
    const request = http.get(url, { agent: false, headers });
    request.on("error", () => client.destroy());
    request.on("response", (response) => {
      client.write(headOf(response.statusCode, response.rawHeaders));
      onAnswer({ status: response.statusCode });
      response.pipe(client);
    });
    request.on("upgrade", (response, gateway, head) => {
      gateway.unshift(head);
      gateway.setNoDelay().on("error", () => {});
      if (client.destroyed) return gateway.destroy();
      client.write(headOf(response.statusCode, response.rawHeaders));
      const subprotocol = response.headers["sec-websocket-protocol"];
      onAnswer({ status: response.statusCode, subprotocol, gateway });
    });
  }
}

/** `fields` has each header's name, and then its value. */
function headOf(status, fields) {
  let head = `HTTP/1.1 ${status} ${http.STATUS_CODES[status]}\r\n`;
  for (let index = 0; index < fields.length; index += 2) {
    head += `${fields[index]}: ${fields[index + 1]}\r\n`;
  }
  return `${head}\r\n`;
}
