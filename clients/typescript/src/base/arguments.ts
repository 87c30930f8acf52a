/** Checks what the application passes, for callers that no compiler checks. */

/** A list that has all the properties of `Options`, and no others. */
type AllNames<Options, Names extends readonly unknown[]> = Names &
  (keyof Options extends Names[number] ? unknown : never);

/**
 * Throws a `TypeError` unless `options` is an object with no properties other
 * than `names`. A misspelt option would otherwise be ignored.
 */
export function checkOptions<
  Options extends object,
  const Names extends readonly (keyof Options)[],
>(options: Options, names: AllNames<Options, Names>): void {
  if (typeof options !== "object" || !options || Array.isArray(options)) {
    throw new TypeError("the options must be an object");
  }
  for (const name of Object.keys(options)) {
    if (!names.includes(name as keyof Options)) {
      throw new TypeError(
        `there is no option ${name} here, only ${names.join(", ")}`,
      );
    }
  }
}

/** Throws a `TypeError` if a consumer asks for a rewind, which could repeat messages. */
export function checkRewind(rewind: unknown, acknowledge: string): void {
  if (rewind === undefined || acknowledge !== "processed") return;
  throw new TypeError(
    'a client with acknowledge: "processed" can\'t rewind, in a join or in its URL. Use a durable subscription (client.work), or read earlier messages on your server with hub.history',
  );
}
