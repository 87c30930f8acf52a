/**
 * A set of integers, stored as ranges so that a wide gap costs no more than a
 * narrow one.
 */
export class Ranges {
  /**
   * The first and last number of each range. Ranges are ascending and don't
   * overlap.
   */
  readonly #ranges: [first: number, last: number][];

  constructor(pairs: readonly (readonly [number, number])[] = []) {
    this.#ranges = pairs.map(([first, last]) => [first, last]);
  }

  /** The ranges in serializable form. */
  get pairs(): readonly (readonly [first: number, last: number])[] {
    return this.#ranges;
  }

  count(): number {
    return this.#ranges.reduce(
      (sum, [first, last]) => sum + last - first + 1,
      0,
    );
  }

  /** Yields the set's numbers from `first` to `last`, inclusive. */
  *within(first: number, last: number): Generator<number> {
    for (const [from, to] of this.#ranges) {
      for (
        let number = Math.max(first, from);
        number <= Math.min(last, to);
        number++
      ) {
        yield number;
      }
    }
  }

  /**
   * Adds a range, which must not overlap the set. Does nothing if `last` is
   * below `first`.
   */
  add(first: number, last: number): void {
    if (last < first) return;
    const after = this.#ranges.findIndex((range) => range[0] > last);
    this.#ranges.splice(after < 0 ? this.#ranges.length : after, 0, [
      first,
      last,
    ]);
  }

  /** Removes a number. Returns true if it was in the set. */
  remove(number: number): boolean {
    const index = this.#ranges.findIndex(
      ([first, last]) => first <= number && number <= last,
    );
    const range = this.#ranges[index];
    if (range === undefined) return false;
    const rest: [number, number][] = [
      [range[0], number - 1],
      [number + 1, range[1]],
    ];
    this.#ranges.splice(
      index,
      1,
      ...rest.filter(([first, last]) => first <= last),
    );
    return true;
  }
}
