/**
 * The model of a chat room: its messages, their delivery receipts, streamed answers, and its members.
 */
import type { GroupDataMessage } from "@azure/web-pubsub-client";

import { injectFault, negotiate } from "../gateway.js";
import { OfficialLink } from "../links/index.js";
import { randomId } from "../random.js";
import { Members, type PresenceMessage } from "./members.js";
import { type ChatPayload, parsePayload, RECEIPT_IDS_MAX } from "./payload.js";

/** Receipts are batched for this long, so that a burst of messages needs only one publish. */
const RECEIPT_DELAY_MS = 100;

/** The maximum number of recipient names recorded for one message. */
const RECEIVED_BY_MAX = 100;

/** The number of messages from history that a new session asks for. Each part of a stream counts as one. */
const REWIND_MESSAGES = 1_000;

/** The suffix that turns a group's name into that of its companion group, in the demo's hub. */
const PRESENCE_SUFFIX = "!presence";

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
  /** Called once, after the last message from the time before the room was entered. */
  onHistoryEnd(): void;
  onMembers(names: string[]): void;
  onSocket(isOpen: boolean): void;
}

export class Room {
  readonly group: string;
  readonly #link: OfficialLink;
  readonly #listener: RoomListener;
  readonly #messages = new Map<string, ChatMessage>();
  readonly #answers = new Map<string, Answer>();
  #members = new Members();
  #sessionCount = 0;
  /** The number of messages from history that have yet to arrive. */
  #rewoundLeft = 0;
  #pendingReceipts: ChatMessage[] = [];
  #receiptTimer: ReturnType<typeof setTimeout> | undefined;

  constructor(
    readonly name: string,
    readonly user: string,
    listener: RoomListener,
  ) {
    // Escaped, so that no room's name ends in the suffix.
    this.group = `room-${name.replace(/[%!]/g, (sign) => `%${sign.charCodeAt(0).toString(16)}`)}`;
    this.#listener = listener;
    const getUrl = async () => {
      const { url } = await negotiate(user, { groups: [this.group, this.group + PRESENCE_SUFFIX] });
      return `${url}&oncewire_rewind=${REWIND_MESSAGES}`;
    };
    this.#link = new OfficialLink(getUrl, {
      onMessage: (_group, _content, message) => message && this.#onMessage(message),
      onSession: () => listener.onSocket(true),
      trace: (event) => {
        if (event.kind === "connected") this.#onSession(event.rewound ?? 0);
        if (event.kind === "closed") listener.onSocket(false);
        if (event.kind === "opened" && event.resuming) listener.onSocket(true);
        if (event.kind === "publish") this.#onSent(parsePayload(event.content));
      },
    });
  }

  get connectionId(): string | undefined {
    return this.#link.connectionId;
  }

  /** Opens a session. Its access token joins it to the room's group and to the companion group. */
  enter(): Promise<void> {
    return this.#link.start();
  }

  /** Asks the gateway to stall this connection. Resolves when the stall is over. */
  async freeze(milliseconds: number): Promise<void> {
    await injectFault("stall", this.#link.connectionId ?? "", milliseconds);
    await new Promise((resolve) => setTimeout(resolve, milliseconds));
  }

  leave(): void {
    clearTimeout(this.#receiptTimer);
    // After `stop()` alone, the session would stay a member for as long as the gateway waits for a resume.
    this.#link.leave(this.group);
    this.#link.stop();
  }

  send(text: string): void {
    const id = randomId(16);
    const message: ChatMessage = { id, from: this.user, text, isMine: true, isSent: false, isAcked: false, receivedBy: [] };
    this.#show(message);
    const acked = this.#link.publish(this.group, { say: { id, from: this.user, text } } satisfies ChatPayload);
    acked.then(
      () => {
        message.isAcked = true;
        this.#listener.onChange(message);
      },
      (error: unknown) => reportError(error),
    );
  }

  #onSent(payload: ChatPayload | undefined): void {
    const message = payload !== undefined && "say" in payload ? this.#messages.get(payload.say.id) : undefined;
    if (message === undefined || message.isSent) return;
    message.isSent = true;
    this.#listener.onChange(message);
  }

  /** A session that replaces a lost one gets the history again, so messages and parts that are known must be dropped. */
  #onSession(rewound: number): void {
    this.#sessionCount++;
    this.#rewoundLeft = rewound;
    this.#members = new Members();
    // The streams may have been lost too. If one continues, its next part corrects this.
    for (const answer of this.#answers.values()) {
      if (answer.state !== "streaming") continue;
      answer.state = "interrupted";
      this.#listener.onAnswer(answer);
    }
  }

  #onMessage(message: GroupDataMessage): void {
    if (message.group !== this.group) {
      this.#members.apply(message.data as PresenceMessage);
      return this.#listener.onMembers(this.#members.names);
    }
    if (message.stream === undefined) this.#onPayload(parsePayload(message.data));
    else this.#onPart(message, message.stream);
    if (this.#rewoundLeft > 0 && --this.#rewoundLeft === 0 && this.#sessionCount === 1) this.#listener.onHistoryEnd();
  }

  #onPart({ fromUserId, data }: GroupDataMessage, part: NonNullable<GroupDataMessage["stream"]>): void {
    const [id, from] = [part.streamId, fromUserId ?? "anonymous"];
    const answer = this.#answers.get(id) ?? { id, from, text: "", lastPart: 0, rewoundParts: 0, state: "streaming" };
    if (part.streamSequenceId <= answer.lastPart) return;
    this.#answers.set(id, answer);
    if (part.streamSequenceId > answer.lastPart + 1) answer.text += "… ";
    answer.lastPart = part.streamSequenceId;
    if (part.endOfStream) {
      answer.state = part.error ? "interrupted" : "complete";
    } else {
      answer.state = "streaming";
      if (typeof data === "string") answer.text += data;
      if (this.#rewoundLeft > 0) answer.rewoundParts++;
    }
    this.#listener.onAnswer(answer);
  }

  #onPayload(payload: ChatPayload | undefined): void {
    if (payload === undefined) return;
    if ("say" in payload) {
      if (this.#messages.has(payload.say.id)) return;
      const isMine = payload.say.from === this.user;
      const message: ChatMessage = { ...payload.say, isMine, isSent: true, isAcked: true, receivedBy: [] };
      this.#show(message);
      if (isMine) return;
      this.#pendingReceipts.push(message);
      this.#receiptTimer ??= setTimeout(() => this.#sendReceipts(), RECEIPT_DELAY_MS);
    } else {
      const { by, ids } = payload.receipt;
      for (const id of ids) {
        const message = this.#messages.get(id);
        if (message === undefined || message.receivedBy.includes(by) || message.receivedBy.length >= RECEIVED_BY_MAX) continue;
        message.receivedBy.push(by);
        this.#listener.onChange(message);
      }
    }
  }

  #sendReceipts(): void {
    this.#receiptTimer = undefined;
    // After a reload, history also brings this user's earlier receipts.
    const ids = this.#pendingReceipts.filter(({ receivedBy }) => !receivedBy.includes(this.user)).map(({ id }) => id);
    this.#pendingReceipts = [];
    while (ids.length > 0) {
      const receipt: ChatPayload = { receipt: { by: this.user, ids: ids.splice(0, RECEIPT_IDS_MAX) } };
      this.#link.publish(this.group, receipt).catch(reportError);
    }
  }

  #show(message: ChatMessage): void {
    this.#messages.set(message.id, message);
    this.#listener.onChange(message);
  }
}
