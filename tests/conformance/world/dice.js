import { createHash } from "node:crypto";

/** Random choices that depend only on a seed. */
export class Dice {
  #seed;
  #count = 0;

  constructor(seed) {
    this.#seed = seed;
  }

  pick(choices) {
    const hash = createHash("sha256").update(`${this.#seed} ${this.#count++}`);
    return choices[hash.digest().readUInt32BE() % choices.length];
  }
}
