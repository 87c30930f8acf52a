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
  /** The socket that has delivered the first frame. */
  winner: Socket | undefined;
  readonly #subprotocol: string;
  readonly #isResume: boolean;
  readonly #listener: RaceListener;
  readonly #sockets: Partial<Record<Transport, Socket>> = {};
  /** The sockets that have not ended. */
  #running = 0;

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
    if (this.winner || this.#sockets[transport]) return false;
    const listener = this.#listener;
    const socket = OPENERS[transport](this.url, this.#subprotocol, {
      onOpen: listener.onOpen,
      onMessage: (encoded) => {
        if (!this.winner) this.#decide(socket, transport);
        if (socket === this.winner) listener.onMessage(encoded);
      },
      onClose: (...end) => {
        this.#running--;
        const isLast = this.winner ? socket === this.winner : !this.#running;
        if (isLast) listener.onClose(...end);
      },
    });
    this.#sockets[transport] = socket;
    this.#running++;
    return true;
  }

  close(code: number): void {
    for (const socket of Object.values(this.#sockets)) socket.close(code);
  }

  terminate(): boolean {
    const sockets = Object.values(this.#sockets);
    return sockets.map((socket) => socket.terminate()).every(Boolean);
  }

  /**
   * Closing the loser cancels its handshake, or ends the session that it has
   * opened. If its resume takes the session all the same, the winner drops, and
   * the client resumes as after any drop.
   */
  #decide(winner: Socket, transport: Transport): void {
    this.winner = winner;
    const code = this.#isResume ? CLOSE_TO_RESUME : CLOSE_NORMAL;
    for (const socket of Object.values(this.#sockets)) {
      if (socket !== winner) socket.close(code);
    }
    this.#listener.onWon(transport);
  }
}
