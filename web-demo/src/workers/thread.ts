/**
 * A worker that answers a subscription's jobs. It runs in a thread of its own,
 * which the page can kill at any moment.
 */
import { type Job, OncewireClient, RefusedError } from "oncewire-client";

import {
  ANSWER,
  answerGroup,
  type Command,
  FREEZE_SECONDS,
  type Report,
} from "./script.js";

const WORD_INTERVAL_MS = 100;
const WORDS = ANSWER.split(/(?<=\s)/);

let shouldFreeze = false;

addEventListener("message", ({ data: command }: MessageEvent<Command>) => {
  if (command.type === "freeze") {
    shouldFreeze = true;
  } else {
    work(command.url, command.queue, command.name).catch((error: Error) =>
      report("failed", error.message),
    );
  }
});

async function work(url: string, queue: string, name: string): Promise<void> {
  const client = new OncewireClient({ getUrl: () => url });
  client.on("error", (error) => {
    // After a freeze, the page shows this refusal itself.
    const isStale = error instanceof RefusedError && error.code === "Stale";
    if (!isStale) console.error(error);
  });
  await client.start();
  report("idle", "It waits for a job.");
  while (true) {
    const jobs = client.subscribe(queue, { worker: name });
    for await (const job of jobs) {
      // A frozen worker keeps its socket. If it stayed subscribed, the retry
      // could go to it again.
      await jobs.close();
      try {
        await answer(client, job, name);
        report("idle", "It completed the job.");
      } catch (error) {
        // The end of the stream has given the job back.
        report(
          "idle",
          error instanceof RefusedError
            ? `Its next word was refused: ${error.code}.`
            : "It lost its session.",
        );
      }
    }
  }
}

async function answer(
  client: OncewireClient,
  job: Job,
  name: string,
): Promise<void> {
  shouldFreeze = false;
  const stream = await client.openStream(answerGroup(job.subscription), {
    id: "answer",
    job,
    metadata: { worker: name },
  });
  for (const [index, text] of WORDS.entries()) {
    await new Promise((resolve) => setTimeout(resolve, WORD_INTERVAL_MS));
    if (shouldFreeze) freeze();
    await stream.write({ text });
    report("writing", `It has written ${index + 1} of ${WORDS.length} words.`);
  }
  await stream.end();
}

/**
 * Blocks the thread, as a long pause of a garbage collector would. The client
 * can neither renew the lease nor learn of its end.
 */
function freeze(): void {
  shouldFreeze = false;
  report("frozen", "Its socket is open, but it does nothing.");
  const end = performance.now() + FREEZE_SECONDS * 1_000;
  // A thread can sleep only on shared memory, which this page does not have.
  while (performance.now() < end);
}

function report(state: Report["state"], note: string): void {
  postMessage({ state, note } satisfies Report);
}
