/**
 * Translates frames to and from the messages of
 * `protocol/proto/webpubsub.proto`.
 */
import { fromUtf8, isBytes, toUtf8 } from "../base/host.js";
import { dataOf } from "./data.js";
import type {
  Codec,
  Content,
  Downstream,
  MessageFrame,
  Upstream,
} from "./frames.js";

/**
 * How a property is encoded. `data` is a `MessageData`, which also takes the
 * property `dataType`. `strings` is a repeated string, and `ranges` a repeated
 * `Range`. An array lists the names of an enum, and a schema describes an
 * embedded message.
 */
type Type =
  | "string"
  | "strings"
  | "ranges"
  | "integer"
  | "boolean"
  | "bytes"
  | "map"
  | "data"
  | string[]
  | Schema;

/** The property name and type for each field number. */
interface Schema {
  [field: number]: [name: string, type: Type];
}

type Properties = Record<string, any>;

/** An encoding in pieces, so that a payload is copied only into the whole frame. */
export type Chunks = ArrayLike<number>[];

const VARINT = 0;
const FIXED_64 = 1;
const LENGTH_DELIMITED = 2;
const FIXED_32 = 5;

const string = (name: string): [string, Type] => [name, "string"];
const integer = (name: string): [string, Type] => [name, "integer"];
const boolean = (name: string): [string, Type] => [name, "boolean"];
const ackId = integer("ackId");
const group = string("group");
const streamId = string("streamId");
const subscription = string("subscription");
const data: [string, Type] = ["data", "data"];
const metadata: [string, Type] = ["metadata", "map"];
const error: [string, Type] = [
  "error",
  { 1: string("name"), 2: string("message"), 3: string("userErrorCode") },
];

const ANY: Schema = { 1: string("typeUrl"), 2: ["value", "bytes"] };
const MAP_ENTRY: Schema = { 1: string("key"), 2: string("value") };
const RANGE: Schema = { 1: integer("first"), 2: integer("last") };
const MESSAGE_DATA: Schema = {
  1: string("text"),
  2: ["binary", "bytes"],
  3: ["protobuf", "bytes"],
  4: string("json"),
};
const POSITION: Schema = {
  1001: string("position"),
  1002: integer("rewound"),
  1003: boolean("complete"),
  1004: integer("rewoundAfter"),
};
const STREAM_START: Schema = {
  1: streamId,
  2: integer("idleTimeoutMs"),
  1001: subscription,
  1002: string("delivery"),
};
const ITEM: Schema = {
  1: group,
  2: data,
  3: metadata,
  4: boolean("noEcho"),
  5: integer("ttlSeconds"),
};
const OUTCOMES = ["", "complete", "abandon", "deadLetter", "renew", "release"];
const SETTLE: Schema = {
  1: subscription,
  2: string("delivery"),
  3: ["outcome", OUTCOMES],
  4: integer("delaySeconds"),
  5: ackId,
  6: string("reason"),
};
const STREAM_POSITION: Schema = {
  1: streamId,
  2: integer("streamSequenceId"),
  3: boolean("endOfStream"),
  4: error,
  1001: integer("parts"),
  1002: integer("lease"),
};
const DELIVERY: Schema = {
  1: string("id"),
  2: subscription,
  3: integer("attempt"),
  4: integer("waitSeconds"),
  5: string("position"),
};

const UPSTREAM: Schema = {
  1: [
    "sendToGroup",
    {
      1: group,
      2: ackId,
      3: data,
      4: boolean("noEcho"),
      5: integer("ttlSeconds"),
      6: metadata,
      7: ["stream", STREAM_START],
      1001: boolean("latest"),
      1002: integer("ageSeconds"),
    },
  ],
  5: ["event", { 1: string("event"), 2: data, 3: ackId, 4: metadata }],
  6: [
    "joinGroup",
    { 1: group, 2: ackId, 1001: string("rewind"), 1002: metadata },
  ],
  7: ["leaveGroup", { 1: group, 2: ackId }],
  8: ["sequenceAck", { 1: integer("sequenceId") }],
  9: ["ping", {}],
  10: [
    "invoke",
    { 1: string("event"), 2: string("invocationId"), 3: data, 4: metadata },
  ],
  11: ["cancelInvocation", { 1: string("invocationId") }],
  13: ["streamData", { 1: streamId, 2: integer("streamSequenceId"), 3: data }],
  14: [
    "streamEnd",
    {
      1: streamId,
      2: ["error", { 1: string("message"), 2: string("userErrorCode") }],
    },
  ],
  1001: [
    "transaction",
    {
      1: ackId,
      2: ["messages", ITEM],
      3: integer("sequenceId"),
      4: ["settle", SETTLE],
    },
  ],
  1002: [
    "subscribe",
    { 1: subscription, 2: ackId, 3: integer("credit"), 4: string("worker") },
  ],
  1003: ["unsubscribe", { 1: subscription, 2: ackId }],
  1004: ["settle", SETTLE],
};

