/**
 * What browsers and Node.js have, but React Native or jsdom lacks. The rest of
 * the client takes these from here.
 */

/** A surrogate pair, or else half of one. */
const SURROGATES = /[\ud800-\udbff][\udc00-\udfff]|[\ud800-\udfff]/g;

const encoder = globalThis.TextEncoder && new TextEncoder();
const decoder =
  globalThis.TextDecoder && new TextDecoder("utf-8", { ignoreBOM: true });

/**
 * Node.js has base64 for bytes here, and newer browsers in `Uint8Array`. The
 * bare name would make some bundlers add a polyfill.
 */
const NodeBuffer = globalThis.Buffer as typeof Buffer | undefined;

/** Whether this runs in a page, or in a browser's worker. */
export function isBrowser(): boolean {
  return "document" in globalThis || "importScripts" in globalThis;
}

/** Half of a surrogate pair becomes U+FFFD. */
export function toUtf8(text: string): Uint8Array<ArrayBuffer> {
  if (encoder) return encoder.encode(text);
  const whole = text.replace(SURROGATES, (found) =>
    found.length === 2 ? found : "\ufffd",
  );
  return bytesOf(unescape(encodeURIComponent(whole)));
}

/** It may throw if the bytes are not UTF-8. */
export function fromUtf8(bytes: Uint8Array): string {
  if (decoder) return decoder.decode(bytes);
  return decodeURIComponent(escape(charactersOf(bytes)));
}

export function byteLength(encoded: string | Uint8Array): number {
  if (typeof encoded !== "string") return encoded.length;
  return NodeBuffer?.byteLength(encoded) ?? toUtf8(encoded).length;
}

export function toBase64(bytes: Uint8Array & { toBase64?(): string }): string {
  if (bytes.toBase64) return bytes.toBase64();
  if (!NodeBuffer) return btoa(charactersOf(bytes));
  const { buffer, byteOffset, length } = bytes;
  return NodeBuffer.from(buffer, byteOffset, length).toString("base64");
}

export function fromBase64(text: string): Uint8Array {
  const native = Uint8Array as { fromBase64?(text: string): Uint8Array };
  if (native.fromBase64) return native.fromBase64(text);
  // A `Buffer` may share its memory with others, and has other methods.
  if (NodeBuffer) return new Uint8Array(NodeBuffer.from(text, "base64"));
  return bytesOf(atob(text));
}

/** Unlike `instanceof`, it accepts an array from outside Jest's sandbox. */
export function isBytes(value: unknown): value is Uint8Array {
  return Object.prototype.toString.call(value) === "[object Uint8Array]";
}

/**
 * Unlike `instanceof`, it needs no global `Response`, and accepts those of
 * other implementations of `fetch`.
 */
export function isResponse(value: unknown): value is Response {
  return typeof (value as Response | undefined)?.text === "function";
}

/**
 * Returns 128 random bits as text, which must be unique but need not be secret.
 * `crypto.randomUUID` is missing on pages without TLS.
 */
export function randomId(): string {
  const words = new Uint32Array(4);
  if (typeof globalThis.crypto?.getRandomValues === "function") {
    crypto.getRandomValues(words);
  } else {
    for (let index = 0; index < words.length; index++) {
      words[index] = Math.random() * 2 ** 32;
    }
    // Two devices may have the same seed.
    words[0]! ^= Date.now();
  }
  return [...words].map((word) => word.toString(16).padStart(8, "0")).join("");
}

/**
 * Hermes has no `Symbol.asyncIterator`. There, Babel's `for await` looks for
 * this name.
 */
export const ASYNC_ITERATOR: typeof Symbol.asyncIterator =
  Symbol.asyncIterator ?? "@@asyncIterator";

/** Aborts with a reason, which React Native's `AbortController` would drop. */
export function abortWith(controller: AbortController, reason: unknown): void {
  const { signal } = controller;
  if (!signal.aborted && !("reason" in signal)) {
    Object.assign(signal, { reason });
  }
  controller.abort(reason);
}

/** Why a signal was aborted. */
export function reasonOf(signal: AbortSignal): unknown {
  if (signal.reason !== undefined) return signal.reason;
  return newAbortError("the operation was aborted");
}

/** React Native has no `DOMException`. */
export function newAbortError(message: string): Error {
  return Object.assign(new Error(message), { name: "AbortError" });
}

function bytesOf(characters: string): Uint8Array<ArrayBuffer> {
  const bytes = new Uint8Array(characters.length);
  for (let index = 0; index < bytes.length; index++) {
    bytes[index] = characters.charCodeAt(index);
  }
  return bytes;
}

function charactersOf(bytes: Uint8Array): string {
  // A function call can take only so many arguments.
  const chunk = 8_192;
  let characters = "";
  for (let start = 0; start < bytes.length; start += chunk) {
    // Spreading the bytes would run their iterator, which is much slower.
    const codes = bytes.subarray(start, start + chunk);
    characters += Reflect.apply(String.fromCharCode, undefined, codes);
  }
  return characters;
}
