/** Talks to the admin API. The key stays in this tab's session storage, and leaves it only in a header. */

const KEY = "oncewire/admin-key";
const ANSWER_WAIT_MS = 15_000;

/** Sends `locked` with the error when the key is refused, and `trouble` with a message, which is empty when all is well. */
export const news = new EventTarget();

/** What is wrong with each poll that fails. */
const troubles = new Map();
let isPaused = false;

export function setPaused(paused) {
  isPaused = paused;
}

export function hasKey() {
  return sessionStorage.getItem(KEY) !== null;
}

export function setKey(key) {
  if (key) sessionStorage.setItem(KEY, key);
  else sessionStorage.removeItem(KEY);
}

/** The answer's JSON. Throws an error with the API's `code` and message. */
export async function ask(path, { method = "GET", signal } = {}) {
  let response, text;
  try {
    response = await fetch(`api/${path}`, {
      method,
      headers: hasKey() ? { authorization: `Bearer ${sessionStorage.getItem(KEY)}` } : {},
      signal: AbortSignal.any([AbortSignal.timeout(ANSWER_WAIT_MS), signal].filter(Boolean)),
    });
    text = await response.text();
  } catch {
    throw new Error("The gateway does not answer.");
  }
  const body = response.headers.get("content-type") === "application/json" ? JSON.parse(text) : {};
  if (response.ok) return body;
  throw Object.assign(new Error(body.message ?? `The gateway answers with status ${response.status}.`), { code: body.code });
}

/**
 * Shows the answer again and again until `signal` aborts. After the first answer it rests while the page is paused or hidden.
 * `refused` is called for a request that can never succeed.
 */
export async function poll(path, show, { signal, pauseMs = 2000, refused }) {
  const id = Symbol(path);
  signal.addEventListener("abort", () => setTrouble(id));
  let isFirst = true;
  while (!signal.aborted) {
    if (isFirst || !(isPaused || document.hidden)) {
      const { answer, error } = await ask(path, { signal }).then((answer) => ({ answer }), (error) => ({ error }));
      if (signal.aborted) return;
      if (["unauthorized", "off", "forbidden"].includes(error?.code)) return tell("locked", error);
      const isFinal = refused && ["not_found", "bad_request"].includes(error?.code);
      setTrouble(id, isFinal ? undefined : error?.message);
      if (isFinal) return refused(error);
      if (answer) show(answer);
      isFirst &&= !answer;
    }
    await new Promise((resolve) => setTimeout(resolve, pauseMs));
  }
}

function setTrouble(id, message) {
  if (message) troubles.set(id, message);
  else troubles.delete(id);
  tell("trouble", [...troubles.values()][0] ?? "");
}

function tell(type, detail) {
  news.dispatchEvent(new CustomEvent(type, { detail }));
}
