/** Sockets on the standard `WebSocket` class. */
import type { OpenSocket } from "./socket.js";
export declare const openSocket: OpenSocket;
