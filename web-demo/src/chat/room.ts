/**
 * The model of a chat room: sends and receives messages and delivery receipts.
 */
import { injectFault, negotiate } from "../gateway.js";
import { OfficialLink } from "../links/index.js";
import { randomId } from "../random.js";
import { type ChatPayload, parsePayload, RECEIPT_IDS_MAX } from "./payload.js";

/** Receipts are batched for this long, so that a burst of messages needs only one publish. */
const RECEIPT_DELAY_MS = 100;

/** The maximum number of recipient names recorded for one message. */
const RECEIVED_BY_MAX = 100;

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

export interface RoomListener {
  onChange(message: ChatMessage): void;
  onSocket(isOpen: boolean): void;
}

export class Room {
  readonly messages: ChatMessage[] = [];
  readonly #link: OfficialLink;
  readonly #group: string;
  readonly #listener: RoomListener;
  readonly #ownMessages = new Map<string, ChatMessage>();
  #pendingReceiptIds: string[] = [];
  #receiptTimer: ReturnType<typeof setTimeout> | undefined;

  constructor(
    readonly name: string,
    readonly user: string,
    listener: RoomListener,
  ) {
    this.#group = `room-${name}`;
    this.#listener = listener;
    this.#link = new OfficialLink(async () => (await negotiate(user)).url, {
      onMessage: (_, content) => this.#onPayload(parsePayload(content)),
      onSession: () => listener.onSocket(true),
      trace: (event) => {
        if (event.kind === "closed") listener.onSocket(false);
        if (event.kind === "resumed") listener.onSocket(true);
        if (event.kind === "publish") this.#onSent(parsePayload(event.content));
      },
    });
  }

  async enter(): Promise<void> {
    await this.#link.start();
    await this.#link.join(this.#group);
  }

  /** Asks the gateway to stall this connection. Resolves when the stall is over. */
  async freeze(milliseconds: number): Promise<void> {
    await injectFault("stall", this.#link.connectionId ?? "", milliseconds);
    await new Promise((resolve) => setTimeout(resolve, milliseconds));
  }

  leave(): void {
    clearTimeout(this.#receiptTimer);
    this.#link.stop();
  }

  send(text: string): void {
    const id = randomId(16);
    const message: ChatMessage = { id, from: this.user, text, isMine: true, isSent: false, isAcked: false, receivedBy: [] };
    this.#ownMessages.set(id, message);
    this.#show(message);
    const acked = this.#link.publish(this.#group, { say: { id, from: this.user, text } } satisfies ChatPayload);
    acked.then(
      () => {
        message.isAcked = true;
        this.#listener.onChange(message);
      },
      (error: unknown) => reportError(error),
    );
  }

  #onSent(payload: ChatPayload | undefined): void {
    const message = payload !== undefined && "say" in payload ? this.#ownMessages.get(payload.say.id) : undefined;
    if (message === undefined || message.isSent) return;
    message.isSent = true;
    this.#listener.onChange(message);
  }

  #onPayload(payload: ChatPayload | undefined): void {
    if (payload === undefined) return;
    if ("say" in payload) {
      const { id, from, text } = payload.say;
      if (this.#ownMessages.has(id)) return;
      this.#show({ id, from, text, isMine: false, isSent: true, isAcked: true, receivedBy: [] });
      this.#pendingReceiptIds.push(id);
      if (this.#pendingReceiptIds.length >= RECEIPT_IDS_MAX) this.#sendReceipt();
      else this.#receiptTimer ??= setTimeout(() => this.#sendReceipt(), RECEIPT_DELAY_MS);
    } else {
      const { by, ids } = payload.receipt;
      for (const id of ids) {
        const message = this.#ownMessages.get(id);
        if (message === undefined || message.receivedBy.includes(by) || message.receivedBy.length >= RECEIVED_BY_MAX) continue;
        message.receivedBy.push(by);
        this.#listener.onChange(message);
      }
    }
  }

  #sendReceipt(): void {
    clearTimeout(this.#receiptTimer);
    this.#receiptTimer = undefined;
    const ids = this.#pendingReceiptIds;
    this.#pendingReceiptIds = [];
    const receipt: ChatPayload = { receipt: { by: this.user, ids } };
    this.#link.publish(this.#group, receipt).catch(reportError);
  }

  #show(message: ChatMessage): void {
    this.messages.push(message);
    this.#listener.onChange(message);
  }
}
