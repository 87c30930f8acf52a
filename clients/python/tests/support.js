/** Python processes, and what they need around them. */
import { once } from "node:events";
import { mkdtemp, rm } from "node:fs/promises";
import http from "node:http";
import os from "node:os";
import path from "node:path";

import {
  repositoryFile,
  startCommand,
} from "../../../tests/tools/js/processes.js";

export { Hub } from "../../typescript/dist/server.js";

export const SEED = process.env.ONCEWIRE_SEED ?? 1;

const PACKAGE = repositoryFile("clients/python");
const ENVIRONMENT = {
  PYTHONPATH: PACKAGE,
  PYTHONUNBUFFERED: "1",
  // Otherwise each of the many starts may compile all its modules.
  PYTHONDONTWRITEBYTECODE: "",
};

/** A temporary folder in which Python programs run. After test `t`, they are killed and it is removed. */
export class Folder {
  #programs = [];

  static async create(t) {
    const folder = new Folder();
    folder.path = await mkdtemp(path.join(os.tmpdir(), "oncewire-python-"));
    t.after(async () => {
      await Promise.all(folder.#programs.map(kill));
      await rm(folder.path, { recursive: true });
    });
    return folder;
  }

  /** Takes and returns what `startCommand` does. */
  python(args, { env, onLine }) {
    const program = startCommand(`${PACKAGE}/.venv/bin/python`, args, {
      cwd: this.path,
      env: { ...ENVIRONMENT, ...env },
      onLine,
    });
    this.#programs.push(program);
    return program;
  }
}

/** Sends SIGKILL, and waits until all of the program's output is read. */
export function kill({ child, ended }) {
  child.kill("SIGKILL");
  return ended;
}

/** Answers HTTP requests with the `Response` of `respond(request)`, or hangs up if that fails. Returns `host:port`. */
export async function serve(t, respond) {
  const server = http.createServer(async (request, response) => {
    try {
      const answer = await respond(request);
      const body = await answer.text();
      response.writeHead(answer.status).end(body);
    } catch {
      response.destroy();
    }
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => {
    server.close();
    server.closeAllConnections();
  });
  return `127.0.0.1:${server.address().port}`;
}
