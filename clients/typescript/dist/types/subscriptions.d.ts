import type { MessageFrame, Response, Settlement } from "./frames.js";
import type { Envelope } from "./inbox.js";
import type { Journal, Stored } from "./journal.js";
import type { Requests } from "./requests.js";
export interface SubscribeOptions {
    /** How many unsettled jobs this client may have. Default: 1. */
    credit?: number;
    /** How long a job's lease is renewed, in seconds. A job that hangs goes to another worker after that. Default: no limit. */
    renewForSeconds?: number;
}
/**
 * A message of a subscription, leased to this client. Settle it with one of its methods, or in a transaction. They reject with
 * the code `Stale` if the lease has ended. After any attempt to settle, the lease is no longer renewed.
 */
export interface Job extends Envelope {
    readonly subscription: string;
    /** The number of this delivery of the message, from 1. */
    readonly attempt: number;
    /** The same for every attempt at this message. Store it with effects outside the hub, to make them happen once. */
    readonly key: string;
    /** Aborted when the lease is known to have ended, or the client stops. Another worker will get the message. */
    readonly signal: AbortSignal;
    complete(): Promise<void>;
    /** Gives the message back, to be delivered again after `delaySeconds` or the subscription's backoff. */
    abandon(options?: {
        delaySeconds?: number;
    }): Promise<void>;
    deadLetter(): Promise<void>;
}
/**
 * The jobs of a subscription. The iteration throws a `RefusedError` if the gateway refuses the subscription. Leaving it early
 * unsubscribes, abandons the jobs that it has not given out, and stops renewing the one that it gave out last.
 */
export interface Subscription extends AsyncIterable<Job> {
    /** Resolves when the gateway has first accepted this worker. */
    readonly ready: Promise<void>;
    /** Asks for no more jobs. The iteration ends after those that have arrived. */
    close(): Promise<void>;
}
type Delivery = NonNullable<MessageFrame["delivery"]>;
export declare class Lease {
    #private;
    readonly job: Job;
    /** Resolves when the job may be given out, unless its signal is aborted. */
    checked: Promise<unknown>;
    constructor(envelope: Envelope, delivery: Delivery, recorded: Promise<void>, requests: Requests, onEnd: () => void);
    settlement(outcome: Settlement["outcome"], delaySeconds?: number): Settlement;
    /** Starts renewing. A delivery that is not fresh may have waited in the outbox for longer than its lease. */
    keep(isFresh: boolean, renewForSeconds: number): void;
    /** Follows the request that settles this lease. Renewals go on meanwhile, because backpressure can hold up a transaction. */
    settleBy(outcome: Promise<Response>): Promise<void>;
    /** Stops renewing. With a reason, it also cancels the job. */
    end(reason?: unknown): void;
}
export declare class Subscriptions {
    #private;
    constructor(journal: Journal, requests: Requests);
    /**
     * Abandons the jobs that the previous client left, which would otherwise use up the credit until their leases run out. A
     * settlement that it has stored goes first, and this one is then refused.
     */
    restore(stored: Stored): void;
    subscribe(name: string, { credit, renewForSeconds }: SubscribeOptions): Subscription;
    /**
     * Takes a delivery, which the inbox already counts as processed. The job is given out once that is stored. So a job that
     * crashes its worker does not come back with the session, but as a new attempt, and in the end becomes a dead letter.
     */
    onDelivery(envelope: Envelope, delivery: Delivery): void;
    leaseOf(job: Job): Lease;
    /** Subscribes again, because a worker lasts only as long as its socket. */
    attach(): void;
    detach(): void;
    close(error: Error): void;
}
export {};
