/** The client of the admin API. The key is kept in this tab's session storage, and is sent only in a header. */

const STORAGE_KEY = "oncewire/admin-key";
const RESPONSE_TIMEOUT_MS = 15_000;
const DENIED_CODES = [
  "Error.Unauthorized",
  "Error.Admin.Disabled",
  "Error.Forbidden",
];
/** The codes of errors that the same request would get again. */
const PERMANENT_CODES = [
  "Error.BadRequest",
  "Error.NotFound",
  "Error.Connection.NotExisted",
  "Error.Subscription.NotExisted",
  "Error.Subscription.MessagesLost",
];
/** The page's own messages for errors whose advice is meant for callers of the REST API. */
const MESSAGES = {
  "Error.Subscription.MessagesLost":
    "Some of these messages are lost. Restore a backup, or give the lost messages up.",
};

/**
 * Dispatches `denied` with the error when access is refused, `change` after each change, and `outage` with a warning while a
 * poll fails. That warning is null once all polls succeed again.
 */
export const apiEvents = new EventTarget();

/** The error message of each poll that is currently failing. */
const pollErrors = new Map();
let isPaused = false;
let changeCount = 0;

export function setPaused(paused) {
  isPaused = paused;
}

export function hasKey() {
  return sessionStorage.getItem(STORAGE_KEY) !== null;
}

export function setKey(key) {
  if (key) sessionStorage.setItem(STORAGE_KEY, key);
  else sessionStorage.removeItem(STORAGE_KEY);
}

/** Sends a request, with `body` as JSON, and returns the response's JSON body. Throws an error with the API's `code` and message. */
async function request(path, { method = "GET", body, signal } = {}) {
  const headers = body ? { "content-type": "application/json" } : {};
  if (hasKey())
    headers.authorization = `Bearer ${sessionStorage.getItem(STORAGE_KEY)}`;
  // A replay or a purge takes as long as the backlog needs, and stops halfway if its request is aborted.
  const timeout = method !== "POST" && AbortSignal.timeout(RESPONSE_TIMEOUT_MS);
  let response, text;
  try {
    response = await fetch(`api/${path}`, {
      method,
      headers,
      body: JSON.stringify(body),
      signal: AbortSignal.any([timeout, signal].filter(Boolean)),
    });
    text = await response.text();
  } catch {
    throw new Error("The gateway is not responding.");
  }
  const json =
    response.headers.get("content-type") === "application/json"
      ? JSON.parse(text)
      : {};
  if (response.ok) return json;
  const message =
    MESSAGES[json.code] ??
    json.message ??
    `The gateway responded with status ${response.status}.`;
  throw Object.assign(new Error(message), { code: json.code });
}

/** Sends a request that changes something. Then all polls fetch fresh figures, also after a failure, which may be partial. */
export async function change(method, path, body) {
  try {
    return await request(path, { method, body });
  } finally {
    changeCount++;
    dispatch("change");
  }
}

/**
 * Requests `path` repeatedly and passes each body to `onResponse`, until `signal` aborts. While the page is paused or hidden,
 * it fetches only the first response, and one after each change or outage. If the request can never succeed, it calls
 * `onPermanentError` and stops.
 */
export async function poll(
  path,
  onResponse,
  { signal, intervalMs = 2000, isPausable = true, onPermanentError },
) {
  const id = Symbol(path);
  signal.addEventListener("abort", () => setPollError(id));
  let changesShown;
  while (!signal.aborted) {
    const changesBefore = changeCount;
    const isResting = (isPaused && isPausable) || document.hidden;
    const isOutdated = changesShown !== changeCount || pollErrors.has(id);
    if (!isResting || isOutdated) {
      const { body, error } = await request(path, { signal }).then(
        (body) => ({ body }),
        (error) => ({ error }),
      );
      if (signal.aborted) return;
      if (DENIED_CODES.includes(error?.code)) return dispatch("denied", error);
      const isPermanent =
        onPermanentError && PERMANENT_CODES.includes(error?.code);
      setPollError(id, isPermanent ? undefined : error?.message);
      if (isPermanent) return onPermanentError(error);
      if (body) {
        onResponse(body);
        changesShown = changesBefore;
      }
    }
    if (changesBefore === changeCount) await sleepUntilChange(intervalMs);
  }
}

function sleepUntilChange(timeoutMs) {
  return new Promise((resolve) => {
    function wake() {
      apiEvents.removeEventListener("change", wake);
      resolve();
    }
    apiEvents.addEventListener("change", wake);
    setTimeout(wake, timeoutMs);
  });
}

function setPollError(id, message) {
  if (message) pollErrors.set(id, message);
  else pollErrors.delete(id);
  const [first] = pollErrors.values();
  dispatch(
    "outage",
    first ? `${first} The data shown may be out of date. Retrying…` : null,
  );
}

function dispatch(type, detail) {
  apiEvents.dispatchEvent(new CustomEvent(type, { detail }));
}
