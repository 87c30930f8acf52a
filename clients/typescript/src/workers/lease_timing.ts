/** How much of a lease may be gone, and when the worker must renew it. */
import { type Moment, msSince } from "../base/clock.js";
import type { Request } from "../requests/request.js";
import { LATE_SHARE } from "./credit.js";

/**
 * A lease is renewed this often within its duration, so that one late renewal
 * does not lose it.
 */
const RENEWALS_PER_LEASE = 3;

/**
 * A renewal does not wait for the ack of the one before, which may be behind
 * other jobs on a slow link. This many keep a lease for four times its length.
 */
const UNANSWERED_RENEWALS_MAX = 9;

/** A job begins only while less than this share of its lease may be gone. */
const BEGIN_SHARE = 1 / 2;

/**
 * After this many slow renewals in a row, a job begins with less than half of
 * its lease. On a slow link, it would otherwise be kept and never begin.
 */
const SLOW_RENEWALS_MAX = 2;

export class LeaseTiming {
  readonly lengthMs: number;
  /** The time from `#unhinderedSince` to the last renewal's ack, in leases. */
  unhinderedShare = 0;
  /**
   * True from a possible outage of the gateway until a renewal is prompt. An
   * outage extends leases, so a running job goes on until a renewal is refused.
   */
  mayBeExtended = false;
  /** The longest time between two ticks since the last prompt renewal. */
  blockedMs = 0;
  latestRenewal: Request | undefined;
  /** A moment that precedes the grant, or the last renewal that has succeeded. */
  #countedFrom: Moment;
  /**
   * When the job arrived, or a late renewal was answered. Until then, it may
   * only have waited for the link.
   */
  #unhinderedSince = performance.now();
  #unansweredRenewals = 0;
  /** When `#unansweredRenewals` was last 0. */
  #renewingSince = 0;
  /** How many renewals in a row have taken half of the lease or more. */
  #slowRenewals = 0;
  #tickedAt = Infinity;

  constructor(lengthMs: number, grantedAfter: Moment) {
    this.lengthMs = lengthMs;
    this.#countedFrom = grantedAfter;
  }

  /** The share of the lease that may be gone. */
  get spentShare(): number {
    return msSince(this.#countedFrom) / this.lengthMs;
  }

  get msUntilRenewal(): number {
    return this.#msUntil(1 / RENEWALS_PER_LEASE);
  }

  get msUntilEnd(): number {
    return this.#msUntil(1);
  }

  get hasTimeToBegin(): boolean {
    const share = this.#slowRenewals < SLOW_RENEWALS_MAX ? BEGIN_SHARE : 1;
    return this.#msUntil(share) > 0;
  }

  get isRenewing(): boolean {
    return this.#unansweredRenewals > 0;
  }

  /** The time after which a renewal without an answer is late. */
  get lateMs(): number {
    return LATE_SHARE * this.lengthMs;
  }

  get isRenewalLate(): boolean {
    if (!this.isRenewing) return false;
    return performance.now() - this.#renewingSince >= this.lateMs;
  }

  get mayAddRenewal(): boolean {
    if (!this.isRenewing) return true;
    if (this.#unansweredRenewals >= UNANSWERED_RENEWALS_MAX) return false;
    const sentAt = this.latestRenewal?.sentAt?.monotonic ?? Infinity;
    return performance.now() - sentAt >= this.lengthMs / RENEWALS_PER_LEASE;
  }

  onTick(): void {
    const now = performance.now();
    this.blockedMs = Math.max(this.blockedMs, now - this.#tickedAt);
    this.#tickedAt = now;
  }

  onRenewalAdded(): void {
    if (!this.isRenewing) this.#renewingSince = performance.now();
    this.#unansweredRenewals++;
  }

  onRenewalAnswered(): void {
    this.#unansweredRenewals--;
  }

  /** Notes a success. Call it before that renewal's `onRenewalAnswered`. */
  onRenewed(sentAt: Moment): void {
    const now = performance.now();
    if (this.isRenewalLate) this.#unhinderedSince = now;
    this.unhinderedShare = (now - this.#unhinderedSince) / this.lengthMs;
    this.#countedFrom = sentAt;
    if (this.#msUntil(BEGIN_SHARE) <= 0) {
      this.#slowRenewals++;
      return;
    }
    this.#slowRenewals = 0;
    this.mayBeExtended = false;
    this.blockedMs = 0;
  }

  /** The time until this share of the lease may be gone. */
  #msUntil(share: number): number {
    return share * this.lengthMs - msSince(this.#countedFrom);
  }
}
