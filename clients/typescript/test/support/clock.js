/**
 * Stops `performance.now` for the rest of test `t`, which must run alone. Timers go on, so a client works as usual,
 * but sees only the time that the returned function adds.
 */
export function stopClock(t) {
  let now = Math.ceil(performance.now());
  performance.now = () => now;
  t.after(() => delete performance.now);
  return (seconds) => void (now += seconds * 1_000);
}
