/**
 * Restores the `latest` values that one socket gets as deltas. The format is in
 * docs/reference/protocol.md.
 */
import { decompress } from "fzstd";

import type { Encoded } from "./frames.js";
import { type Chunks, concat, Reader } from "./protobuf.js";

const WITH_BASE = 1;
/** The gateway's limit on all bases of a socket. */
const BODY_BYTES_MAX = 4 << 20;

/** zstd's magic number, and the flags of a frame that states its size. */
const FRAME_START = [0x28, 0xb5, 0x2f, 0xfd, 0xa0];
const BLOCK_BYTES_MAX = 128 << 10;

const NO_BASE = new Uint8Array();

/** No protobuf message begins with the byte 0 or 1. */
export function isDelta(encoded: Encoded): encoded is Uint8Array {
  return typeof encoded !== "string" && encoded[0]! <= WITH_BASE;
}

export class Bases {
  readonly #slots: Uint8Array[] = [];

  /**
   * Returns a delta's message without its sequence id, and keeps that as the
   * next base. Throws if the result is not what the gateway has sent.
   */
  restore(delta: Uint8Array): { body: Uint8Array; sequenceId: number } {
    const reader = new Reader(delta);
    const [kind, slot] = reader.bytes(2);
    const sequenceId = reader.varint();
    const length = reader.varint();
    const checksum = reader.bytes(4);
    const base = kind === WITH_BASE ? this.#slots[slot!] : NO_BASE;
    if (!base || length > BODY_BYTES_MAX) throw new Error("a bad delta");
    const body = decompressAfter(base, reader.bytes(), length);
    const actual = littleEndian(fnv1a(body), 4);
    if (actual.some((byte, index) => byte !== checksum[index])) {
      throw new Error("a bad checksum");
    }
    this.#slots[slot!] = body;
    return { body, sequenceId };
  }
}

/**
 * The decoder takes no prefix. So this makes one frame, in which the base
 * precedes `blocks` as uncompressed blocks.
 */
function decompressAfter(
  base: Uint8Array,
  blocks: Uint8Array,
  length: number,
): Uint8Array {
  const chunks: Chunks = [FRAME_START];
  chunks.push(littleEndian(base.length + length, 4));
  for (let start = 0; start < base.length; start += BLOCK_BYTES_MAX) {
    const block = base.subarray(start, start + BLOCK_BYTES_MAX);
    // The three low bits say that the block is uncompressed, and not the last.
    chunks.push(littleEndian(block.length << 3, 3), block);
  }
  chunks.push(blocks);
  return decompress(concat(chunks)).slice(base.length);
}

function fnv1a(bytes: Uint8Array): number {
  let hash = 0x811c9dc5;
  for (let index = 0; index < bytes.length; index++) {
    hash = Math.imul(hash ^ bytes[index]!, 0x01000193);
  }
  return hash;
}

function littleEndian(value: number, length: number): number[] {
  return [0, 8, 16, 24].slice(0, length).map((bits) => (value >>> bits) & 0xff);
}