const SYSTEM: Schema = {
  1: [
    "connected",
    {
      1: string("connectionId"),
      2: string("userId"),
      3: string("reconnectionToken"),
      ...POSITION,
      1005: ["groups", "strings"],
      1006: integer("messageBytesMax"),
    },
  ],
  2: ["disconnected", { 2: string("message") }],
  1001: ["unsubscribed", { 1: subscription, 2: error }],
  1002: [
    "renewed",
    {
      1: ["groups", "strings"],
      2: integer("removals"),
      3: ["interrupted", "strings"],
      4: ["named", "strings"],
    },
  ],
  1003: ["ended", { 1: integer("knownFrom"), 2: ["executed", "ranges"] }],
  1004: ["removed", { 1: ["groups", "strings"], 2: integer("revision") }],
  1005: ["added", { 1: ["groups", "strings"], 2: integer("revision") }],
};

const MESSAGE: Schema = {
  2: group,
  3: data,
  4: integer("sequenceId"),
  5: metadata,
  6: ["stream", STREAM_POSITION],
  1001: integer("revision"),
  1002: ["delivery", DELIVERY],
  1003: integer("part"),
  1004: string("fromUserId"),
};

const DOWNSTREAM: Schema = {
  1: ["ack", { 1: ackId, 2: boolean("success"), 3: error, ...POSITION }],
  2: ["message", MESSAGE],
  3: ["system", SYSTEM],
  4: ["pong", {}],
  5: [
    "invokeResponse",
    {
      1: string("invocationId"),
      2: boolean("success"),
      3: data,
      4: error,
      5: metadata,
      1001: boolean("duplicate"),
    },
  ],
  6: ["streamAck", { 1: streamId, 2: integer("expectedSequenceId") }],
  7: ["streamNack", { 1: streamId, 4: integer("expectedSequenceId") }],
  8: ["streamClosed", { 1: streamId, 2: error }],
};

const TRUNCATED = "a truncated protobuf message";

export const protobufCodec: Codec = {
  subprotocol: "protobuf.reliable.webpubsub.azure.v1",
  encode: (frame) => concat(encodeFrame(frame)),
  measure: (frame) => lengthOf(encodeFrame(frame)),
  decode(encoded) {
    if (typeof encoded === "string") {
      throw new Error("a text frame on the protobuf subprotocol");
    }
    const [type, frame] = oneOf(decode(DOWNSTREAM, encoded));
    if (type !== "system") return { type, ...frame } as Downstream;
    const [event, details] = oneOf(frame);
    return { type, event, ...details } as Downstream;
  },
  decodeBody: (body) =>
    ({ type: "message", ...decode(MESSAGE, body) }) as MessageFrame,
};

/**
 * Whether `bytes` are a `google.protobuf.Any` as protobuf libraries encode it.
 */
export function isAny(bytes: Uint8Array): boolean {
  try {
    const again = concat(encode(ANY, decode(ANY, bytes)));
    return (
      again.length === bytes.length &&
      again.every((byte, index) => byte === bytes[index])
    );
  } catch {
    return false;
  }
}

function oneOf(message: Properties): [name?: string, value?: any] {
  return Object.entries(message)[0] ?? [];
}

function encodeFrame(frame: Upstream): Chunks {
  return encode(UPSTREAM, { [frame.type]: frame });
}

function encode(schema: Schema, message: Properties): Chunks {
  const chunks: Chunks = [];
  for (const [field, [name, type]] of fieldsOf(schema)) {
    if (message[name] === undefined) continue;
    const tag = Number(field) * 8;
    for (const value of encodeValues(type, message[name], message)) {
      if (typeof value === "number") {
        chunks.push(varint(tag + VARINT), varint(value));
      } else {
        chunks.push(varint(tag + LENGTH_DELIMITED), varint(lengthOf(value)));
        for (const chunk of value) chunks.push(chunk);
      }
    }
  }
  return chunks;
}

const FIELDS = new Map<Schema, [string, Schema[number]][]>();

