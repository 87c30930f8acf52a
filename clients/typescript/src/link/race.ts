/**
 * The sockets of one attempt. A second transport can join while the first has no frame,
 * and the first frame decides. A pending WebSocket is worth keeping, because
 * browsers make the check wait behind a handshake that is only slow.
 */
import { openSocket } from "#open_socket";

import { HttpSocket } from "../wire/http_socket.js";
import {
  CLOSE_NORMAL,
  CLOSE_TO_RESUME,
  type OpenSocket,
  type Socket,
  type SocketListener,
} from "../wire/socket.js";

/** What carries the client's frames: a WebSocket, or HTTP long polling. */
export type Transport = "websocket" | "http";

export const OPENERS: Record<Transport, OpenSocket> = {
  websocket: openSocket,
  http: (...parameters) => new HttpSocket(...parameters),
};

export interface RaceListener extends SocketListener {
  /** Called before the first message. */
  onWon(transport: Transport): void;
}

export class Race {
  /** The socket that has delivered the first frame, or the gateway's refusal. */
  winner: Socket | undefined;
  readonly #subprotocol: string;
  readonly #isResume: boolean;
  readonly #listener: RaceListener;
  /** The sockets that have not ended. */
  readonly #sockets = new Map<Transport, Socket>();

  constructor(
    readonly url: string,
    subprotocol: string,
    isResume: boolean,
    listener: RaceListener,
  ) {
    this.#subprotocol = subprotocol;
    this.#isResume = isResume;
    this.#listener = listener;
  }

  /** Opens a socket. Returns false if it is too late, or there is one already. */
  enter(transport: Transport): boolean {
    if (this.winner || this.#sockets.has(transport)) return false;
    const listener = this.#listener;
    const socket = OPENERS[transport](this.url, this.#subprotocol, {
      onOpen: listener.onOpen,
      onMessage: (encoded) => {
        if (!this.winner) {
          this.#decide(socket);
          listener.onWon(transport);
        }
        if (socket === this.winner) listener.onMessage(encoded);
      },
      onClose: (code, reason, status) => {
        this.#sockets.delete(transport);
        // The gateway would refuse the other socket too.
        if (!this.winner && status) this.#decide(socket);
        const isLast = this.winner
          ? socket === this.winner
          : this.#sockets.size === 0;
        if (isLast) listener.onClose(code, reason, status);
      },
    });
    this.#sockets.set(transport, socket);
    return true;
  }

  close(code: number): void {
    for (const socket of this.#sockets.values()) socket.close(code);
  }

  terminate(): boolean {
    const sockets = [...this.#sockets.values()];
    return sockets.map((socket) => socket.terminate()).every(Boolean);
  }

  /**
   * Closing the loser cancels its handshake, or ends the session that it has
   * opened. If its resume takes the session all the same, the winner drops, and
   * the client resumes as after any drop.
   */
  #decide(winner: Socket): void {
    this.winner = winner;
    const code = this.#isResume ? CLOSE_TO_RESUME : CLOSE_NORMAL;
    for (const socket of this.#sockets.values()) {
      if (socket !== winner) socket.close(code);
    }
  }
}
