/** The transport of one `useOncewireChat` for one room. */
import type { ChatTransport, UIMessageChunk } from "ai";

import { abortError } from "./chunks.js";
import type { Room } from "./room.js";
import type { ChatMessage } from "./turns.js";

type Request = Parameters<ChatTransport<ChatMessage>["sendMessages"]>[0];

/**
 * `useChat` passes a question on a moment after `sendMessage`. An unmount in
 * between must not drop it, but a Stop must.
 */
export class Responses implements ChatTransport<ChatMessage> {
  /**
   * The number of Stops so far. A request's `metadata` must be this number as
   * it was when the user asked.
   */
  stops = 0;
  readonly #room: Room;
  #mounted = new AbortController();

  constructor(room: Room) {
    this.#room = room;
  }

  /**
   * Returns the function that ends all responses, which would otherwise keep
   * the page in the group.
   */
  mount(): () => void {
    if (this.#mounted.signal.aborted) this.#mounted = new AbortController();
    return () => this.#mounted.abort();
  }

  async sendMessages({
    messages,
    metadata,
    headers,
    body,
  }: Request): Promise<ReadableStream<UIMessageChunk>> {
    if (metadata !== this.stops) throw abortError();
    return this.#room.ask(messages, this.#mounted.signal, { headers, body });
  }

  reconnectToStream(): Promise<ReadableStream<UIMessageChunk> | null> {
    return this.#room.resume(this.#mounted.signal, () => this.#room.unread());
  }
}