/** Lists them once, because V8 searches all numbers up to the highest. */
function fieldsOf(schema: Schema): [string, Schema[number]][] {
  if (!FIELDS.has(schema)) FIELDS.set(schema, Object.entries(schema));
  return FIELDS.get(schema)!;
}

/** Returns one value for each occurrence of the field. */
function encodeValues(
  type: Type,
  value: any,
  content: Content,
): (number | Chunks)[] {
  if (type === "integer" || type === "boolean") return [Number(value)];
  // The `Data` of a text or of JSON gives bytes too.
  if (isBytes(value)) return [[value]];
  if (type === "map") {
    return Object.entries(value).map(([key, value]) =>
      encode(MAP_ENTRY, { key, value }),
    );
  }
  if (type === "data") {
    const { bytes } = dataOf(content);
    return [encode(MESSAGE_DATA, { [content.dataType!]: bytes })];
  }
  if (Array.isArray(type)) return [type.indexOf(value)];
  const items = Array.isArray(value) ? value : [value];
  if (typeof type === "string") return items.map((item) => [toUtf8(item)]);
  return items.map((item) => encode(type, item));
}

function lengthOf(chunks: Chunks): number {
  return chunks.reduce((sum, chunk) => sum + chunk.length, 0);
}

export function concat(chunks: Chunks): Uint8Array {
  const bytes = new Uint8Array(lengthOf(chunks));
  let offset = 0;
  for (const chunk of chunks) {
    bytes.set(chunk, offset);
    offset += chunk.length;
  }
  return bytes;
}

/**
 * Uses arithmetic, because ack ids have 53 bits and the bitwise operators only
 * 32.
 */
function varint(value: number): number[] {
  const bytes = [];
  for (; value > 127; value = Math.floor(value / 128)) {
    bytes.push((value % 128) + 128);
  }
  bytes.push(value);
  return bytes;
}

/** Reads the parts of a message in order. Throws if the message ends in one. */
export class Reader {
  readonly #bytes: Uint8Array;
  #offset = 0;

  constructor(bytes: Uint8Array) {
    this.#bytes = bytes;
  }

  get isDone(): boolean {
    return this.#offset >= this.#bytes.length;
  }

  /** Without `length`, it reads all that are left. */
  bytes(length = this.#bytes.length - this.#offset): Uint8Array {
    const start = this.#offset;
    this.#offset += length;
    if (this.#offset > this.#bytes.length) throw new Error(TRUNCATED);
    return this.#bytes.subarray(start, this.#offset);
  }

  varint(): number {
    for (let value = 0, scale = 1; !this.isDone; scale *= 128) {
      const byte = this.#bytes[this.#offset++]!;
      value += (byte % 128) * scale;
      if (byte < 128) return value;
    }
    throw new Error(TRUNCATED);
  }
}

function decode(schema: Schema, bytes: Uint8Array): Properties {
  const message: Properties = {};
  const reader = new Reader(bytes);
  while (!reader.isDone) {
    const tag = reader.varint();
    const [name, type] = schema[Math.floor(tag / 8)] ?? [];
    const wireType = tag % 8;
    if (wireType === VARINT) {
      const value = reader.varint();
      if (name) message[name] = type === "boolean" ? value !== 0 : value;
    } else if (wireType === LENGTH_DELIMITED) {
      const value = reader.bytes(reader.varint());
      if (name && type) decodeField(message, name, type, value);
    } else if (wireType === FIXED_64 || wireType === FIXED_32) {
      reader.bytes(wireType === FIXED_64 ? 8 : 4);
    } else {
      throw new Error("an invalid protobuf field");
    }
  }
  return message;
}

function decodeField(
  message: Properties,
  name: string,
  type: Type,
  bytes: Uint8Array,
): void {
  if (type === "string") {
    message[name] = fromUtf8(bytes);
  } else if (type === "strings") {
    message[name] ??= [];
    message[name].push(fromUtf8(bytes));
  } else if (type === "ranges") {
    const { first = 0, last = 0 } = decode(RANGE, bytes);
    message[name] ??= [];
    message[name].push([first, last]);
  } else if (type === "bytes") {
    message[name] = new Uint8Array(bytes);
  } else if (type === "map") {
    const { key = "", value = "" } = decode(MAP_ENTRY, bytes);
    message[name] = { ...message[name], [key]: value };
  } else if (type === "data") {
    const [dataType, data] = oneOf(decode(MESSAGE_DATA, bytes));
    message.dataType = dataType;
    message.data = dataType === "json" ? JSON.parse(data) : data;
  } else {
    message[name] = decode(type as Schema, bytes);
  }
}
