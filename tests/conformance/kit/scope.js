/** Runs `work(t)`, and then each cleanup that it has passed to `t.after`, the last one first. */
export async function inScope(work) {
  const cleanups = [];
  try {
    return await work({ after: (cleanup) => cleanups.push(cleanup) });
  } finally {
    for (const cleanup of cleanups.reverse()) await cleanup();
  }
}
