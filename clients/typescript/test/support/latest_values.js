/** Seeded random values for the tests of `latest`, and the check of what a reader has got. */
import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { isDeepStrictEqual } from "node:util";

export const CHAT = "chat";
export const BYTES_MAX = 900_000;

/** Empty values, and sizes around zstd's blocks of 128 KiB and the gateway's frames of 64 KiB. */
const SIZES = [0, 1, 20, 300, 1_024, 5_000, 22_000, 65_536, 131_072, 140_000];

/** Returns bytes that can't be compressed, and that depend only on the arguments. */
export function noise(seed, length) {
  return createHash("shake256", { outputLength: length }).update(seed).digest();
}

export class Random {
  #seed;
  #draws = 0;

  constructor(seed) {
    this.#seed = seed;
  }

  bytes(length) {
    return noise(`${this.#seed} ${this.#draws++}`, length);
  }

  below(limit) {
    return this.bytes(4).readUInt32LE() % limit;
  }

  pick(items) {
    return items[this.below(items.length)];
  }
}

/** Each returns the next content of a key. */
const CHANGES = {
  none: (_, bytes) => bytes,
  splice(random, bytes) {
    const at = random.below(bytes.length + 1);
    const added = random.bytes(random.below(40));
    const rest = bytes.subarray(at + random.below(40));
    return Buffer.concat([bytes.subarray(0, at), added, rest]);
  },
  reorder(random, bytes) {
    const at = random.below(bytes.length + 1);
    return Buffer.concat([bytes.subarray(at), bytes.subarray(0, at)]);
  },
  noise: (random) => random.bytes(random.pick(SIZES)),
  pattern: (random) => Buffer.alloc(random.pick(SIZES), random.bytes(7)),
};

/** Returns a text of about as many bytes, with characters that need escapes or several bytes. */
function toText(bytes) {
  const ascii = Buffer.from(bytes.map((byte) => 32 + (byte % 95))).toString();
  return ascii.replaceAll("~~", "é€😀\n\0");
}

function varint(value) {
  return value < 128 ? [value] : [(value & 127) | 128, ...varint(value >> 7)];
}

/** Returns an encoded `google.protobuf.Any`. */
function toAny(bytes) {
  const type = Buffer.from("type.example.com/Tile");
  const head = [0x0a, type.length, ...type];
  if (bytes.length > 0) head.push(0x12, ...varint(bytes.length));
  return new Uint8Array(Buffer.concat([Buffer.from(head), bytes]));
}

const PAYLOADS = {
  text: (bytes) => ({ text: toText(bytes) }),
  json: (bytes) => ({ json: { rows: toText(bytes).split("{") } }),
  binary: (bytes) => ({ binary: new Uint8Array(bytes) }),
  protobuf: (bytes) => ({ protobuf: toAny(bytes) }),
};

export const DATA_TYPES = Object.keys(PAYLOADS);

/** The messages of one publisher to one group. They carry their key and number as metadata, so a value can be empty. */
export class Key {
  payloads = [];
  bytes = Buffer.alloc(0);

  constructor(name, publisher, group, dataTypes) {
    Object.assign(this, { name, publisher, group, dataTypes });
    this.dataType = dataTypes[0];
  }

  /** Changes the content at random, and sometimes the data type. */
  change(random) {
    const change = random.pick([...Object.keys(CHANGES), "splice", "splice"]);
    this.bytes = CHANGES[change](random, this.bytes);
    if (random.below(4) === 0) this.dataType = random.pick(this.dataTypes);
  }

  /** Overwrites a few bytes. An insertion would change all the base64 after it. */
  edit(random) {
    this.bytes = Buffer.from(this.bytes);
    random.bytes(16).copy(this.bytes, random.below(this.bytes.length));
  }

  publish() {
    const payload = PAYLOADS[this.dataType](this.bytes);
    const metadata = { key: this.name, number: `${this.payloads.length}` };
    this.payloads.push(payload);
    const latest = this.group !== CHAT;
    return this.publisher.publish(this.group, payload, { latest, metadata });
  }
}

/** Checks each message of a client against what `keys` have published. */
export class Reader {
  /** The number of the newest message of each key. */
  #newest = new Map();
  #keys;
  #failure;
  count = 0;

  constructor(client, keys) {
    this.client = client;
    this.#keys = keys;
    this.#read().catch((error) => (this.#failure = error));
  }

  /** Throws if anything has been wrong so far. */
  hasNewest() {
    if (this.#failure) throw this.#failure;
    const { gap, directGap, sessionLost } = this.client.events;
    assert.deepEqual([...gap, ...directGap, ...sessionLost], []);
    return this.#keys.every(
      (key) => (this.#newest.get(key) ?? -1) === key.payloads.length - 1,
    );
  }

  async #read() {
    for await (const { group, metadata, data } of this.client.messages()) {
      const key = this.#keys.find(({ name }) => name === metadata.key);
      const number = Number(metadata.number);
      const previous = this.#newest.get(key) ?? -1;
      const what = `message ${number} of ${key.name}`;
      assert.equal(group, key.group, what);
      assert.ok(
        group === CHAT ? number === previous + 1 : number > previous,
        `${what} came after ${previous}`,
      );
      assert.ok(isSame(data, key.payloads[number]), `${what} is wrong`);
      this.#newest.set(key, number);
      this.count++;
    }
  }
}

/** A failed `deepEqual` would print 900 kB, and tell a `Buffer` from a `Uint8Array`. */
function isSame(actual, expected) {
  const [[type, content]] = Object.entries(expected);
  return content instanceof Uint8Array
    ? actual[type] !== undefined && Buffer.compare(actual[type], content) === 0
    : isDeepStrictEqual(actual[type], content);
}
