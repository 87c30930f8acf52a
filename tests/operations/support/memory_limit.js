/**
 * A real limit on a program's memory: a new control group below the test's own. Needs the right to create one.
 */
import {
  existsSync,
  mkdirSync,
  readFileSync,
  rmdirSync,
  writeFileSync,
} from "node:fs";

import { temporaryFolder } from "./programs.js";

const MIB = 1024 * 1024;

/** The files of both versions of control groups. `own` finds our group in /proc/self/cgroup. */
const VERSIONS = [
  {
    own: /^\d+:memory:(.*)$/m,
    mount: "/sys/fs/cgroup/memory",
    limit: "memory.limit_in_bytes",
    events: "memory.oom_control",
    heap: /^rss (\d+)$/m,
    forbidSwap: ["memory.swappiness", "0"],
  },
  {
    own: /^0::(.*)$/m,
    mount: "/sys/fs/cgroup",
    limit: "memory.max",
    events: "memory.events",
    heap: /^anon (\d+)$/m,
    forbidSwap: ["memory.swap.max", "0"],
  },
];

export class MemoryLimit {
  /** The most anonymous memory that a sample has shown. The kernel's own peak is of no use: it includes cached files. */
  peakMib = 0;
  #folder;
  #version;
  #sampler;

  /** Throws if no limit can be set here. Call `remove` when the programs in it have ended. */
  constructor(mib) {
    const groups = readFileSync("/proc/self/cgroup", "utf8");
    this.#version = VERSIONS.find(({ own }) => own.test(groups));
    const { own, mount, limit, heap, forbidSwap } = this.#version;
    this.#folder = `${mount}${own.exec(groups)[1]}/oncewire-${process.pid}`;
    mkdirSync(this.#folder);
    try {
      this.#write(limit, `${mib * MIB}`);
      if (existsSync(`${this.#folder}/${forbidSwap[0]}`))
        this.#write(...forbidSwap);
    } catch (error) {
      this.remove();
      throw error;
    }
    this.#sampler = setInterval(() => {
      const bytes = heap.exec(this.#read("memory.stat"))[1];
      this.peakMib = Math.max(this.peakMib, Math.round(bytes / MIB));
    }, 20).unref();
  }

  /** Returns the path of a script that runs `program` under the limit. */
  async wrap(t, program) {
    const script = `${await temporaryFolder(t)}/limited`;
    const text = `#!/bin/sh\necho $$ > '${this.#folder}/cgroup.procs' && exec '${program}' "$@"\n`;
    writeFileSync(script, text, { mode: 0o755 });
    return script;
  }

  /** The number of processes that the kernel has killed for lack of memory. */
  get kills() {
    const events = this.#read(this.#version.events);
    return Number(/^oom_kill (\d+)$/m.exec(events)[1]);
  }

  remove() {
    clearInterval(this.#sampler);
    rmdirSync(this.#folder);
  }

  #read(file) {
    return readFileSync(`${this.#folder}/${file}`, "utf8");
  }

  #write(file, text) {
    // With "r+", a missing file is an error.
    writeFileSync(`${this.#folder}/${file}`, text, { flag: "r+" });
  }
}
