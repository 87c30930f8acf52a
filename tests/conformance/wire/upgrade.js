/** The handshake of a WebSocket, on both sides of the tap. */
import http from "node:http";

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
