/** Signs, sends and retries the requests to one hub. */
import { backoff, deferred, within } from "../base/async.js";
import { OutcomeUnknownError, type RefusedError } from "../base/errors.js";
import { byteLength } from "../base/host.js";
import {
  describeForeign,
  hasNoRoute,
  isForeignSuccess,
} from "../wire/responses.js";
import { isText } from "../wire/validation.js";
import { Access } from "./access.js";
import { NOT_A_GATEWAY, refusalOf, UnavailableError } from "./errors.js";
import type { SendResult } from "./options.js";
import { AT_ONCE, Slots } from "./slots.js";

const TOKEN_SECONDS = 60;

/** A URL with another name would be signed, and a browser hides why it fails. */
const HUB_NAME = /^[A-Za-z][\w`,.[\]]{0,127}$/;

/**
 * An attempt may take half of the time that is left, within these limits. So a
 * connection that has died in silence leaves time for another.
 */
const ATTEMPT_MS_MIN = 5_000;
const ATTEMPT_MS_MAX = 30_000;

/**
 * Replaces `ATTEMPT_MS_MIN` once an attempt has run out of time. `fetch` does not
 * reveal when it has connected, and that alone takes over 5 seconds if the first
 * name server is silent. Node.js stops connecting after 10.
 */
const PATIENT_ATTEMPT_MS_MIN = 10_000;

/**
 * An attempt also gets the time that its request and its response need at this
 * speed. So a slow link works, but a response that trickles is given up.
 */
const SLOW_BYTES_PER_MS = 10;

/** An upload gets the retry time that remains, or this if that is less. */
const UPLOAD_MS_MIN = 10_000;

/** A hub logs at most one warning in this time, however many calls fail. */
const WARNING_INTERVAL_MS = 30_000;

/**
 * The gateway gives these statuses without knowing what became of an earlier
 * attempt.
 */
const INCONCLUSIVE_STATUSES = [401, 403, 412, 421];

/** Node.js has these codes for failures before a request's first byte. */
const NOT_SENT_CODES = [
  "ECONNREFUSED",
  "ENOTFOUND",
  "EAI_AGAIN",
  "UND_ERR_CONNECT_TIMEOUT",
];

/** The codes for a certificate that fails the TLS handshake. */
const CERTIFICATE_CODE = /CERT|^UNABLE_TO_VERIFY_LEAF_SIGNATURE$/;

/** What Node.js and Deno say about a port that the Fetch standard blocks. */
const BLOCKED_PORT = /^bad port$|Requests to port \d+ are blocked$/;

type HeaderValues = Record<string, string>;

export interface Call {
  method: string;
  /** Below the hub, and percent-encoded. Empty for the hub itself. */
  path: string;
  /** An array repeats its parameter. */
  query?: Record<string, string | number | readonly string[] | undefined>;
  /** JSON, unless `headers` has another content type. */
  body?: string | Uint8Array<ArrayBuffer>;
  headers?: HeaderValues;
  /** From `identityOf`. Another process may have sent it before. */
  identity?: HeaderValues;
  signal?: AbortSignal;
  /** Replaces that of the hub. */
  retrySeconds?: number;
  /** If true, the call neither waits for a slot, nor makes others wait. */
  needsNoSlot?: boolean;
  /** Called before each attempt, with the identity that the attempt has. */
  onAttempt?(identity: HeaderValues | undefined): void;
}

export interface Reply {
  status: number;
  headers: Headers;
  text: string;
}

/** An attempt that is worth repeating. */
interface Setback {
  problem: string;
  cause?: unknown;
  mayHaveRun: boolean;
  retryAfterMs?: number;
  /** True if the attempt has run out of time. */
  isLate?: boolean;
}

type Outcome = Reply | RefusedError | Setback;

const NO_SLOT: Setback = {
  problem: "earlier calls use all connections, and none of them succeeds",
  mayHaveRun: false,
};

export class Rest {
  /** The hub's name as a segment of a path. */
  readonly hub: string;
  readonly #retrySeconds: number;
  readonly #connectionString: string | undefined;
  readonly #slots = new Slots();
  /** The result of `optionsFor`, for each method. */
  readonly #options = new Map<string, RequestInit>();
  #access: Access | undefined;
  #warnedAt = -Infinity;

  constructor(
    hub: string,
    connectionString: string | undefined,
    retrySeconds: number,
  ) {
    if (!HUB_NAME.test(hub)) {
      throw new TypeError(
        "a hub's name has a letter, and then up to 127 letters, digits and _`,.[]",
      );
    }
    this.hub = segment(hub);
    this.#connectionString = connectionString;
    this.#retrySeconds = retrySeconds;
  }

  /** It is read at first use, because a build imports routes without secrets. */
  get access(): Access {
    this.#access ??= new Access(
      this.#connectionString ?? connectionStringOfHost(),
    );
    return this.#access;
  }

  /**
   * Retries until the call succeeds or is refused, or its time has passed. It
   * takes effect at most once, and a `RefusedError` means that no attempt did.
   */
  async send(call: Call): Promise<Reply> {
    const { method, signal, retrySeconds = this.#retrySeconds } = call;
    const url = this.#urlOf(call);
    const isRead = method === "GET" || method === "HEAD";
    const slots = call.needsNoSlot ? undefined : this.#slots;
    // The caller may be in a long loop that starts calls, and none of them can be
    // sent before that ends.
    await Promise.resolve();
    let deadline = performance.now() + retrySeconds * 1_000;
    let { identity } = call;
    let isInDoubt = identity !== undefined;
    let setback = NO_SLOT;
    let attemptMsMin = ATTEMPT_MS_MIN;
    for (let failures = 0; ; failures++) {
      const endsAt = deadline + ATTEMPT_MS_MIN;
      const slot = slots ? await slots.take(endsAt, signal) : AT_ONCE;
      if (!slot) {
        signal?.throwIfAborted();
        break;
      }
      deadline += slot.excusedMs;
      let outcome: Outcome | undefined;
      try {
        signal?.throwIfAborted();
        // While no attempt can have run, each gets a new identity. An old one
        // would expire during a long outage.
        if (!isRead && !isInDoubt) {
          identity = identityOf(crypto.randomUUID(), new Date());
        }
        call.onAttempt?.(identity);
        const attempt = { ...call, identity };
        const limits = { min: attemptMsMin, max: slot.leftMs };
        outcome = await this.#attempt(url, attempt, deadline, limits);
      } finally {
        slots?.release(outcome !== undefined && !("problem" in outcome));
      }
      if ("text" in outcome) return outcome;
      if (!("problem" in outcome)) {
        if (!isInDoubt || isConclusive(outcome)) throw outcome;
        const message = `${method} ${url}: ${outcome.message}`;
        throw new OutcomeUnknownError(message, { cause: outcome });
      }

      setback = outcome;
      if (setback.isLate) attemptMsMin = PATIENT_ATTEMPT_MS_MIN;
      if (setback.mayHaveRun && !isRead) isInDoubt = true;
      const remainingMs = deadline - performance.now();
      if (remainingMs <= 0) break;
      this.#warnOfRetry(setback.problem);
      const pauseMs = Math.max(backoff(failures), setback.retryAfterMs ?? 0);
      await pause(Math.min(pauseMs, remainingMs), signal);
    }
    const { problem, cause } = setback;
    const Failure = isInDoubt ? OutcomeUnknownError : UnavailableError;
    throw new Failure(`${method} ${url}: ${problem}`, { cause });
  }

  /** Like `send`, but returns the response's JSON, if it has a body. */
  async json(call: Call): Promise<any> {
    const { text } = await this.send(call);
    return text === "" ? undefined : JSON.parse(text);
  }

  /** Yields the pages of a listing, without their `nextLink`. */
  async *pages(
    path: string,
    query: Call["query"],
    signal: AbortSignal | undefined,
  ): AsyncGenerator<any, void> {
    for (;;) {
      const call = { method: "GET", path, query, signal };
      const { nextLink, ...page } = await this.json(call);
      yield page;
      if (!nextLink) return;
      // The link has the gateway's public address, which this process may be
      // unable to reach.
      query = Object.fromEntries(new URL(nextLink).searchParams);
    }
  }

  #warnOfRetry(problem: string): void {
    if (performance.now() - this.#warnedAt < WARNING_INTERVAL_MS) return;
    this.#warnedAt = performance.now();
    const { endpoint } = this.access;
    console.warn(`oncewire-client: retrying a call to ${endpoint}: ${problem}`);
  }

  #urlOf({ path, query = {} }: Call): string {
    const url = new URL(`${this.access.endpoint}/api/hubs/${this.hub}/${path}`);
    for (const [name, value] of Object.entries(query)) {
      for (const one of [value].flat()) {
        if (one !== undefined) url.searchParams.append(name, String(one));
      }
    }
    return url.href;
  }

  async #attempt(
    url: string,
    { method, body, headers, identity, signal }: Call,
    deadline: number,
    limitsMs: { min: number; max: number },
  ): Promise<Outcome> {
    const token = await this.access.sign({ aud: url }, TOKEN_SECONDS);
    signal?.throwIfAborted();
    const abort = new AbortController();
    const options = this.#options.get(method) ?? optionsFor(url, method);
    this.#options.set(method, options);
    const onAbort = () => abort.abort();
    const remainingMs = deadline - performance.now();
    const attemptMs = Math.min(
      Math.max(remainingMs / 2, limitsMs.min),
      limitsMs.max,
      ATTEMPT_MS_MAX,
    );
    const onLate = () => abort.abort(new Error("no response in time"));
    // `fetch` does not reveal how far an upload has come.
    const slowUploadMs = byteLength(body ?? "") / SLOW_BYTES_PER_MS;
    // Otherwise, a frozen gateway would hold a call with 1 MB for 100 s.
    const uploadMsMax = Math.max(remainingMs, UPLOAD_MS_MIN);
    const uploadMs = Math.min(slowUploadMs, uploadMsMax);
    let lateAt = performance.now() + attemptMs + uploadMs;
    let timer = setTimeout(onLate, attemptMs + uploadMs);
    const onProgress = (bytes: number) => {
      lateAt += bytes / SLOW_BYTES_PER_MS;
      const leftMs = Math.max(lateAt - performance.now(), 0);
      clearTimeout(timer);
      timer = setTimeout(onLate, Math.min(leftMs, attemptMs));
    };
    signal?.addEventListener("abort", onAbort);
    try {
      const response = await fetch(url, {
        ...options,
        headers: {
          authorization: `Bearer ${token}`,
          "content-type": "application/json",
          ...headers,
          ...identity,
        },
        body,
        signal: abort.signal,
      });
      return outcomeOf(response, await textOf(response, onProgress));
    } catch (error: any) {
      signal?.throwIfAborted();
      // This is how the `fetch` of Next.js says that a page is not static.
      if (error?.digest) throw error;
      if (isForbiddenByRuntime(error)) throw error;
      return { ...setbackOf(error, method), isLate: abort.signal.aborted };
    } finally {
      clearTimeout(timer);
      signal?.removeEventListener("abort", onAbort);
    }
  }
}

