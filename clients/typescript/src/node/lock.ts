/**
 * A lock on a directory that the operating system releases when its process
 * ends, however it ends.
 *
 * Node.js has no `flock`, and a file with a process id is wrong once that id is
 * reused. So the owner listens on a Unix socket in the directory: a connection
 * to it succeeds exactly as long as the owner lives, even if it is frozen. A
 * contender first puts up its own socket and then looks for others, so of two
 * contenders at least one sees the other.
 */
import { createHash } from "node:crypto";
import { once } from "node:events";
import {
  mkdtemp,
  readdir,
  realpath,
  rename,
  rm,
  symlink,
} from "node:fs/promises";
import net from "node:net";
import { tmpdir } from "node:os";
import path from "node:path";

import { backoff, sleep } from "../base/async.js";
import { StoreLockedError } from "../base/errors.js";
import { randomId } from "../base/host.js";

const PREFIX = "lock-";

/**
 * Two contenders that start together may both step back, so each tries a few
 * times.
 */
const ATTEMPTS_MAX = 4;

type Unlock = () => Promise<void>;

/** Rejects with a `StoreLockedError` if the directory is locked. */
export async function lockDirectory(directory: string): Promise<Unlock> {
  const tryLock = process.platform === "win32" ? tryPipe : trySocket;
  for (let attempts = 1; ; attempts++) {
    const unlock = await tryLock(await realpath(directory));
    if (unlock) return unlock;
    if (attempts === ATTEMPTS_MAX) {
      throw new StoreLockedError(`another client is using ${directory}`);
    }
    await sleep(backoff(attempts));
  }
}

async function trySocket(directory: string): Promise<Unlock | undefined> {
  // The path of a socket may have only about 100 bytes, so the directory is
  // reached through a short link.
  const temporary = await mkdtemp(path.join(tmpdir(), "ow-"));
  const link = path.join(temporary, "d");
  const name = PREFIX + randomId().slice(0, 16);
  let server: net.Server | undefined;
  let isOwner = false;
  const unlock = async () => {
    server?.close();
    await rm(path.join(directory, name), { force: true });
  };
  try {
    await symlink(directory, link);
    // A socket refuses connections until it listens. Under its final name, it
    // would be taken for that of a dead owner.
    server = await listen(path.join(link, `new-${name}`));
    await rename(
      path.join(directory, `new-${name}`),
      path.join(directory, name),
    );
    for (const other of await readdir(directory)) {
      if (!other.startsWith(PREFIX) || other === name) continue;
      if (await isListening(path.join(link, other))) return undefined;
      await rm(path.join(directory, other), { force: true });
    }
    isOwner = true;
    return unlock;
  } finally {
    if (!isOwner) await unlock();
    await rm(temporary, { recursive: true, force: true });
  }
}

/** On Windows, only one process can listen on a named pipe. */
async function tryPipe(directory: string): Promise<Unlock | undefined> {
  try {
    const server = await listen(
      `\\\\.\\pipe\\oncewire-${createHash("sha256").update(directory).digest("hex")}`,
    );
    return async () => void server.close();
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code === "EADDRINUSE") {
      return undefined;
    }
    throw error;
  }
}

async function listen(path: string): Promise<net.Server> {
  const server = net.createServer((socket) => socket.destroy()).unref();
  await once(server.listen({ path, exclusive: true }), "listening");
  return server;
}

async function isListening(path: string): Promise<boolean> {
  const socket = net.connect(path);
  try {
    await once(socket, "connect");
    return true;
  } catch (error) {
    return !["ECONNREFUSED", "ENOENT"].includes(
      (error as NodeJS.ErrnoException).code ?? "",
    );
  } finally {
    socket.destroy();
  }
}
