/** The signals that stop a process. Only Node.js has them: see `node/signals.ts`. */

export interface Stoppable {
  /**
   * Begins the grace time, or at a further call ends it. Resolves to false if a
   * handler still runs after that.
   */
  stop(): Promise<boolean>;
  /** Abandons the jobs that still run, because the process is about to exit. */
  abandon(): Promise<unknown>;
}

/** Stops `worker` on SIGTERM and SIGINT. Returns the function that undoes this. */
export function stopOnSignals(_worker: Stoppable): () => void {
  return () => {};
}
