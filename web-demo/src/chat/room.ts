/**
 * The model of a chat room: its messages, their delivery receipts, streamed
 * answers, and its members.
 */
import {
  ClosedError,
  type Message,
  OncewireClient,
  type StreamPosition,
} from "oncewire-client";

import { injectFault, negotiate, reportUnlessOffline } from "../gateway.js";
import { randomId } from "../random.js";
import { type ChatPayload, parsePayload, RECEIPT_IDS_MAX } from "./payload.js";

/**
 * Receipts are batched for this long, so that a burst of messages needs only
 * one publish.
 */
const RECEIPT_DELAY_MS = 100;

/** The maximum number of recipient names recorded for one message. */
const RECEIVED_BY_MAX = 100;

/**
 * The number of messages from history that a page asks for. A stream counts as
 * one.
 */
const REWIND_MESSAGES = 1_000;

export interface ChatMessage {
  id: string;
  from: string;
  text: string;
  isMine: boolean;
  /** True once the message was written to a socket. */
  isSent: boolean;
  /** True once the gateway has stored the message. */
  isAcked: boolean;
  /** The names of the users whose page has shown the message. */
  receivedBy: string[];
}

/** The text of a stream, as far as it has arrived. */
export interface Answer {
  id: string;
  from: string;
  /** An ellipsis stands for parts that history no longer had. */
  text: string;
  /** The number of the last part that arrived, from 1. */
  lastPart: number;
  /** The number of parts that came from history. */
  rewoundParts: number;
  state: "streaming" | "complete" | "interrupted";
}

export interface RoomListener {
  onChange(message: ChatMessage): void;
  onAnswer(answer: Answer): void;
  /**
   * Called once, after the last message from the time before the room was
   * entered.
   */
  onHistoryEnd(): void;
  /** Called where messages of the room may be missing. */
  onGap(): void;
  onMembers(names: string[]): void;
  onSocket(isOpen: boolean): void;
}

export class Room {
  readonly group: string;
  readonly #client: OncewireClient;
  readonly #listener: RoomListener;
  readonly #messages = new Map<string, ChatMessage>();
  readonly #answers = new Map<string, Answer>();
  /** The number of messages from history that have yet to arrive. */
  #rewoundLeft = 0;
  #pendingReceipts: ChatMessage[] = [];
  #receiptTimer: ReturnType<typeof setTimeout> | undefined;

