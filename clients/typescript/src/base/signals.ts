/** The signals that stop a process. Only Node.js has them: see `node/signals.ts`. */

export interface Stoppable {
  /** How long the code after the worker may take before the process exits. */
  readonly cleanupMs: number;
  /**
   * Begins the grace time, or at a further call ends it. Resolves to false if a
   * job still runs after that. `isHandled` says that the application listens for
   * the signal too.
   */
  stop(isHandled: boolean): Promise<boolean>;
  /** Abandons the jobs that still run, because the process is about to exit. */
  abandon(): Promise<unknown>;
}

/** Stops `worker` on SIGTERM and SIGINT. Returns the function that undoes this. */
export function stopOnSignals(_worker: Stoppable): () => void {
  return () => {};
}

/** True once a signal has come after which the process is going to exit. */
export function isExiting(): boolean {
  return false;
}
