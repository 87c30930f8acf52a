/**
 * The store for Node.js: one file to which each write appends a line. A line is
 * a checksum, a space, and the changes as JSON.
 */
import { createHash } from "node:crypto";
import {
  type FileHandle,
  mkdir,
  open,
  readFile,
  rename,
} from "node:fs/promises";
import path from "node:path";

import { StoreError } from "../base/errors.js";
import { applyChanges, type Changes, type Store } from "../stores/store.js";
import { lockDirectory } from "./lock.js";

const FILE_NAME = "session.log";
const CHECKSUM_LENGTH = 16;

/**
 * The file is replaced by a snapshot once it has grown by this much, and to
 * twice the size of the last snapshot.
 */
const GROWTH_BYTES_MAX = 1024 * 1024;

/**
 * Creates a store that keeps the session on disk. It is not available in
 * browsers.
 *
 * The store survives `kill -9` and power failures, because each write is synced
 * to the disk. Concurrent requests share one sync. Only one client at a time
 * can use the store. It also changes the default of the option
 * {@link ClientOptions.acknowledge | acknowledge}.
 *
 * @param directory - Must be on a local file system. The store creates the
 * directory if it is missing.
 *
 * @example
 * ```ts
 * import { fileStore, OncewireClient } from "oncewire-client";
 *
 * const client = new OncewireClient({
 *   getUrl: () => hub.clientUrl({ user: "importer" }),
 *   store: fileStore("importer-session"),
 * });
 * ```
 */
export function fileStore(directory: string): Store {
  return new FileStore(path.resolve(directory));
}

class FileStore implements Store {
  /** Keeps Vue from making a proxy, which would lack the private members. */
  readonly [Symbol.toStringTag] = "FileStore";
  readonly isOnDisk = true;
  readonly #directory: string;
  readonly #path: string;
  #entries = new Map<string, string>();
  #unlock: (() => Promise<void>) | undefined;
  #file: FileHandle | undefined;
  /**
   * How much may be appended before the next snapshot. It is 0 if the file may
   * end in a partial line.
   */
  #bytesLeft = 0;

  constructor(directory: string) {
    this.#directory = directory;
    this.#path = path.join(directory, FILE_NAME);
  }

  async open(): Promise<ReadonlyMap<string, string>> {
    const created = await mkdir(this.#directory, {
      recursive: true,
      mode: 0o700,
    });
    for (
      let child = this.#directory;
      created && child.length >= created.length;
      child = path.dirname(child)
    ) {
      await syncDirectory(path.dirname(child));
    }
    this.#unlock = await lockDirectory(this.#directory);
    try {
      this.#entries = await read(this.#path);
      // A killed owner may have written a line without syncing it. The client
      // is about to act on that line. The file stays as it is until the first
      // write, because the client may refuse its content.
      await syncFile(this.#path);
      await syncDirectory(this.#directory);
    } catch (error) {
      await this.close();
      throw error;
    }
    return this.#entries;
  }

  async write(changes: Changes): Promise<void> {
    applyChanges(this.#entries, changes);
    const line = encodeLine(changes);
    const bytesLeft = this.#bytesLeft - line.length;
    // After a failed write or sync, the content of the file is unknown.
    this.#bytesLeft = 0;
    if (bytesLeft < 0 || !this.#file) return this.#writeSnapshot();
    await this.#file.appendFile(line);
    await this.#file.datasync();
    this.#bytesLeft = bytesLeft;
  }

  async close(): Promise<void> {
    try {
      await this.#closeFile();
    } finally {
      await this.#unlock?.();
      this.#unlock = undefined;
    }
  }

  async #writeSnapshot(): Promise<void> {
    await this.#closeFile();
    const line = encodeLine(this.#entries);
    const temporary = `${this.#path}.new`;
    this.#file = await open(temporary, "w", 0o600);
    await this.#file.appendFile(line);
    await this.#file.datasync();
    await rename(temporary, this.#path);
    await syncDirectory(this.#directory);
    this.#bytesLeft = Math.max(GROWTH_BYTES_MAX, line.length);
  }

  async #closeFile(): Promise<void> {
    const file = this.#file;
    this.#file = undefined;
    await file?.close();
  }
}

async function read(file: string): Promise<Map<string, string>> {
  const entries = new Map<string, string>();
  const text = await readFile(file, "utf8").catch(ignoreMissing);
  if (text === undefined) return entries;
  const lines = text.replace(/\n$/, "").split("\n");
  for (const [index, line] of lines.entries()) {
    // The second try is for a line whose line break is damaged.
    const changes = decodeLine(line) ?? decodeLine(line.slice(0, -1));
    if (changes) {
      applyChanges(entries, changes);
      continue;
    }
    // A crash can tear only the last append, which nobody has relied on. The
    // first line was synced before the file got its name.
    const isLastAppend = index > 0 && index === lines.length - 1;
    const isTorn = !text.endsWith("\n") || hasLostSector(line);
    if (!isLastAppend || !isTorn) {
      throw new StoreError(`line ${index + 1} of ${file} is damaged`);
    }
  }
  return entries;
}

/**
 * A sector that a power failure kept from the disk reads as zeros. One flipped
 * bit can't look like that.
 */
function hasLostSector(line: string): boolean {
  return line.startsWith("\0") || line.includes("\0\0");
}

function decodeLine(line: string): Changes | undefined {
  const json = line.slice(CHECKSUM_LENGTH + 1);
  return line === `${checksum(json)} ${json}` ? JSON.parse(json) : undefined;
}

function encodeLine(changes: Changes): Buffer {
  const json = JSON.stringify([...changes]);
  return Buffer.from(`${checksum(json)} ${json}\n`);
}

function checksum(text: string): string {
  return createHash("sha256")
    .update(text)
    .digest("hex")
    .slice(0, CHECKSUM_LENGTH);
}

function ignoreMissing(error: NodeJS.ErrnoException): undefined {
  if (error.code !== "ENOENT") throw error;
}

async function syncFile(file: string): Promise<void> {
  const handle = await open(file, "r+").catch(ignoreMissing);
  await handle?.datasync().finally(() => handle.close());
}

async function syncDirectory(directory: string): Promise<void> {
  // Windows can't open a directory as a file.
  if (process.platform === "win32") return;
  const handle = await open(directory, "r");
  await handle.sync().finally(() => handle.close());
}
