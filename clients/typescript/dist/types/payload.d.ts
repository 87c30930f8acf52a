/** Payloads as applications see them, and their conversion to and from the wire. */
import type { Content } from "./frames.js";
interface Kinds {
    text: string;
    /** Anything that `JSON.stringify` accepts, except `null`. */
    json: any;
    binary: Uint8Array;
    /** An encoded `google.protobuf.Any`. */
    protobuf: Uint8Array;
}
/** The data of a message. Exactly one property is set: `{ text }`, `{ json }`, `{ binary }` or `{ protobuf }`. */
export type Payload = {
    [K in keyof Kinds]: Pick<Kinds, K> & {
        [_ in Exclude<keyof Kinds, K>]?: undefined;
    };
}[keyof Kinds];
/** Copies a payload into a form that can be stored as JSON. Returns no properties if the payload is invalid. */
export declare function toContent(payload: Payload): Content;
export declare function toPayload({ dataType, data }: Content): Payload;
/** Copies a value, so that later changes don't affect it. Throws a `TypeError` for a cycle or a `BigInt`. */
export declare function copyJson(value: unknown): unknown;
/** Converts base64 to bytes, and leaves bytes as they are. */
export declare function toBytes(data: unknown): Uint8Array;
export {};
