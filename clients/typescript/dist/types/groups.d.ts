/**
 * The groups that the client has joined, and how far it has read them, so that a new session can take over from a lost one.
 *
 * How far a group was read is kept only in memory. A stored place could be behind what the application has committed before a
 * crash, so a process rewinds only from a message or a join that it has seen itself.
 */
import type { MessageFrame, Response } from "./frames.js";
import type { Journal, Stored } from "./journal.js";
import type { Request, Requests } from "./requests.js";
export interface Rejoined {
    group: string;
    /** True if history has filled the gap between the two sessions. False means that messages may be missing. */
    complete: boolean;
    /** Set if the gateway refused the join. The client is no longer in the group. */
    error?: Error;
}
export declare class Groups {
    #private;
    constructor(journal: Journal, requests: Requests, onRejoined: (rejoined: Rejoined) => void);
    get names(): string[];
    restore(stored: Stored, requests: Request[]): void;
    positionOf({ revision }: MessageFrame): string | undefined;
    /** Records a message. Returns false if the lost session has delivered it already. */
    accept(frame: MessageFrame): boolean;
    /** Learns the epoch from a position in any response. */
    onPosition(position: string | undefined): void;
    /** Prepares to drop what a new session's own rewind repeats. Only revisions before `position` are dropped, so a live message never is. */
    onNewSession(position: string | undefined): void;
    onOutcome(request: Request, response: Response): void;
    /** With `hasGap`, messages that had arrived were dropped, so the progress no longer says what the application has. */
    onSessionLost(hasGap: boolean): void;
    /** Joins the lost session's groups again. */
    rejoin(): void;
    clear(): void;
}
