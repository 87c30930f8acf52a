/** Waits for conditions. Timeouts only guard against hangs: no test depends on timing. */
import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";

export { sleep };

/** Returns `defaultMs`, unless `ONCEWIRE_TEST_TIMEOUT_SECONDS` replaces it, so that a wait in vain fails sooner. */
export function hangTimeoutMs(defaultMs) {
  const text = process.env.ONCEWIRE_TEST_TIMEOUT_SECONDS;
  if (text === undefined) return defaultMs;
  if (!/^\d+$/.test(text) || Number(text) === 0) {
    throw new Error(
      `ONCEWIRE_TEST_TIMEOUT_SECONDS must be a positive integer, not "${text}"`,
    );
  }
  return Number(text) * 1_000;
}

/** The default timeout of a wait. It must be enough for an unoptimised gateway on a busy machine. */
export const PATIENCE_MS = hangTimeoutMs(180_000);

/** Timeouts are counted in timer ticks, so that a stall of the whole machine does not use them up. */
const TURN_MS = 100;

const PAUSE_MS_MIN = 5;

/** The promise's value, or a failure that says what was awaited. */
export async function within(what, promise, timeoutMs = PATIENCE_MS) {
  let timer;
  const late = new Promise((_, reject) => {
    let turns = Math.ceil(timeoutMs / TURN_MS);
    timer = setInterval(() => {
      if (--turns <= 0)
        reject(new assert.AssertionError({ message: `timed out: ${what}` }));
    }, TURN_MS);
  });
  try {
    return await Promise.race([promise, late]);
  } finally {
    clearInterval(timer);
  }
}

/**
 * Waits until `condition()` is truthy, and returns its value. Many conditions ask a gateway or a browser, so the
 * pause between two attempts grows to a tenth of the time already waited.
 */
export async function until(what, condition, timeoutMs = PATIENCE_MS) {
  for (let waited = 0; ;) {
    const value = await condition();
    if (value) return value;
    if (waited >= timeoutMs) assert.fail(`timed out: ${what}`);
    const before = Date.now();
    await sleep(Math.min(Math.max(waited / 10, PAUSE_MS_MIN), TURN_MS));
    waited += Math.min(Math.max(Date.now() - before, 1), TURN_MS);
  }
}

/** Runs `work(item)` for all items, at most `width` at a time; the first failure ends it. */
export async function inParallel(items, width, work) {
  const queue = items[Symbol.iterator]();
  let failed = false;
  const lanes = Array.from({ length: width }, async () => {
    for (const item of queue) {
      if (failed) return;
      try {
        await work(item);
      } catch (error) {
        failed = true;
        throw error;
      }
    }
  });
  await Promise.all(lanes);
}
