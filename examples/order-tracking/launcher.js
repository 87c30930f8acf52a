/**
 * Runs the shop's processes on loopback, and restarts those that you kill. In
 * production, your platform does this.
 */
import { execFileSync, spawn } from "node:child_process";
import { randomBytes, randomInt } from "node:crypto";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import net from "node:net";
import os from "node:os";
import path from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import Database from "libsql";
import { Hub } from "oncewire-client/server";
import { BOTS, PEOPLE } from "./simulation/town.js";

const HOST = "127.0.0.1";
const { PORT = "3000", SECONDS_TO_PAY = "30" } = process.env;

const inExample = (file) => path.join(import.meta.dirname, file);

/** Processes that share a temporary directory, and end with this one. */
class Services {
  directory = mkdtempSync(path.join(os.tmpdir(), "oncewire-example-"));
  #running = new Set();
  #isEnding = false;

  constructor() {
    for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"]) {
      process.on(signal, () => this.end(128 + os.constants.signals[signal]));
    }
  }

  /** Restarts it after a signal. If it fails by itself, the shop ends. */
  start(name, [command, ...args], variables, { mayFinish = false } = {}) {
    if (this.#isEnding) return;
    // Settings for a real gateway, such as ONCEWIRE_STORE, must not reach ours.
    const inherited = Object.entries(process.env).filter(
      ([key]) => !key.startsWith("ONCEWIRE_"),
    );
    const child = spawn(command, args, {
      cwd: this.directory,
      env: { ...Object.fromEntries(inherited), ...variables },
      stdio: ["ignore", "inherit", "inherit"],
    });
    console.log(`${name}: process ${child.pid}`);
    this.#running.add(child);
    child.on("error", (error) => console.error(error.message));
    child.on("close", async (status) => {
      this.#running.delete(child);
      // Ctrl-C reaches all processes, and this one may be the last to notice.
      await sleep(1_000);
      if (status === 0 && mayFinish) return;
      // A process that handles a signal ends with 0, or a status above 128.
      if (status === null || status === 0 || status > 128) {
        this.start(name, [command, ...args], variables, { mayFinish });
      } else if (!this.#isEnding) {
        console.error(`The ${name} has ended with status ${status}.`);
        await this.end(1);
      }
    });
  }

  async end(status) {
    if (this.#isEnding) return;
    this.#isEnding = true;
    for (const child of this.#running) {
      child.kill("SIGKILL");
      await once(child, "close");
    }
    rmSync(this.directory, { recursive: true });
    process.exit(status);
  }
}

/** The one in ONCEWIRE_BIN_DIR, else this checkout's, else an installed one. */
function findGateway() {
  const directory = process.env.ONCEWIRE_BIN_DIR;
  if (directory) return path.resolve(directory, "oncewire");
  console.log("Building the gateway. The first build takes a few minutes.");
  const command =
    "build --bin oncewire --message-format json-render-diagnostics";
  try {
    const output = execFileSync("cargo", command.split(" "), {
      cwd: inExample("../.."),
      encoding: "utf8",
      maxBuffer: Infinity,
      stdio: ["ignore", "pipe", "inherit"],
    });
    const messages = output
      .trim()
      .split("\n")
      .map((line) => JSON.parse(line));
    return messages.find((message) => message.executable).executable;
  } catch (error) {
    if (error.code === "ENOENT") return "oncewire";
    console.error("The gateway could not be built.");
    process.exit(1);
  }
}

function createDatabase(file) {
  const database = new Database(file);
  database.exec(readFileSync(inExample("schema.sql"), "utf8"));
  const insert = database.prepare("INSERT INTO users VALUES (?, ?)");
  for (const [role, names] of [["courier", BOTS], ...Object.entries(PEOPLE)]) {
    for (const name of names) insert.run(name, role);
  }
  database.close();
}

function isListening(port) {
  const socket = net.connect(port, HOST);
  return succeeds(once(socket, "connect")).finally(() => socket.destroy());
}

function succeeds(promise) {
  return promise.then(
    () => true,
    () => false,
  );
}

async function until(condition) {
  while (!(await condition())) await sleep(200);
}

/** It is below those of outgoing connections, so no restart loses it. */
async function freePort() {
  const port = randomInt(20_000, 30_000);
  return (await isListening(port)) ? freePort() : port;
}

if (await isListening(PORT)) {
  console.error(`Port ${PORT} is in use. Set PORT to another one.`);
  process.exit(1);
}
const gateway = findGateway();
const address = `${HOST}:${await freePort()}`;
const key = randomBytes(32).toString("hex");
const services = new Services();
const settings = {
  ONCEWIRE_CONNECT: `Endpoint=http://${address};AccessKey=${key};`,
  DATABASE: path.join(services.directory, "shop.db"),
  SHOP: `http://${HOST}:${PORT}`,
  SECONDS_TO_PAY,
};
createDatabase(settings.DATABASE);

const node = process.execPath;
const next = [node, inExample("node_modules/next/dist/bin/next"), "start"];
services.start(
  "gateway",
  [
    gateway,
    "serve",
    "--listen",
    address,
    "--config",
    inExample("oncewire.toml"),
  ],
  { ONCEWIRE_ACCESS_KEY: key, ONCEWIRE_LOG: "error" },
);
services.start("worker", [node, inExample("worker.js")], settings);
// A subscription gets only what is published after the worker has created it.
const hub = new Hub("shop", settings.ONCEWIRE_CONNECT);
await until(() => succeeds(hub.getSubscription("unpaid")));
services.start(
  "server",
  [...next, inExample("."), "-H", HOST, "-p", PORT],
  settings,
);
await until(() => isListening(PORT));
services.start("couriers", [node, inExample("simulation/bots.js")], settings, {
  mayFinish: true,
});

console.log(`
ONCEWIRE_CONNECT='${settings.ONCEWIRE_CONNECT}'
DATABASE='${settings.DATABASE}'

Open ${settings.SHOP}, and again in a private window as a second user. Ctrl-C ends the shop.
`);
