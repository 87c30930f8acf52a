/** Runs one worker's thread, and starts another some time after a kill. */
import type { Queue } from "../gateway.js";
import type { Command, Report } from "./script.js";

const RESTART_SECONDS = 6;

export class Supervisor {
  state: Report["state"] | "starting" | "killed" = "starting";
  note = "";
  #thread: Worker | undefined;
  #restartTimer: ReturnType<typeof setTimeout> | undefined;

  constructor(
    readonly name: string,
    private readonly queue: Queue,
    private readonly onChange: () => void,
  ) {
    this.#start();
  }

  /**
   * Ends the thread between two instructions. Its client gets no chance to tell
   * the gateway.
   */
  kill(): void {
    this.stop();
    this.#restartTimer = setTimeout(
      () => this.#start(),
      RESTART_SECONDS * 1_000,
    );
    this.#set(
      "killed",
      `Its thread is gone. A new one starts after ${RESTART_SECONDS} s.`,
    );
  }

  freeze(): void {
    this.#send({ type: "freeze" });
  }

  stop(): void {
    clearTimeout(this.#restartTimer);
    this.#thread?.terminate();
    this.#thread = undefined;
  }

  #start(): void {
    const thread = new Worker(new URL("./thread.ts", import.meta.url), {
      type: "module",
    });
    this.#thread = thread;
    thread.addEventListener("message", ({ data }: MessageEvent<Report>) => {
      if (this.#thread === thread) this.#set(data.state, data.note);
    });
    thread.addEventListener("error", () =>
      this.#set("failed", "its thread could not run"),
    );
    this.#send({
      type: "start",
      url: this.queue.url,
      queue: this.queue.name,
      name: this.name,
    });
    this.#set("starting", "It connects to the gateway.");
  }

  #send(command: Command): void {
    this.#thread?.postMessage(command);
  }

  #set(state: Supervisor["state"], note: string): void {
    this.state = state;
    this.note = note;
    this.onChange();
  }
}
