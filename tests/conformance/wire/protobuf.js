/**
 * As much of protobuf as the kit needs. A schema has, by field number, `[name, type]`, and for a repeated field a third
 * item `"repeated"`. A type is `"number"`, `"bool"`, `"string"`, or another schema.
 */

const VARINT = 0;
const SIZED = 2;
/** By wire type, the size of a fixed field. */
const FIXED_BYTES = { 1: 8, 5: 4 };

/** Skips unknown fields. Throws if `bytes` is no protobuf. */
export function decode(schema, bytes) {
  const reader = new Reader(bytes);
  const message = {};
  for (const [name, , repeated] of Object.values(schema)) {
    if (repeated) message[name] = [];
  }
  while (!reader.isAtEnd) {
    const tag = reader.varint();
    const raw = reader.field(tag & 7);
    const field = schema[tag >> 3];
    if (!field) continue;
    const [name, type, repeated] = field;
    if (repeated) message[name].push(valueOf(type, raw));
    else message[name] = valueOf(type, raw);
  }
  return message;
}

function valueOf(type, raw) {
  const isVarint = type === "number" || type === "bool";
  if (isVarint !== (typeof raw === "number")) {
    throw new TypeError("a field has the wrong wire type");
  }
  if (type === "number") return raw;
  if (type === "bool") return raw !== 0;
  if (type === "string") return raw.toString();
  return decode(type, raw);
}

export function encode(schema, message) {
  const chunks = [];
  for (const [number, [name, type]] of Object.entries(schema)) {
    for (const value of [message[name] ?? []].flat()) {
      if (type === "number" || type === "bool") {
        chunks.push(varintOf(number * 8 + VARINT), varintOf(Number(value)));
        continue;
      }
      const body = type === "string" ? Buffer.from(value) : encode(type, value);
      chunks.push(varintOf(number * 8 + SIZED), varintOf(body.length), body);
    }
  }
  return Buffer.concat(chunks);
}

function varintOf(number) {
  const bytes = [];
  let rest = number;
  while (rest >= 128) {
    bytes.push(128 + (rest % 128));
    rest = Math.floor(rest / 128);
  }
  return Buffer.from([...bytes, rest]);
}

class Reader {
  #rest;

  constructor(bytes) {
    this.#rest = bytes;
  }

  get isAtEnd() {
    return this.#rest.length === 0;
  }

  varint() {
    let value = 0;
    for (let factor = 1; ; factor *= 128) {
      const [byte] = this.#take(1);
      value += (byte & 127) * factor;
      if (byte < 128) return value;
    }
  }

  /** Returns a number for a varint, and otherwise bytes. */
  field(wireType) {
    if (wireType === VARINT) return this.varint();
    if (wireType === SIZED) return this.#take(this.varint());
    if (wireType in FIXED_BYTES) return this.#take(FIXED_BYTES[wireType]);
    throw new TypeError(`there is no wire type ${wireType}`);
  }

  #take(count) {
    if (count > this.#rest.length) throw new RangeError("a field is cut off");
    const taken = this.#rest.subarray(0, count);
    this.#rest = this.#rest.subarray(count);
    return taken;
  }
}
