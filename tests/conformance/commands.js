/** The commands that the tests of this directory run. */
import { binary, repositoryFile, startCommand } from "../tools/js/processes.js";
import { PATIENCE_MS } from "../tools/js/waiting.js";

process.env.PYTHONPATH = repositoryFile("clients/python");
// Otherwise each of the many starts may compile all its modules.
process.env.PYTHONDONTWRITEBYTECODE = "";
// Reading certificates would take half of the CPU time of each start.
delete process.env.NODE_EXTRA_CA_CERTS;

function ownFile(name) {
  return repositoryFile(`tests/conformance/${name}`);
}

export const TYPESCRIPT = [process.execPath, ownFile("adapters/typescript.js")];

/** `args` are the class, and then functions of `bugs.py`. */
export function python(...args) {
  const program = repositoryFile("clients/python/.venv/bin/python");
  return [program, ownFile("adapters/python.py"), ...args];
}

/** `args` are the level, and perhaps the rule that it breaks. */
export function reference(...args) {
  return [process.execPath, ownFile("reference/adapter.js"), ...args];
}

/** Returns the kit's exit `status`, and its `output` on both streams. `args` may override the gateway and the patience. */
export async function runKit(args, { cwd, env } = {}) {
  const gateway = ["--gateway", binary("oncewire")];
  const patience = ["--patience", PATIENCE_MS / 1_000];
  const words = [ownFile("run"), ...gateway, ...patience, ...args].map(String);
  let output = "";
  const { ended } = startCommand(process.execPath, words, {
    cwd,
    env,
    onLine: (_, line) => (output += `${line}\n`),
  });
  const { code } = await ended;
  return { status: code, output };
}
