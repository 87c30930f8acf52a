/**
 * Returns a random hexadecimal id. Unlike `crypto.randomUUID`, this also works
 * over plain http.
 */
export function randomId(bytes: number): string {
  const random = crypto.getRandomValues(new Uint8Array(bytes));
  return Array.from(random, (byte) => byte.toString(16).padStart(2, "0")).join(
    "",
  );
}
