/**
 * Vue and Svelte put a `Proxy` around the objects in their reactive state. A
 * proxy has no private members, and is another key in a `WeakMap`.
 *
 * Svelte proxies only plain objects. Vue also proxies instances, unless they have
 * a `Symbol.toStringTag`, so each exported class with private members has one.
 * Neither proxies a function, so messages and jobs are known by one of theirs.
 */

const UNPROXIED = { [Symbol.toStringTag]: "Oncewire" };

/** Keeps Vue and Svelte from making a proxy of a plain object, and returns it. */
export function unproxied<T extends object>(value: T): T {
  return Object.setPrototypeOf(value, UNPROXIED);
}
