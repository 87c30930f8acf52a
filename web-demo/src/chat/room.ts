/**
 * The model of a chat room: its messages, their delivery receipts, streamed
 * answers, and its members.
 */
import {
  ClosedError,
  type Group,
  type GroupMessage,
  OncewireClient,
  SessionLostError,
  sessionStore,
  type StartResult,
  type StreamPosition,
} from "oncewire-client";

import { injectFault, negotiate, reportUnlessOffline } from "../gateway.js";
import { randomId } from "../random.js";
import {
  type ChatPayload,
  parsePayload,
  RECEIPT_IDS_MAX,
  type Saying,
} from "./payload.js";
import { addUnsent, removeUnsent, type Unsent, unsent } from "./unsent.js";

/**
 * Receipts are batched for this long, so that a burst of messages needs only
 * one publish.
 */
const RECEIPT_DELAY_MS = 100;

/** The maximum number of recipient names recorded for one message. */
const RECEIVED_BY_MAX = 100;

/**
 * As long as the demo's history keeps messages. Unlike a rewind by count, a
 * rewind by time is incomplete if history has dropped the older messages.
 */
const REWIND = "24h";

export interface ChatMessage extends Saying {
  /** True if this tab wrote the message. Another tab may have the same name. */
  isMine: boolean;
  /** True once the message was written to a socket. */
  isSent: boolean;
  /** True once the gateway has stored the message. */
  isAcked: boolean;
  /** True once the message has arrived from the gateway, in the log's order. */
  isInLog: boolean;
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

/** A remark about the current place in the room's messages. */
export type Notice =
  /** History no longer has the messages before this place. */
  | "cutOff"
  /** Messages may be missing. */
  | "gap"
  /** The messages from before the room was entered end here. */
  | "historyEnd";

export interface RoomListener {
  onChange(message: ChatMessage): void;
  onAnswer(answer: Answer): void;
  onNotice(notice: Notice): void;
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
  #hasEntered = false;
  #pendingReceipts: ChatMessage[] = [];
  #receiptTimer: ReturnType<typeof setTimeout> | undefined;

  constructor(
    readonly name: string,
    readonly user: string,
    private readonly tabId: string,
    listener: RoomListener,
  ) {
    // Escaped, so that no room's name ends in the suffix of presence.
    this.group = `room-${name.replace(/[%!]/g, (sign) => `%${sign.charCodeAt(0).toString(16)}`)}`;
    this.#listener = listener;
    this.#client = new OncewireClient({
      getUrl: async () => (await negotiate(user)).url,
      // Lets the next client continue a session that this one leaves with
      // unanswered publishes, if the user's name is the same.
      store: sessionStore("chat"),
    });
    this.#client.on("connected", () => listener.onSocket(true));
    this.#client.on("disconnected", () => listener.onSocket(false));
    this.#client.on("gap", ({ group }) => {
      // A gap without a group is about direct messages, and the chat has none.
      if (group !== this.group) return;
      // `enter` reports a gap in the rewind.
      if (!this.#hasEntered) return;
      this.#interruptAnswers();
      listener.onNotice("gap");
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
    const { pending } = await this.#client.start();
    this.#finishUnsent(pending);
    const group = this.#client.group(this.group, { rewind: REWIND });
    const [{ rewound, complete }] = await Promise.all([
      group.ready,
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
    this.#hasEntered = true;
    if (complete === false) this.#listener.onNotice("cutOff");
    this.#receive(group).catch(reportUnlessClosed);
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
    const id = this.tabId + randomId(8);
    const message = { group: this.group, say: { id, from: this.user, text } };
    addUnsent(message);
    this.#publish(message);
  }

  /** A repeat is safe, because readers know each message's id. */
  #publish(message: Unsent): void {
    const { group, say } = message;
    this.#show(message);
    const json: ChatPayload = { say };
    // With a `state`, `close` leaves an unanswered publish in the store, and the
    // next client finishes it.
    const acked = this.#client.publish(group, { json }, { state: say.id });
    this.#awaitAck(message, acked);
  }

  /** Publishes the waiting messages, except those that the client still has. */
  #finishUnsent(pending: StartResult["pending"]): void {
    for (const message of unsent()) {
      const request = pending.find(
        ({ data }) => data?.json?.say?.id === message.say.id,
      );
      if (request === undefined) {
        this.#publish(message);
      } else {
        this.#show(message);
        this.#awaitAck(message, request.result);
      }
    }
  }

  #awaitAck(message: Unsent, acked: Promise<unknown>): void {
    acked.then(
      () => {
        removeUnsent(message.say.id);
        this.#show(message, { isAcked: true });
      },
      (error) => {
        if (error instanceof SessionLostError) this.#publish(message);
        else reportUnlessClosed(error);
      },
    );
  }

  /** Shows one of this tab's messages, unless it is for another room. */
  #show({ group, say }: Unsent, change: Partial<ChatMessage> = {}): void {
    if (group !== this.group) return;
    this.#listener.onChange(Object.assign(this.#messageOf(say), change));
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

  async #receive(group: Group): Promise<void> {
    for await (const message of group) {
      if (message.stream === undefined) {
        this.#onPayload(parsePayload(message.data.json));
      } else {
        this.#onPart(message, message.stream);
      }
      if (this.#rewoundLeft > 0) {
        this.#rewoundLeft--;
        if (this.#rewoundLeft === 0) this.#listener.onNotice("historyEnd");
      }
    }
  }

  #onPart({ fromUserId, data }: GroupMessage, part: StreamPosition): void {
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
      const message = this.#messageOf(payload.say);
      if (message.isInLog) return;
      message.isInLog = true;
      message.isAcked = true;
      this.#listener.onChange(message);
      if (message.isMine) return;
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

  /** Returns the message with this id, and creates it if it is new. */
  #messageOf(saying: Saying): ChatMessage {
    const message = this.#messages.get(saying.id) ?? {
      ...saying,
      isMine: saying.id.startsWith(this.tabId),
      isSent: false,
      isAcked: false,
      isInLog: false,
      receivedBy: [],
    };
    this.#messages.set(message.id, message);
    return message;
  }
}

function reportUnlessClosed(error: unknown): void {
  if (!(error instanceof ClosedError)) reportError(error);
}
