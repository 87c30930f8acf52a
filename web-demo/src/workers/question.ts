/**
 * One question: its subscription, two workers, and the reader of their answers.
 */
import { OncewireClient, type StreamText } from "oncewire-client";

import { createQueue } from "../gateway.js";
import { answerGroup, QUESTION } from "./script.js";
import { Supervisor } from "./supervisor.js";

export const WORKER_NAMES = ["Worker A", "Worker B"];

export class Question {
  workers: Supervisor[] = [];
  /**
   * The latest state of each stream that the reader has seen, in order. Only
   * the gateway's messages change it.
   */
  readonly attempts: StreamText[] = [];
  #failure: string | undefined;
  #reader: OncewireClient | undefined;

  /**
   * Asks the question. The reader stays until `stop`, so that it would also see
   * a second answer.
   */
  constructor(private readonly onChange: () => void) {
    this.#ask().catch((error: Error) => {
      this.#failure = error.message;
      onChange();
    });
  }

  /** The reason why an answer may never come. */
  get failure(): string | undefined {
    return (
      this.#failure ??
      this.workers.find(({ state }) => state === "failed")?.note
    );
  }

  stop(): void {
    for (const worker of this.workers) worker.stop();
    void this.#reader?.close();
  }

  async #ask(): Promise<void> {
    const queue = await createQueue();
    const reader = new OncewireClient({ getUrl: () => queue.url });
    this.#reader = reader;
    reader.on("gap", () => {
      this.#failure ??= "the reader may have missed the answer";
      this.onChange();
    });
    this.workers = WORKER_NAMES.map(
      (name) => new Supervisor(name, queue, this.onChange),
    );
    this.onChange();
    const answers = reader.group(answerGroup(queue.name));
    await reader.start();
    await answers.ready;
    await reader.publish(queue.name, { text: QUESTION });
    for await (const stream of answers.streams()) {
      this.attempts[stream.attempt - 1] = stream;
      this.onChange();
    }
  }
}
