/**
 * What the page and its workers' threads share: the canned conversation, and
 * their messages to each other.
 */

export const QUESTION = "What happens if you die while you answer me?";

export const ANSWER = `I write this answer word by word, in a stream that lasts only as long as my lease on your question. \
If I am killed or frozen, the lease runs out, and the gateway ends the stream as stale. It gives the question to another worker, \
whose text replaces mine. Should I wake up and carry on, my words are refused. The end of a stream also completes its job, in \
the same step. So however often you try, exactly one answer is complete: this one.`;

/**
 * Longer than a lease and the pause before a retry, so that a frozen worker
 * wakes up during the next attempt.
 */
export const FREEZE_SECONDS = 6;

export type Command =
  | { type: "start"; url: string; queue: string; name: string }
  | { type: "freeze" };

export interface Report {
  state: "idle" | "writing" | "frozen" | "failed";
  /** A sentence about what the worker does, or did last. */
  note: string;
}

export function answerGroup(queue: string): string {
  return `${queue}-answer`;
}
