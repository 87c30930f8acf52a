/**
 * Reads and changes the query of a URL that has no fragment. React Native's
 * `URL` can't: depending on its version, it throws or changes other parts.
 */

/** Returns the value of the first parameter of that name. */
export function parameterOf(url: string, name: string): string | undefined {
  const pair = pairsOf(url).find((one) => nameOf(one) === name);
  if (pair === undefined) return undefined;
  return decode(pair.slice(pair.indexOf("=") + 1));
}

/**
 * Replaces or adds parameters, and removes those that are `undefined`. The
 * others keep their spelling.
 */
export function withParameters(
  url: string,
  parameters: Record<string, string | number | undefined>,
): string {
  const names = Object.keys(parameters);
  const pairs = pairsOf(url).filter((pair) => !names.includes(nameOf(pair)));
  for (const [name, value] of Object.entries(parameters)) {
    if (value !== undefined) pairs.push(`${name}=${encodeURIComponent(value)}`);
  }
  return `${url.split("?")[0]}?${pairs.join("&")}`;
}

/** Adds `parameters` to a URL's path. Of its query, only the hub stays, by which a proxy may route. */
export function withoutTokens(
  url: string,
  parameters: Record<string, string>,
): string {
  const hub = parameterOf(url, "hub");
  return withParameters(url.split("?")[0]!, { hub, ...parameters });
}

function pairsOf(url: string): string[] {
  const start = url.indexOf("?");
  if (start < 0) return [];
  const pairs = url.slice(start + 1).split("&");
  return pairs.filter((pair) => pair !== "");
}

/** Returns the name in lower case, because the gateway ignores its case. */
function nameOf(pair: string): string {
  return decode(pair.split("=")[0]!).toLowerCase();
}

function decode(text: string): string {
  try {
    return decodeURIComponent(text.replaceAll("+", " "));
  } catch {
    return text;
  }
}
