/**
 * Payloads as applications see them, and their conversion to and from the wire.
 */
import type { Content } from "./frames.js";

interface Kinds {
  text: string;
  /** Anything that `JSON.stringify` accepts, except `null`. */
  json: any;
  binary: Uint8Array;
  /** An encoded `google.protobuf.Any`. */
  protobuf: Uint8Array;
}

/**
 * The data of a message. Exactly one property is set: `{ text }`, `{ json }`,
 * `{ binary }` or `{ protobuf }`.
 */
export type Payload = {
  [K in keyof Kinds]: Pick<Kinds, K> & {
    [_ in Exclude<keyof Kinds, K>]?: undefined;
  };
}[keyof Kinds];

/**
 * Copies a payload into a form that can be stored as JSON. Returns no
 * properties if the payload is invalid.
 */
export function toContent(payload: Payload): Content {
  const { text, json, binary, protobuf } = payload ?? {};
  if (
    [text, json, binary, protobuf].filter((value) => value !== undefined)
      .length !== 1
  ) {
    return {};
  }
  if (typeof text === "string") return { dataType: "text", data: text };
  if (binary instanceof Uint8Array) {
    return { dataType: "binary", data: toBase64(binary) };
  }
  if (protobuf instanceof Uint8Array) {
    return { dataType: "protobuf", data: toBase64(protobuf) };
  }
  const data = copyJson(json) ?? null;
  return data === null ? {} : { dataType: "json", data };
}

export function toPayload({ dataType, data }: Content): Payload {
  if (data === undefined) return { text: "" };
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

/** Converts base64 to bytes, and leaves bytes as they are. */
export function toBytes(data: unknown): Uint8Array {
  if (data instanceof Uint8Array) return data;
  const characters = atob(data as string);
  const bytes = new Uint8Array(characters.length);
  for (let index = 0; index < bytes.length; index++) {
    bytes[index] = characters.charCodeAt(index);
  }
  return bytes;
}

function toBase64(bytes: Uint8Array): string {
  // A function call can take only so many arguments.
  const chunk = 8_192;
  let characters = "";
  for (let start = 0; start < bytes.length; start += chunk) {
    characters += String.fromCharCode(...bytes.subarray(start, start + chunk));
  }
  return btoa(characters);
}
