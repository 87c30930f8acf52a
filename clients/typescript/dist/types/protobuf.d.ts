/** Translates frames to and from the messages of `protocol/proto/webpubsub.proto`. */
import type { Codec } from "./frames.js";
export declare const protobufCodec: Codec;
/** Whether `bytes` are a `google.protobuf.Any` as protobuf libraries encode it. */
export declare function isAny(bytes: Uint8Array): boolean;