/**
 * Throws if a path has the segment `.` or `..`, in any form that `URL` resolves.
 * It would lead to another resource, or even to another hub.
 */
export function checkPath(path: string): void {
  const beforeQuery = path.replace(/[?#].*/s, "");
  const normalized = beforeQuery.replace(/\s/g, "").replace(/%2e/gi, ".");
  const segments = normalized.split(/[/\\]/);
  if (segments.includes(".") || segments.includes("..")) {
    throw new TypeError(`the path ${JSON.stringify(path)} has a dot segment`);
  }
}

/** Encodes a name as one segment of a path. */
export function segment(name: string): string {
  // A URL can't hold these: they would lead to another resource.
  const isValid = isText(name) && !["", ".", ".."].includes(name);
  if (!isValid) {
    throw new TypeError(`${JSON.stringify(name)} is not a valid name`);
  }
  return encodeURIComponent(name);
}

/**
 * Returns the headers that make a request run at most once. The gateway refuses
 * a request with these once it may have forgotten it. With a plain request id,
 * it would run again.
 */
export function identityOf(requestId: string, firstSent: Date): HeaderValues {
  return {
    "repeatability-request-id": requestId,
    "repeatability-first-sent": firstSent.toUTCString(),
  };
}

/**
 * Returns a call that does nothing but take another call's request id. The gateway
 * executes only one request with an id, so if it accepts this one, the other has
 * not run and never will.
 */
export function idleCall({
  identity,
  signal,
}: Pick<Call, "identity" | "signal">): Call {
  // No connection has this id.
  const path = "groups/none/connections/none";
  return { method: "DELETE", path, identity, signal };
}

/** Returns the result of a `:send`. */
export function resultOf({ headers }: Reply): SendResult {
  return { duplicate: headers.has("x-oncewire-duplicate") };
}

function connectionStringOfHost(): string {
  if (typeof process === "undefined") return "";
  return process.env.ONCEWIRE_CONNECT ?? "";
}

/**
 * Returns the options for `fetch`, with `cache` if the runtime accepts that.
 * Throws if it refuses the method. `fetch` would throw the same, but there it
 * can't be told from a failure after sending.
 */
function optionsFor(url: string, method: string): RequestInit {
  // A redirect could turn a POST into a GET that succeeds.
  const options: RequestInit = { method, redirect: "manual" };
  const uncached: RequestInit = { ...options, cache: "no-store" };
  // A polyfill may provide only `fetch`.
  if (typeof Request === "undefined") return uncached;
  try {
    void new Request(url, uncached);
    return uncached;
  } catch {
    // workerd refuses `cache` with a compatibility date before 2024-11-11.
    void new Request(url, options);
    return options;
  }
}

/** Like `response.text()`, but reports each chunk, if the runtime has streams. */
async function textOf(
  response: Response,
  onChunk: (bytes: number) => void,
): Promise<string> {
  const reader = response.body?.getReader?.();
  if (!reader) return response.text();
  const decoder = new TextDecoder();
  let text = "";
  for (;;) {
    const { done, value } = await reader.read();
    if (done) return text + decoder.decode();
    text += decoder.decode(value, { stream: true });
    onChunk(value.length);
  }
}

function outcomeOf(response: Response, text: string): Outcome {
  const { ok, status, headers } = response;
  if (isForeignSuccess(response)) return foreignSetback(status);
  if (ok) return { status, headers, text };
  const refusal = refusalOf(response, text);
  if (hasNoRoute(status, refusal.body?.code)) return foreignSetback(status);
  const isTemporary =
    status === 408 || status === 429 || (status >= 500 && status !== 501);
  if (!isTemporary) return refusal;
  const { code, message } = refusal.body ?? {};
  return {
    problem: code ? `${message} (${status} ${code})` : `status ${status}`,
    mayHaveRun: status !== 429,
    retryAfterMs: (Number(headers.get("retry-after")) || 0) * 1_000,
  };
}

function foreignSetback(status: number): Setback {
  const problem = describeForeign(status);
  // nginx sends a 404 in place of a 502 if it lacks the error page.
  return { problem, mayHaveRun: true };
}

/** Whether `fetch` has sent nothing, and no attempt ever will. */
function isForbiddenByRuntime(error: any): boolean {
  // Deno lacks the permission.
  if (error?.name === "NotCapable") return true;
  return BLOCKED_PORT.test(error?.cause?.message ?? error?.message);
}

function setbackOf(error: any, method: string): Setback {
  const { code, syscall, message } = error?.cause ?? error ?? {};
  const hasNotConnected =
    syscall === "connect" ||
    NOT_SENT_CODES.includes(code) ||
    CERTIFICATE_CODE.test(code);
  // If a reused connection breaks, Bun sends a PUT or a DELETE again, and reports
  // only that it could not connect. Deno does so for all methods, but its errors
  // have no code, so they never count as not connected.
  const isFromBun = error?.code !== undefined;
  const mayBeRepeat = isFromBun && ["PUT", "DELETE"].includes(method);
  return {
    problem: message || code,
    cause: error,
    mayHaveRun: !hasNotConnected || mayBeRepeat,
  };
}

function isConclusive({ code, status }: RefusedError): boolean {
  return code !== NOT_A_GATEWAY && !INCONCLUSIVE_STATUSES.includes(status!);
}

/** Waits for a time, or until `signal` is aborted. */
async function pause(
  milliseconds: number,
  signal: AbortSignal | undefined,
): Promise<void> {
  if (signal?.aborted) return;
  const aborted = deferred();
  const onAbort = () => aborted.resolve();
  signal?.addEventListener("abort", onAbort);
  await within(milliseconds, aborted.promise);
  signal?.removeEventListener("abort", onAbort);
}
