/**
 * Publishes values with the option `latest`, so that none overtakes another.
 *
 * For each group, one value is being sent, and at most one waits. A value whose
 * call has failed may still be on its way, for example in a proxy's buffer. So
 * before the next message, an `idleCall` takes the failed call's request id. The
 * old value either has been published by then, or never will be.
 */
import { deferred, type Deferred, ignore } from "../base/async.js";
import { OutcomeUnknownError, RefusedError } from "../base/errors.js";
import { unlessAborted } from "./abort.js";
import { UnavailableError } from "./errors.js";
import type { SendResult } from "./options.js";
import { type Call, idleCall, type Rest, resultOf } from "./rest.js";
import { isWorkerd } from "./workerd.js";

/** Beyond this many groups, the oldest failed call is forgotten. */
const DOUBTS_MAX = 10_000;

/** The gateway's status for a request that is too old to be executed. */
const EXPIRED = 412;

interface Value {
  call: Call;
  result: Deferred<SendResult>;
  /** Resolves when the group's earlier ordinary messages have their outcomes. */
  earlier: Promise<void> | undefined;
}

interface Turn {
  sent: Value;
  waiting?: Value;
}

export class LatestValues {
  readonly #rest: Rest;
  /** Has a group only while a value is being sent to it. */
  readonly #turns = new Map<string, Turn>();
  /** For each group, the end of the ordinary messages that are under way. */
  readonly #ordinary = new Map<string, Promise<void>>();
  /** The identity of each group's failed call, if that call may still run. */
  readonly #doubts = new Map<string, Call["identity"]>();

  constructor(rest: Rest) {
    this.#rest = rest;
  }

  async publish(group: string, call: Call): Promise<SendResult> {
    call.signal?.throwIfAborted();
    if (isWorkerd()) return this.#send(group, call);
    const earlier = this.#ordinary.get(group);
    const value = { call, result: deferred<SendResult>(), earlier };
    const turn = this.#turns.get(group);
    if (turn) {
      turn.waiting?.result.resolve({ duplicate: false, dropped: true });
      turn.waiting = value;
    } else {
      void this.#sendAll(group, value);
    }
    return unlessAborted(value.result.promise, call.signal);
  }

  /**
   * Sends an ordinary message after the group's present values, and before its
   * later ones. Otherwise, a late "90 %" could follow "done", or the next task's
   * "0 %" precede it.
   */
  publishBehind(group: string, call: Call): Promise<SendResult> {
    const result = this.#sendBehind(group, call);
    if (isWorkerd()) return result;
    const all = [this.#ordinary.get(group), result];
    const ended = Promise.allSettled(all).then(ignore);
    this.#ordinary.set(group, ended);
    void ended.then(() => {
      if (this.#ordinary.get(group) === ended) this.#ordinary.delete(group);
    });
    return result;
  }

  async #sendBehind(group: string, call: Call): Promise<SendResult> {
    const turn = this.#turns.get(group);
    if (turn) {
      const results = [turn.sent.result.promise, turn.waiting?.result.promise];
      await unlessAborted(Promise.allSettled(results), call.signal);
    }
    if (this.#doubts.has(group)) await this.#endDoubt(group, call.signal);
    return resultOf(await this.#rest.send(call));
  }

  async #sendAll(group: string, first: Value): Promise<void> {
    let value: Value | undefined = first;
    while (value) {
      const turn: Turn = { sent: value };
      this.#turns.set(group, turn);
      const { call, earlier, result } = value;
      await this.#send(group, call, earlier).then(
        result.resolve,
        result.reject,
      );
      value = turn.waiting;
    }
    this.#turns.delete(group);
  }

  async #send(
    group: string,
    call: Call,
    earlier?: Promise<void>,
  ): Promise<SendResult> {
    if (earlier) await unlessAborted(earlier, call.signal);
    call.signal?.throwIfAborted();
    await this.#endDoubt(group, call.signal);
    let identity: Call["identity"];
    const onAttempt = (used: Call["identity"]) => {
      identity = used;
    };
    try {
      return resultOf(await this.#rest.send({ ...call, onAttempt }));
    } catch (error) {
      const hasNotRun =
        error instanceof RefusedError || error instanceof UnavailableError;
      if (identity && !hasNotRun) this.#noteDoubt(group, identity);
      throw error;
    }
  }

  #noteDoubt(group: string, identity: Call["identity"]): void {
    this.#doubts.set(group, identity);
    if (this.#doubts.size <= DOUBTS_MAX) return;
    const [oldest] = this.#doubts.keys();
    this.#doubts.delete(oldest!);
  }

  /** Resolves once the group's failed call can no longer take effect. */
  async #endDoubt(group: string, signal?: AbortSignal): Promise<void> {
    const identity = this.#doubts.get(group);
    if (!identity) return;
    try {
      await this.#rest.send(idleCall({ identity, signal }));
    } catch (error) {
      if (!provesIdSpent(error)) throw asUnsent(error);
    }
    // Another call may have ended this doubt, and a newer value failed since.
    if (this.#doubts.get(group) === identity) this.#doubts.delete(group);
  }
}

/** Whether the gateway said that the request id is already used, or too old. */
function provesIdSpent(error: unknown): boolean {
  if (error instanceof RefusedError) return true;
  const cause = error instanceof OutcomeUnknownError ? error.cause : undefined;
  return cause instanceof RefusedError && cause.status === EXPIRED;
}

/** The caller's own value was not sent, so its outcome is known. */
function asUnsent(error: unknown): unknown {
  if (!(error instanceof OutcomeUnknownError)) return error;
  if (error.cause instanceof RefusedError) return error.cause;
  const message = `not sent, because an earlier value may still be on its way: ${error.message}`;
  return new UnavailableError(message, { cause: error.cause });
}
