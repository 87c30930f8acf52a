/** The transport for the AI SDK's own `useChat`. */
import type { ChatTransport, UIMessage, UIMessageChunk } from "ai";

import { checkOptions } from "../base/arguments.js";
import type { OncewireClient } from "../index.js";
import { DEFAULT_REWIND } from "../react/timeline.js";
import {
  type RequestOptions,
  Room,
  ROOM_OPTIONS,
  type TrustOptions,
} from "./room.js";

/** The chats that a transport remembers for `stop`. */
const ROOMS_MAX = 100;

/** The options of `OncewireChatTransport`. */
export interface TransportOptions extends RequestOptions, TrustOptions {
  /**
   * The client that joins the chats' groups, such as that of `useConnection()`.
   */
  client: OncewireClient;
  /**
   * How many of the group's last messages are searched for the answer to
   * resume. Default: 50.
   */
  rewind?: number;
}

/**
 * Reads answers from the group whose name is the chat's id. A transport can't
 * take text back, so a worker's retry ends the response with an `AnswerError`.
 * `useOncewireChat` replaces the text instead.
 *
 * @experimental A later version may change this API.
 */
export class OncewireChatTransport<
  Message extends UIMessage = UIMessage,
> implements ChatTransport<Message> {
  /** Keeps Vue from making a proxy, which would lack the private members. */
  readonly [Symbol.toStringTag] = "OncewireChatTransport";
  /** Tells `useChat` that a resumed answer starts again from its beginning. */
  readonly resumeStreamIsReplay = true;
  readonly #options: TransportOptions;
  readonly #rooms = new Map<string, Room>();

  constructor(options: TransportOptions) {
    checkOptions(options, ["client", "rewind", ...ROOM_OPTIONS]);
    if (!options.client) {
      throw new TypeError(
        "the transport needs a client; render the chat once useConnection() has one",
      );
    }
    this.#options = options;
  }

  /**
   * Posts the last message as a question, and returns its answer. Rejects with
   * a `ChatRequestError`, or with the error of `fetch`.
   */
  sendMessages(
    request: Parameters<ChatTransport<Message>["sendMessages"]>[0],
  ): Promise<ReadableStream<UIMessageChunk>> {
    const { chatId, messages, abortSignal, headers, body } = request;
    return this.#room(chatId).ask(messages, abortSignal, { headers, body });
  }

  /**
   * Gives the answer to the last question from its beginning, also if it was
   * completed during the reload.
   */
  reconnectToStream({
    chatId,
    abortSignal,
  }: {
    chatId: string;
    abortSignal?: AbortSignal;
  }): Promise<ReadableStream<UIMessageChunk> | null> {
    const room = this.#room(chatId);
    return room.resume(abortSignal, () => room.own().at(-1));
  }

  /**
   * Cancels the job, and ends the response. The `stop` of `useChat` only ends
   * the response, because an unmount calls it too. Rejects with a
   * `ChatRequestError`, or with the error of `fetch`.
   */
  stop(chatId: string): Promise<void> {
    return this.#room(chatId).stop();
  }

  #room(chatId: string): Room {
    const { client, rewind = DEFAULT_REWIND } = this.#options;
    const room =
      this.#rooms.get(chatId) ??
      new Room(client, chatId, rewind, () => this.#options);
    // Moving it to the end makes the first room the least recently used.
    this.#rooms.delete(chatId);
    this.#rooms.set(chatId, room);
    if (this.#rooms.size > ROOMS_MAX) {
      this.#rooms.delete(this.#rooms.keys().next().value!);
    }
    return room;
  }
}
