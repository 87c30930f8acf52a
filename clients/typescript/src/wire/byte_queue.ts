/** Bytes that arrive and leave in pieces of different sizes. Each is copied once. */
export class ByteQueue {
  readonly #chunks: Uint8Array[] = [];
  length = 0;

  push(chunk: Uint8Array): void {
    this.#chunks.push(chunk);
    this.length += chunk.length;
  }

  /** Removes and returns the first `count` bytes, or all if there are fewer. */
  take(count: number): Uint8Array {
    const bytes = new Uint8Array(Math.min(count, this.length));
    for (let filled = 0; filled < bytes.length;) {
      const chunk = this.#chunks[0]!;
      const part = chunk.subarray(0, bytes.length - filled);
      bytes.set(part, filled);
      filled += part.length;
      if (part.length === chunk.length) this.#chunks.shift();
      else this.#chunks[0] = chunk.subarray(part.length);
    }
    this.length -= bytes.length;
    return bytes;
  }
}
