/** Collects the parts of a transaction. */
import type { Upstream } from "./frames.js";
import type { Message } from "./inbox.js";
import type { AbandonOptions, Job, Lease } from "./lease.js";
import type { Transaction } from "./options.js";
import type { Subscriptions } from "./subscriptions.js";
import type { Translator } from "./translator.js";

export interface Draft {
  readonly frame: Upstream & { type: "transaction" };
  /** The leases of the jobs that it settles. */
  readonly leases: Lease[];
  /** The message that it acknowledges. */
  message?: Message;
}

/** Returns an empty draft, and the methods with which the application fills it. */
export function newDraft(
  translator: Translator,
  subscriptions: Subscriptions,
): { draft: Draft; transaction: Transaction } {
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
      draft.frame.messages.push(translator.toPublish(group, data, options));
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
