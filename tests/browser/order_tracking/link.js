/** One user's network: a SOCKS 5 proxy, which carries all requests and WebSockets of a browser context. */
import { once } from "node:events";
import net from "node:net";

const NO_AUTHENTICATION = Buffer.from([5, 0]);
const GRANTED = Buffer.from([5, 0, 0, 1, 0, 0, 0, 0, 0, 0]);

export class Link {
  #server = net.createServer((socket) => this.#accept(socket));
  #sockets = new Set();
  #isCut = false;
  /** While the link is silent, the writes and closes that it holds back. */
  #held;
  /** The sockets whose bytes are thrown away. */
  #unheard = new WeakSet();
  #browserSockets = new WeakSet();

  static async open() {
    const link = new Link();
    await once(link.#server.listen(0, "127.0.0.1").unref(), "listening");
    return link;
  }

  get proxy() {
    return { server: `socks5://127.0.0.1:${this.#server.address().port}` };
  }

  /** Drops all connections, and refuses new ones. */
  cut() {
    this.#isCut = true;
    for (const socket of this.#sockets) socket.destroy();
  }

  /** Lets nothing through, and tells neither end. As with TCP, what was sent arrives once the link is back. */
  silence() {
    this.#held ??= [];
  }

  /** Loses all that the open connections carry in one `direction`: "up" from the browser, or "down" to it. */
  lose(direction) {
    for (const socket of this.#sockets) {
      const carries = this.#browserSockets.has(socket) ? "up" : "down";
      if (carries === direction) this.#unheard.add(socket);
    }
  }

  restore() {
    const held = this.#held ?? [];
    this.#isCut = false;
    this.#held = undefined;
    for (const action of held) action();
  }

  #pass(action) {
    if (this.#held) this.#held.push(action);
    else action();
  }

  #accept(browser) {
    this.#track(browser);
    this.#browserSockets.add(browser);
    if (this.#isCut) return browser.destroy();
    browser.once("data", () => {
      browser.write(NO_AUTHENTICATION);
      browser.once("data", (request) => {
        const port = request.readUInt16BE(request.length - 2);
        this.#pass(() => this.#connect(browser, port));
      });
    });
  }

  #connect(browser, port) {
    if (browser.destroyed) return;
    const server = this.#track(net.connect(port, "127.0.0.1"));
    server.on("connect", () => browser.write(GRANTED));
    for (const [from, to] of [
      [browser, server],
      [server, browser],
    ]) {
      from.on("data", (bytes) => {
        if (!this.#unheard.has(from)) this.#pass(() => to.write(bytes));
      });
      from.on("close", () => this.#pass(() => to.end()));
    }
  }

  #track(socket) {
    this.#sockets.add(socket);
    socket.on("close", () => this.#sockets.delete(socket));
    return socket.setNoDelay().on("error", () => {});
  }
}
