/**
 * Stops workers on SIGTERM and SIGINT. A listener keeps Node.js from ending the
 * process, so this module exits once the workers have stopped, unless the
 * application listens too.
 */
import type { Stoppable } from "../base/signals.js";

const EXIT_CODES = { SIGINT: 130, SIGTERM: 143 };

/**
 * Signals within this time count as one. systemd and dumb-init signal a whole
 * process group, and a launcher in that group passes the signal on as well.
 */
const REPEAT_MS = 1_000;

type Signal = keyof typeof EXIT_CODES;

/** All workers share one listener, so that any other is the application's. */
const workers = new Set<Stoppable>();

let willExit = false;
let expectsRepeats = false;

/** See `../signals.ts`. */
export function isExiting(): boolean {
  return willExit;
}

/** See `../signals.ts`. */
export function stopOnSignals(worker: Stoppable): () => void {
  if (!needsListener()) {
    // A listener that was added with `once` is gone by the time later ones run.
    process.prependListener("SIGINT", onSignal);
    process.prependListener("SIGTERM", onSignal);
  }
  workers.add(worker);
  return () => {
    workers.delete(worker);
    releaseListener();
  };
}

/** A repeat must not kill a process that cleans up after its last worker. */
function needsListener(): boolean {
  return workers.size > 0 || expectsRepeats;
}

function releaseListener(): void {
  if (needsListener()) return;
  process.off("SIGINT", onSignal);
  process.off("SIGTERM", onSignal);
}

function expectRepeats(): void {
  expectsRepeats = true;
  const end = () => {
    expectsRepeats = false;
    releaseListener();
  };
  // If a handler has blocked the event loop, a repeat may still be waiting.
  // Node.js delivers it after the timers, and before the immediates.
  setTimeout(() => setImmediate(end), REPEAT_MS).unref();
}

async function onSignal(name: NodeJS.Signals): Promise<void> {
  if (expectsRepeats) return;
  expectRepeats();
  const isHandled = process.listenerCount(name) > 1 + observerCount();
  willExit ||= !isHandled;
  const all = [...workers];
  const stopped = await Promise.all(all.map((one) => one.stop(isHandled)));
  if (isHandled) return;

  const exit = async () => {
    await Promise.all([...workers].map((one) => one.abandon()));
    process.exit(EXIT_CODES[name as Signal]);
  };
  if (stopped.includes(false)) return exit();
  const cleanupMs = Math.max(...all.map((one) => one.cleanupMs));
  setTimeout(exit, cleanupMs).unref();
}

/**
 * Counts the listeners of the package `signal-exit` 3 and 4, which many libraries
 * use. It too leaves the exit to any other listener, so nobody would exit.
 */
function observerCount(): number {
  const emitters = [
    Reflect.get(process, "__signal_exit_emitter__"),
    Reflect.get(globalThis, Symbol.for("signal-exit emitter")),
  ];
  return emitters.reduce((sum, emitter) => sum + (emitter?.count ?? 0), 0);
}
