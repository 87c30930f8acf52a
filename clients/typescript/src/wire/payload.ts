/**
 * Payloads as applications see them, and their conversion to and from the wire.
 */
import { fromBase64, isBytes } from "../base/host.js";
import { Data } from "./data.js";
import type { Content } from "./frames.js";

/** The four kinds of data. A {@link Payload} has exactly one of them. */
export interface PayloadKinds<Json> {
  /** A text. */
  text: string;
  /** Any value that `JSON.stringify` accepts, except `null`. */
  json: Json;
  /** Raw bytes. */
  binary: Uint8Array;
  /** The bytes of an encoded `google.protobuf.Any`. */
  protobuf: Uint8Array;
}

/**
 * The data of a message, in one of four forms: `{ text }`, `{ json }`,
 * `{ binary }` or `{ protobuf }`. Exactly one property is set.
 *
 * @typeParam Json - The type that you expect in `json`. The library does not
 * check messages against this type.
 */
export type Payload<Json = any> = {
  [K in keyof PayloadKinds<Json>]: Pick<PayloadKinds<Json>, K> & {
    [_ in Exclude<keyof PayloadKinds<Json>, K>]?: undefined;
  };
}[keyof PayloadKinds<Json>];

/**
 * Copies a payload into a `Data`, except for a text, which can't change. Returns
 * no properties if the payload is invalid. Throws as `copyJson` does.
 */
export function toContent(payload: Payload): Content {
  const { text, json, binary, protobuf, ...others } = payload ?? {};
  const given = [text, json, binary, protobuf].filter(
    (value) => value !== undefined,
  );
  if (given.length !== 1 || Object.keys(others).length > 0) return {};
  if (typeof text === "string") return { dataType: "text", data: text };
  if (isBytes(binary)) return wrap("binary", new Uint8Array(binary));
  if (isBytes(protobuf)) return wrap("protobuf", new Uint8Array(protobuf));
  const source = JSON.stringify(json) ?? "null";
  return source === "null" ? {} : wrap("json", source);
}

function wrap(
  dataType: Content["dataType"],
  source: string | Uint8Array,
): Content {
  return { dataType, data: new Data(dataType, source) };
}

export function toPayload({ dataType, data }: Content): Payload {
  if (data === undefined) return { text: "" };
  if (data instanceof Data) return toPayload({ dataType, data: data.toJSON() });
  if (dataType === "text") return { text: data as string };
  if (dataType === "binary") return { binary: toBytes(data) };
  if (dataType === "protobuf") return { protobuf: toBytes(data) };
  return { json: data };
}

/**
 * Copies a value, so that later changes don't affect it. Throws a `TypeError`
 * for a cycle or a `BigInt`.
 */
export function copyJson(value: unknown): unknown {
  const text = JSON.stringify(value);
  return text === undefined ? undefined : JSON.parse(text);
}

/** Returns the bytes of `binary` or `protobuf` data, in any of its forms. */
export function toBytes(data: unknown): Uint8Array {
  if (data instanceof Data) return data.bytes;
  return isBytes(data) ? data : fromBase64(data as string);
}
