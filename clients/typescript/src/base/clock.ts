/**
 * Measures time on two clocks, and believes the one that has advanced more: the
 * monotonic one stands still while the machine sleeps, and the wall clock can
 * be set back.
 */

export interface Moment {
  readonly monotonic: number;
  readonly wall: number;
}

/** Precedes every other moment. */
export const LONG_AGO: Moment = { monotonic: -Infinity, wall: -Infinity };

export function now(): Moment {
  return { monotonic: performance.now(), wall: Date.now() };
}

export function msSince({ monotonic, wall }: Moment): number {
  return Math.max(performance.now() - monotonic, Date.now() - wall);
}
