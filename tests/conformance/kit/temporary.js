/** The temporary files of one run. They are all in one folder, so that even an exit in mid-test can remove them. */
import { mkdtempSync, rmSync } from "node:fs";
import os from "node:os";
import path from "node:path";

/** The place for files that must outlast the run. */
export const SYSTEM_TMPDIR = os.tmpdir();

/** A process that has just been killed may still add a file, which makes a removal fail. */
const REMOVALS_MAX = 10;

/**
 * Points `TMPDIR` to a new folder, also for the gateways and the adapters, and removes it at the exit. That comes after
 * their end, because their modules have registered their exit handlers when they were imported.
 */
export function useOwnTmpdir() {
  const folder = mkdtempSync(path.join(SYSTEM_TMPDIR, "oncewire-run-"));
  process.env.TMPDIR = folder;
  process.on("exit", () => remove(folder));
}

function remove(folder) {
  let failure;
  for (let attempt = 0; attempt < REMOVALS_MAX; attempt++) {
    try {
      rmSync(folder, { recursive: true, force: true });
      return;
    } catch (error) {
      failure = error;
    }
  }
  console.error(`run: can't remove ${folder}: ${failure.message}`);
}
