/**
 * Looks for new rights when a request is forbidden. A join then gets a second
 * try. A publish fails at once, since later ones may have passed it. Also repeats
 * a join or a leave that was undone before its ack.
 */
import type { Renewal } from "../link/renewal.js";
import { CHECK_INTERVAL_MS } from "../link/renewal_schedule.js";
import { areOpposite, groupOf, type Request } from "../requests/request.js";
import type { Requests } from "../requests/requests.js";
import type { Response } from "../wire/frames.js";
import type { Groups } from "./groups.js";

/** A refusal stands after this many checks for new rights have failed. */
const CHECKS_MAX = 3;

/** Beyond this many refused groups, the oldest is forgotten. */
const GROUPS_MAX = 1_000;

export class JoinRetries {
  readonly #requests: Requests;
  readonly #groups: Groups;
  readonly #renewal: Renewal;
  /** The refusals that wait for a check. */
  readonly #held = new Map<Request, Response>();
  readonly #retried = new WeakSet<Request>();
  /**
   * When the last check for a group has ended, by `performance.now`, unless a
   * join has succeeded since. The oldest is first.
   */
  readonly #checkedAt = new Map<string, number>();

  constructor(requests: Requests, groups: Groups, renewal: Renewal) {
    this.#requests = requests;
    this.#groups = groups;
    this.#renewal = renewal;
  }

  /** Returns true if the ack is not the request's outcome, or not yet. */
  intercept(request: Request, response: Response): boolean {
    const { frame } = request;
    if (frame.type === "leaveGroup") {
      for (const [join, refusal] of this.#held) {
        const isUndone = this.#oppositesAfter(join).includes(request);
        if (isUndone) this.#requests.finish(join, refusal);
      }
    }
    const isForbidden = response.error?.name === "Forbidden";
    const isPublish =
      frame.type === "sendToGroup" || frame.type === "transaction";
    if (isForbidden && isPublish) void this.#renewal.check(request.id);
    if (frame.type !== "joinGroup" && frame.type !== "leaveGroup") return false;

    const isJoin = frame.type === "joinGroup";
    if (!response.error && !response.duplicate) {
      this.#renewal.setMember(frame.group, isJoin);
      if (isJoin) this.#checkedAt.delete(frame.group);
    }
    if (this.#oppositesAfter(request).length > 0) return false;
    // It took effect on an earlier socket. A renewal has undone it since, or the
    // retry of an earlier request whose refusal was lost with that socket.
    if (response.duplicate && this.#renewal.isMember(frame.group) === !isJoin) {
      this.#requests.repeat(request);
      return true;
    }
    const mayGetRight =
      isJoin &&
      isForbidden &&
      this.#renewal.rights !== undefined &&
      // A new session has a new token.
      !request.isRejoin &&
      !this.#retried.has(request) &&
      !this.#groups.needsNoRight(frame.group, request);
    if (mayGetRight) void this.#retry(request, response);
    return mayGetRight;
  }

  async #retry(join: Request, refusal: Response): Promise<void> {
    const { rights } = this.#renewal;
    this.#retried.add(join);
    this.#held.set(join, refusal);
    this.#requests.hold(join);
    const group = groupOf(join)!;
    const checkedAt = this.#checkedAt.get(group) ?? -Infinity;
    const isRepeat = performance.now() - checkedAt < CHECK_INTERVAL_MS;
    let isChecked = await this.#renewal.check(join.id, !isRepeat);
    for (let count = 1; !isChecked && count < CHECKS_MAX; count++) {
      if (this.#renewal.rights !== rights) break;
      isChecked = await this.#renewal.check();
    }
    this.#noteCheck(group);
    this.#held.delete(join);
    const isUndone = this.#oppositesAfter(join).length > 0;
    if (this.#renewal.rights === rights || isUndone) {
      this.#requests.finish(join, refusal);
    } else {
      this.#requests.repeat(join);
    }
  }

  #noteCheck(group: string): void {
    this.#checkedAt.delete(group);
    this.#checkedAt.set(group, performance.now());
    if (this.#checkedAt.size <= GROUPS_MAX) return;
    const [oldest] = this.#checkedAt.keys();
    this.#checkedAt.delete(oldest!);
  }

  /** A second try must not overtake these. */
  #oppositesAfter(request: Request): Request[] {
    const { outstanding } = this.#requests;
    const later = outstanding.slice(outstanding.indexOf(request));
    return later.filter((other) => areOpposite(other, request));
  }
}