  constructor(
    readonly name: string,
    readonly user: string,
    listener: RoomListener,
  ) {
    // Escaped, so that no room's name ends in the suffix of presence.
    this.group = `room-${name.replace(/[%!]/g, (sign) => `%${sign.charCodeAt(0).toString(16)}`)}`;
    this.#listener = listener;
    // The session is kept in memory, because a reloaded page has to get the
    // whole conversation again anyway.
    this.#client = new OncewireClient({
      getUrl: async () => (await negotiate(user)).url,
    });
    this.#client.on("connected", () => listener.onSocket(true));
    this.#client.on("disconnected", () => listener.onSocket(false));
    this.#client.on("gap", ({ group }) => {
      // A gap without a group is about direct messages, and the chat has none.
      if (group !== this.group) return;
      this.#interruptAnswers();
      listener.onGap();
    });
    this.#client.on(
      "frame",
      ({ frame }) =>
        frame.type === "sendToGroup" && this.#onSent(parsePayload(frame.data)),
    );
    this.#client.on("error", reportUnlessOffline);
  }

  get connectionId(): string | undefined {
    return this.#client.connectionId;
  }

  /**
   * Opens a session, joins the room's group with its history, and watches its
   * members.
   */
  async enter(): Promise<void> {
    await this.#client.start();
    const [{ rewound }] = await Promise.all([
      this.#client.join(this.group, { rewind: REWIND_MESSAGES }),
      this.#client.watch(this.group, ({ members }) => {
        // A user with several sessions appears once.
        this.#listener.onMembers(
          [
            ...new Set(members.map(({ userId }) => userId ?? "anonymous")),
          ].sort(),
        );
      }),
    ]);
    this.#rewoundLeft = rewound ?? 0;
    void this.#receive();
  }

  /**
   * Asks the gateway to stall this connection. Resolves when the stall is over.
   */
  async freeze(milliseconds: number): Promise<void> {
    await injectFault("stall", this.#client.connectionId ?? "", milliseconds);
    await new Promise((resolve) => setTimeout(resolve, milliseconds));
  }

  leave(): void {
    clearTimeout(this.#receiptTimer);
    void this.#client.close();
  }

  send(text: string): void {
    const id = randomId(16);
    const message: ChatMessage = {
      id,
      from: this.user,
      text,
      isMine: true,
      isSent: false,
      isAcked: false,
      receivedBy: [],
    };
    this.#show(message);
    const acked = this.#client.publish(this.group, {
      json: { say: { id, from: this.user, text } } satisfies ChatPayload,
    });
    acked.then(() => {
      message.isAcked = true;
      this.#listener.onChange(message);
    }, reportUnlessClosed);
  }

  #onSent(payload: ChatPayload | undefined): void {
    const message =
      payload !== undefined && "say" in payload
        ? this.#messages.get(payload.say.id)
        : undefined;
    if (message === undefined || message.isSent) return;
    message.isSent = true;
    this.#listener.onChange(message);
  }

  /**
   * A stream may have ended during the gap. If one continues, its next part
   * corrects this.
   */
  #interruptAnswers(): void {
    for (const answer of this.#answers.values()) {
      if (answer.state !== "streaming") continue;
      answer.state = "interrupted";
      this.#listener.onAnswer(answer);
    }
  }

  async #receive(): Promise<void> {
    for await (const message of this.#client.messages()) {
      if (message.stream === undefined) {
        this.#onPayload(parsePayload(message.data.json));
      } else {
        this.#onPart(message, message.stream);
      }
      if (this.#rewoundLeft > 0) {
        this.#rewoundLeft--;
        if (this.#rewoundLeft === 0) this.#listener.onHistoryEnd();
      }
    }
  }

  #onPart({ fromUserId, data }: Message, part: StreamPosition): void {
    const [id, from] = [part.streamId, fromUserId ?? "anonymous"];
    const answer = this.#answers.get(id) ?? {
      id,
      from,
      text: "",
      lastPart: 0,
      rewoundParts: 0,
      state: "streaming",
    };
    const parts = part.parts ?? 1;
    if (part.streamSequenceId <= answer.lastPart) return;
    this.#answers.set(id, answer);
    if (part.streamSequenceId > answer.lastPart + 1) answer.text += "… ";
    answer.lastPart = part.streamSequenceId + parts - 1;
    if (part.endOfStream) {
      answer.state = part.error ? "interrupted" : "complete";
    } else {
      answer.state = "streaming";
      answer.text += data.text ?? "";
      if (this.#rewoundLeft > 0) answer.rewoundParts += parts;
    }
    this.#listener.onAnswer(answer);
  }

  #onPayload(payload: ChatPayload | undefined): void {
    if (payload === undefined) return;
    if ("say" in payload) {
      if (this.#messages.has(payload.say.id)) return;
      const isMine = payload.say.from === this.user;
      const message: ChatMessage = {
        ...payload.say,
        isMine,
        isSent: true,
        isAcked: true,
        receivedBy: [],
      };
      this.#show(message);
      if (isMine) return;
      this.#pendingReceipts.push(message);
      this.#receiptTimer ??= setTimeout(
        () => this.#sendReceipts(),
        RECEIPT_DELAY_MS,
      );
    } else {
      const { by, ids } = payload.receipt;
      for (const id of ids) {
        const message = this.#messages.get(id);
        if (
          message === undefined ||
          message.receivedBy.includes(by) ||
          message.receivedBy.length >= RECEIVED_BY_MAX
        ) {
          continue;
        }
        message.receivedBy.push(by);
        this.#listener.onChange(message);
      }
    }
  }

  #sendReceipts(): void {
    this.#receiptTimer = undefined;
    // After a reload, history also brings this user's earlier receipts.
    const ids = this.#pendingReceipts
      .filter(({ receivedBy }) => !receivedBy.includes(this.user))
      .map(({ id }) => id);
    this.#pendingReceipts = [];
    while (ids.length > 0) {
      const receipt: ChatPayload = {
        receipt: { by: this.user, ids: ids.splice(0, RECEIPT_IDS_MAX) },
      };
      this.#client
        .publish(this.group, { json: receipt })
        .catch(reportUnlessClosed);
    }
  }

  #show(message: ChatMessage): void {
    this.#messages.set(message.id, message);
    this.#listener.onChange(message);
  }
}

function reportUnlessClosed(error: unknown): void {
  if (!(error instanceof ClosedError)) reportError(error);
}
