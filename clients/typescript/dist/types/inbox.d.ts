/**
 * The messages that have arrived and are not yet processed. Sequence acks are cumulative, so the inbox stores, and only then
 * acknowledges, the highest sequence id up to which everything is processed.
 */
import { type Deferred } from "./async.js";
import type { Metadata, MessageFrame, StreamPosition } from "./frames.js";
import type { Journal, Stored } from "./journal.js";
import { type Payload } from "./payload.js";
/** It is set while messages of a lost session are unprocessed. They exist only in this process. */
export declare const ORPHANS_KEY = "orphans";
/** What messages and jobs have in common. */
export interface Envelope {
    /** Absent if your server sent the message to the connection, its user or the whole hub. */
    readonly group?: string;
    readonly data: Payload;
    readonly metadata: Metadata;
    /** The publisher's message id, from the metadata. */
    readonly id?: string;
    /** The publisher's user. The protobuf subprotocol does not carry it. */
    readonly fromUserId?: string;
}
export interface Message extends Envelope {
    /** Increases within a session. Gaps are normal. */
    readonly sequenceId: number;
    /** In a group with history, the message's place in the hub's log. The messages of one transaction share it. */
    readonly revision?: number;
    /** In a group with history that this client has joined, the `rewind` that brings the messages of later revisions. */
    readonly position?: string;
    /** Set if the message is a part of a stream, or its end. */
    readonly stream?: StreamPosition;
    /** An opaque text that stands for this message and all before it. See the option `watermark`. */
    readonly watermark: string;
    /**
     * Marks the message as processed. It is acknowledged once all earlier ones are processed too, and `state` is stored in the
     * same write. Waiting for the result is optional: it resolves when the store has been written.
     */
    processed(options?: {
        state?: unknown;
    }): Promise<void>;
}
export interface Backlog {
    messages: number;
    bytes: number;
}
export interface Entry {
    readonly connectionId: string;
    readonly sequenceId: number;
    readonly bytes: number;
    isProcessed: boolean;
    /** True while a transaction that will acknowledge this message is open. */
    isInTransaction?: boolean;
    state?: unknown;
    /** Resolves when all earlier messages are processed. */
    turn?: Deferred<void>;
}
export interface InboxOwner {
    acknowledge(sequenceId: number): void;
    onBacklog(backlog: Backlog): void;
}
/** Whether `value` has the form of `Message.watermark`. */
export declare function isWatermark(value: unknown): boolean;
export declare class Inbox {
    #private;
    constructor(journal: Journal, owner: InboxOwner);
    /** The highest sequence id that may be acknowledged. */
    get storedId(): number;
    get receivedId(): number;
    /** Continues a stored session, after the later of the store's and the application's watermark. */
    restore(connectionId: string, stored: Stored, watermark: string | null | undefined): void;
    /** Gives out no message until `outcome` is known: a transaction from before the restart may still cover the first one. */
    holdUntil(outcome: Promise<unknown>): void;
    onSession(connectionId: string): void;
    /**
     * Keeps the unread messages, which nobody else has any more. If they would fill an outbox, it drops them instead, so that
     * session after session can't exhaust the memory. Returns the number dropped.
     */
    onSessionLost(): number;
    isRedelivery({ sequenceId }: MessageFrame): boolean;
    /** Queues a message for the application. */
    push(frame: MessageFrame, bytes: number, fields: Omit<Message, "sequenceId" | "watermark" | "processed">): void;
    /** Accounts for a message that the client has handled itself. */
    skip(frame: MessageFrame, bytes: number): void;
    /** Returns the next message, or `undefined` once the client has stopped or `signal` is aborted. */
    take(signal: AbortSignal): Promise<Message | undefined>;
    /** Reserves a message as the input of a transaction. */
    reserve(message: Message): Entry;
    /** Returns a promise if earlier messages are still unprocessed. */
    waitForTurn(entry: Entry): Promise<void> | undefined;
    /** Returns false if the entry's session was lost. */
    isCurrent(entry: Entry): boolean;
    /** Records that a transaction has acknowledged this sequence id, whose message need not have arrived in this process. */
    onCommitted(sequenceId: number): void;
    close(): void;
}
