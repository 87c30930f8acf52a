/** The texts that workers write, and the check of what a reader gets. This file also runs in the browser. */

/** Few, because a browser opens only six connections to a host. Answers that share a group interleave. */
export const GROUPS = ["answers.0", "answers.1", "answers.2", "answers.3"];

const WORDS = [
  "the ",
  "answer ",
  "ü",
  "\n\n",
  "data: ",
  '"quoted" ',
  "\\",
  "🙂",
  "漢字",
  "\r",
  " ",
];

export const groupOf = (job) => GROUPS[job % GROUPS.length];

/** Every tenth answer has `partsMax` parts. The other sizes are spread evenly over the orders of magnitude. */
export function sizeOf(job, partsMax) {
  return job % 10 === 0
    ? partsMax
    : Math.floor(partsMax ** ((job * 0.618_033_988_75) % 1));
}

/** Attempts share a stream id but differ in their text, so that a part of an overtaken worker is recognised. */
export function partOf(job, attempt, number) {
  if (number === 1) return `${attempt}: `;
  return `${WORDS[(job + number * 7) % WORDS.length]}${(job + attempt * 101 + number) % 997}`;
}

/** The streams that one reader has got. `add` throws at the first message that breaks a guarantee. */
export class Transcript {
  /** Each has `job`, `attempt` (0 without parts), `parts`, and later `end`. In the order of their first messages. */
  streams = [];
  /** The open streams, by job. */
  open = new Map();
  /** The complete streams, by job. */
  complete = new Map();
  /** The groups whose last message, which is no stream, has arrived. */
  finished = new Set();
  #attempts = new Map();

  constructor(partsMax) {
    this.partsMax = partsMax;
  }

  /** Takes a JSON message of a group. */
  add({ group, data, stream: part }) {
    if (!part) return void this.finished.add(group);
    const job = Number(part.streamId);
    const expect = (isTrue, problem) => {
      if (!isTrue)
        throw new Error(
          `${problem}: ${JSON.stringify({ group, data, part, before: this.open.get(job) })}`,
        );
    };
    expect(group === groupOf(job), "a part is in the wrong group");
    expect(
      !this.complete.has(job),
      "a message follows the job's complete stream",
    );
    if (!this.open.has(job)) {
      this.streams.push({ job, attempt: 0, parts: 0 });
      this.open.set(job, this.streams.at(-1));
    }
    const stream = this.open.get(job);
    expect(
      part.streamSequenceId === stream.parts + 1,
      "a gap, a repeat, or an attempt that began before the last had ended",
    );
    if (part.endOfStream) {
      stream.end = part.error?.name ?? "complete";
      expect(
        stream.end === "Stale" || stream.end === "complete",
        "an unexpected error",
      );
      expect(
        stream.end === "Stale" || stream.parts === sizeOf(job, this.partsMax),
        "a complete answer is cut",
      );
      this.open.delete(job);
      if (stream.end === "complete") this.complete.set(job, stream);
      return;
    }
    if (stream.parts === 0) {
      stream.attempt = parseInt(data);
      expect(
        stream.attempt > (this.#attempts.get(job) ?? 0),
        "attempts are out of order",
      );
      this.#attempts.set(job, stream.attempt);
    }
    let text = "";
    for (let count = part.parts ?? 1; count > 0; count--)
      text += partOf(job, stream.attempt, ++stream.parts);
    expect(data === text, "the text differs");
  }
}
