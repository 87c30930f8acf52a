/** A gateway's address, and the key that signs its tokens. */
import { toBase64, toUtf8 } from "../base/host.js";

const HMAC = { name: "HMAC", hash: "SHA-256" };

const HEADER = encodePart({ alg: "HS256", typ: "JWT" });

export class Access {
  /** It does not end with a slash. */
  readonly endpoint: string;
  readonly #secret: string;
  readonly #nodeCrypto = nodeCrypto();
  #key: CryptoKey | undefined;

  /**
   * Throws a `TypeError` if the connection string is invalid. No error quotes
   * it, because it holds the key.
   */
  constructor(connectionString: string) {
    const fields = new Map<string, string>();
    for (const field of connectionString.split(";")) {
      const [name = "", ...value] = field.split("=");
      fields.set(name.trim().toLowerCase(), value.join("=").trim());
    }
    const endpoint = fields.get("endpoint");
    const secret = fields.get("accesskey");
    if (!endpoint || !secret) {
      throw new TypeError(
        "give a connection string of the form Endpoint=…;AccessKey=…; or set ONCEWIRE_CONNECT to one",
      );
    }
    this.endpoint = parseEndpoint(endpoint, fields.get("port"));
    this.#secret = secret;
  }

  /** Returns a JSON web token that expires `seconds` after `issuedAt`. */
  async sign(
    claims: object,
    seconds: number,
    issuedAt = new Date(),
  ): Promise<string> {
    // The fraction tells a token from a revocation in the same second.
    const iat = issuedAt.getTime() / 1_000;
    const payload = { ...claims, iat, exp: iat + Math.ceil(seconds) };
    const unsigned = `${HEADER}.${encodePart(payload)}`;
    return `${unsigned}.${await this.#signatureOf(unsigned)}`;
  }

  async #signatureOf(unsigned: string): Promise<string> {
    // The WebCrypto of Node.js signs in another thread, at several times the cost.
    if (this.#nodeCrypto) {
      const hmac = this.#nodeCrypto.createHmac("sha256", this.#secret);
      return hmac.update(unsigned).digest("base64url");
    }
    this.#key ??= await crypto.subtle.importKey(
      "raw",
      toUtf8(this.#secret),
      HMAC,
      false,
      ["sign"],
    );
    const signature = await crypto.subtle.sign(
      HMAC,
      this.#key,
      toUtf8(unsigned),
    );
    return toBase64Url(new Uint8Array(signature));
  }
}

/**
 * Returns an endpoint without a slash at its end. Throws a `TypeError` if it is
 * invalid.
 */
export function parseEndpoint(text: string, port?: string): string {
  let url: URL | undefined;
  try {
    url = new URL(text);
  } catch {
    // That error would quote the text.
  }
  if (
    !url ||
    !["http:", "https:"].includes(url.protocol) ||
    url.href !== url.origin + url.pathname
  ) {
    throw new TypeError(
      "the endpoint must be an http or https URL without a user or a query",
    );
  }
  if (port !== undefined) {
    if (!/^\d+$/.test(port) || Number(port) > 65_535) {
      throw new TypeError("the connection string's Port must be a port number");
    }
    url.port = port;
  }
  return url.href.replace(/\/+$/, "");
}

/** An import would break the bundles for edge runtimes. */
function nodeCrypto() {
  const host = globalThis.process;
  // The edge runtime of Next.js has no versions, and functions that throw.
  if (!host?.versions?.node) return undefined;
  return host.getBuiltinModule?.("crypto");
}

function encodePart(part: object): string {
  return toBase64Url(toUtf8(JSON.stringify(part)));
}

function toBase64Url(bytes: Uint8Array): string {
  return toBase64(bytes)
    .replaceAll("+", "-")
    .replaceAll("/", "_")
    .replaceAll("=", "");
}
