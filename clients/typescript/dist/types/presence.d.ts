/** The member lists of watched groups, built from the messages of their companion groups. */
import type { MessageFrame } from "./frames.js";
import type { Journal, Stored } from "./journal.js";
import type { Requests } from "./requests.js";
/** A session in a group. A user with two tabs is two members. */
export interface Member {
    readonly connectionId: string;
    readonly userId?: string;
}
export interface Presence {
    /** Empty until the first list has arrived, and while presence is suspended. */
    readonly members: Member[];
    /** True while the group is too large for presence. */
    readonly suspended: boolean;
    /** Stops watching. */
    close(): Promise<void>;
}
type WireMember = {
    connectionId: string;
    userId?: string | null;
};
/** `at` is the offset in the hub's log at which the message was true. */
type PresenceMessage = {
    event: "present";
    at: number;
    members: WireMember[];
} | ({
    event: "joined" | "left";
    at: number;
} & WireMember) | {
    event: "suspended" | "resumed";
};
/** Presence messages can overtake each other, so for each session the one with the largest `at` wins. */
export declare class MemberList {
    #private;
    suspended: boolean;
    get members(): Member[];
    /** Returns false if the message changed nothing. */
    apply(message: PresenceMessage): boolean;
}
export declare class Watchers {
    #private;
    constructor(journal: Journal, requests: Requests);
    restore(stored: Stored): void;
    has(group: string): boolean;
    watch(group: string, onChange: (presence: Presence) => void): Promise<Presence>;
    /** Returns false if the message is not from the companion group of a watched group. */
    onMessage({ group, data, dataType }: MessageFrame): boolean;
    /** The next session gets new lists, whose offsets may be those of another log. */
    onSessionLost(): void;
}
export {};
