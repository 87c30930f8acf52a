/** The data of a frame that is to be sent. */
import { byteLength, fromBase64, toBase64, toUtf8 } from "../base/host.js";
import type { Content, Upstream } from "./frames.js";

/**
 * A copy of a payload, which the application can't change. A frame is encoded
 * to be measured, stored, sent and sent again. So this keeps each form that it
 * was asked for, and makes no other.
 */
export class Data {
  readonly #source: string | Uint8Array;
  #json: string | undefined;
  #bytes: Uint8Array | undefined;

  /** `source` is the text, the JSON text, or bytes that nobody else has. */
  constructor(dataType: Content["dataType"], source: string | Uint8Array) {
    this.#source = source;
    if (dataType === "json") this.#json = source as string;
  }

  /** The JSON text of the property `data`. */
  get json(): string {
    const source = this.#source;
    this.#json ??=
      typeof source === "string"
        ? JSON.stringify(source)
        : `"${toBase64(source)}"`;
    return this.#json;
  }

  /** The size of `json` in UTF-8. Base64 has one byte for each character. */
  get jsonBytes(): number {
    const { json } = this;
    return typeof this.#source === "string" ? byteLength(json) : json.length;
  }

  /** The bytes that protobuf carries. */
  get bytes(): Uint8Array {
    const source = this.#source;
    this.#bytes ??= typeof source === "string" ? toUtf8(source) : source;
    return this.#bytes;
  }

  /** Returns a new plain value, as in a frame of the JSON subprotocol. */
  toJSON(): unknown {
    return JSON.parse(this.json);
  }
}

/** Also accepts plain data, such as that of a stored frame. */
export function dataOf({ dataType, data }: Content): Data {
  if (data instanceof Data) return data;
  if (dataType === "text") return new Data(dataType, data as string);
  if (dataType === "json") return new Data(dataType, JSON.stringify(data));
  return new Data(dataType, fromBase64(data as string));
}

/** Lets each message of a frame keep the forms of its data. */
export function keepData(frame: Upstream): void {
  for (const content of contentsOf(frame)) {
    if (content.dataType) content.data = dataOf(content);
  }
}

/**
 * Gives a frame's JSON the text that it will have when it is read from a store.
 * The gateway refuses a resend with another text, and parsing changes some: it
 * rounds the numbers of `JSON.rawJSON`, and reorders the keys of a `Proxy`.
 */
export function normalizeJson(frame: Upstream): void {
  for (const content of contentsOf(frame)) {
    if (content.dataType === "json") content.data = dataOf(content).toJSON();
  }
}

function contentsOf(frame: Upstream): Content[] {
  return frame.type === "transaction" ? frame.messages : [frame as Content];
}
