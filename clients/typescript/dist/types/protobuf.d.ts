/** Translates frames to and from the messages of `protocol/proto/webpubsub.proto`. */
import type { Codec } from "./frames.js";
export declare const protobufCodec: Codec;
