/**
 * Stops workers on SIGTERM and SIGINT. A listener keeps Node.js from ending the
 * process, so this module exits once the workers have stopped, unless the
 * application listens too.
 */
import type { Stoppable } from "../signals.js";

const EXIT_CODES = { SIGINT: 130, SIGTERM: 143 };

type Signal = keyof typeof EXIT_CODES;

/** How long the code after `work` may take before the process exits. */
const CLEANUP_MS = 5_000;

/** All workers share one listener, so that any other is the application's. */
const workers = new Set<Stoppable>();

/** See `../signals.ts`. */
export function stopOnSignals(worker: Stoppable): () => void {
  if (workers.size === 0) {
    // A listener that was added with `once` is gone by the time later ones run.
    process.prependListener("SIGINT", onSignal);
    process.prependListener("SIGTERM", onSignal);
  }
  workers.add(worker);
  return () => {
    workers.delete(worker);
    if (workers.size > 0) return;
    process.off("SIGINT", onSignal);
    process.off("SIGTERM", onSignal);
  };
}

async function onSignal(name: NodeJS.Signals): Promise<void> {
  const isOnlyListener = process.listenerCount(name) === 1;
  const stopped = await Promise.all([...workers].map((one) => one.stop()));
  if (!isOnlyListener) return;

  const exit = async () => {
    await Promise.all([...workers].map((one) => one.abandon()));
    process.exit(EXIT_CODES[name as Signal]);
  };
  if (stopped.includes(false)) await exit();
  else setTimeout(exit, CLEANUP_MS).unref();
}
