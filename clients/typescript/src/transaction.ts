/** Collects the parts of a transaction, and commits them. */
import { checkOptions } from "./base/arguments.js";
import { ignore } from "./base/async.js";
import { OutcomeUnknownError } from "./base/errors.js";
import type { Inbox, Message } from "./groups/inbox.js";
import type { PublishResult, Transaction } from "./options.js";
import type { Request, SubmitOptions } from "./requests/request.js";
import { publishResult, toPublish } from "./translator.js";
import type { Upstream } from "./wire/frames.js";
import type { AbandonOptions, Job, Lease } from "./workers/lease.js";
import type { Subscriptions } from "./workers/subscriptions.js";

export interface Draft {
  readonly frame: Upstream & { type: "transaction" };
  /** The leases of the jobs that it settles, in the order of `frame.settle`. */
  readonly leases: Lease[];
  /** The message that it acknowledges. */
  message?: Message;
}

/** Returns an empty draft, and the methods with which the application fills it. */
export function newDraft(subscriptions: Subscriptions): {
  draft: Draft;
  transaction: Transaction;
} {
  const draft: Draft = {
    frame: { type: "transaction", messages: [], settle: [] },
    leases: [],
  };
  function settle(
    job: Job,
    outcome: "complete" | "abandon" | "release" | "deadLetter",
    options?: AbandonOptions,
  ): void {
    const lease = subscriptions.leaseOf(job);
    draft.leases.push(lease);
    draft.frame.settle.push(lease.settlement(outcome, options));
  }
  const transaction: Transaction = {
    publish(group, data, options = {}) {
      checkOptions(options, ["id", "metadata", "noEcho", "ttlSeconds"]);
      draft.frame.messages.push(toPublish(group, data, options));
    },
    processed(message) {
      if (draft.message) {
        throw new TypeError("a transaction has at most one input");
      }
      draft.message = message;
    },
    complete: (job) => settle(job, "complete"),
    abandon: (job, options) => settle(job, "abandon", options),
    release: (job, options) => settle(job, "release", options),
    deadLetter: (job, options) => settle(job, "deadLetter", options),
  };
  return { draft, transaction };
}

/** Sends a draft with `submit`, once all messages before its input are processed. */
export async function commit(
  { frame, leases, message }: Draft,
  state: unknown,
  inbox: Inbox,
  submit: (frame: Upstream, options: SubmitOptions) => Request,
): Promise<PublishResult> {
  if (message && frame.messages.length + frame.settle.length === 0) {
    await message.processed({ state });
    return { duplicate: false };
  }

  const input = message && inbox.reserve(message);
  try {
    const turn = input && inbox.waitForTurn(input);
    if (turn) await turn;
    // The gateway can't acknowledge the input of a lost session. The request is
    // stored with the input's watermark, so the client skips the input instead.
    if (input && inbox.isCurrent(input)) frame.sequenceId = input.sequenceId;
    const request = submit(frame, {
      state,
      input: message && { group: message.group, watermark: message.watermark },
      isUrgent: leases.length > 0,
    });
    for (const [index, { outcome }] of frame.settle.entries()) {
      leases[index]?.settleBy(request, outcome).catch(ignore);
    }
    return publishResult(await request.result.promise);
  } catch (error) {
    // A second attempt could double the effect.
    if (message && error instanceof OutcomeUnknownError) {
      inbox.onCommitted(message.watermark);
    }
    throw error;
  } finally {
    if (input) input.isInTransaction = false;
  }
}
