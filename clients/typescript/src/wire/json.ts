/** Translates frames to and from the JSON subprotocol. */
import { byteLength, fromUtf8 } from "../base/host.js";
import { type Data, dataOf } from "./data.js";
import type { Codec, Content, Upstream } from "./frames.js";

/** Returns the text that stands for a message's data. */
type JsonOf = (data: Data) => string;

export const jsonCodec: Codec = {
  subprotocol: "json.reliable.webpubsub.azure.v1",
  encode: frameToJson,
  measure,
  decode: (encoded) => JSON.parse(encoded as string),
  decodeBody: (body) => JSON.parse(fromUtf8(body)),
};

/** Like `JSON.stringify`, but uses the JSON text that the frame's data has. */
export function frameToJson(frame: Upstream, jsonOf?: JsonOf): string {
  if (frame.type !== "transaction") {
    return contentToJson(frame as Content, jsonOf);
  }
  const messages = frame.messages.map((one) => contentToJson(one, jsonOf));
  return stringifyWith(frame, "messages", `[${messages.join()}]`);
}

export function contentToJson(
  content: Content,
  jsonOf: JsonOf = (data) => data.json,
): string {
  if (!content.dataType) return JSON.stringify(content);
  return stringifyWith(content, "data", jsonOf(dataOf(content)));
}

/** Counts the data apart, because joining it to the rest would copy it. */
function measure(frame: Upstream): number {
  let dataBytes = 0;
  const rest = frameToJson(frame, (data) => {
    dataBytes += data.jsonBytes;
    return "";
  });
  return dataBytes + byteLength(rest);
}

/**
 * Stringifies `object` with the JSON text `json` as its property `key`. The text
 * is appended, because a user's strings could contain any placeholder.
 */
export function stringifyWith<Key extends string>(
  object: Partial<Record<Key, unknown>>,
  key: Key,
  json: string,
): string {
  const others = JSON.stringify({ ...object, [key]: undefined }).slice(1, -1);
  return `{${others}${others && ","}"${key}":${json}}`;
}
