/**
 * The programs of the tutorial "Devices in Python", with only their addresses changed. Each kiosk goes through every
 * fault in an order of its own, while the gateway and the collector are killed. `ONCEWIRE_FULL_SIZE=1` runs 20 kiosks.
 */
import assert from "node:assert/strict";
import { writeFile } from "node:fs/promises";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";

import { Gateway } from "../../../tests/tools/js/gateway.js";
import { Link } from "../../../tests/tools/js/link.js";
import { page } from "../../../tests/tools/js/pages.js";
import { freePort } from "../../../tests/tools/js/ports.js";
import { Dice } from "../../../tests/conformance/world/dice.js";
import {
  IS_FULL_SIZE,
  numbers,
  until,
  within,
} from "../../typescript/test/support/scene.js";
import { Folder, Hub, kill, SEED, serve } from "./support.js";

const KIOSKS = IS_FULL_SIZE ? 20 : 3;
const FAULTS_PER_CRASH = 3;
const TUTORIAL = page("docs/tutorials/devices.md");
const QUERY = `
import json, sqlite3, sys
print(json.dumps(sqlite3.connect("fleet.db").execute(sys.argv[1]).fetchall()))`;
const FLUSH = `
import sys, oncewire_client
with oncewire_client.Client(sys.argv[1], store=sys.argv[2]) as client:
    client.flush()`;

/** The gateway, `tokens.py` and `collector.py`. */
class Backend {
  async start(t, names) {
    this.folder = await Folder.create(t);
    const toml = TUTORIAL.block("toml");
    this.gateway = await Gateway.start(t, { toml, disk: true });
    const { connectionString, endpoint } = this.gateway;
    // Its tokens must also be valid at the addresses of the kiosks' links.
    await this.gateway.kill();
    this.gateway.toml = `public_urls = ["${endpoint}"]\n${toml}`;
    await this.gateway.launch();
    this.hub = new Hub("kiosks", connectionString, { retrySeconds: 240 });
    const secrets = Object.fromEntries(
      names.map((name) => [`secret-${name}`, name]),
    );
    await writeFile(`${this.folder.path}/kiosks.json`, JSON.stringify(secrets));
    const port = await freePort();
    this.tokensUrl = `http://127.0.0.1:${port}`;
    this.#run(TUTORIAL.block("python", "class Tokens").replace("8000", port));
    await this.#startCollector();
  }

  async crash() {
    await this.gateway.kill();
    await this.gateway.launch();
    await kill(this.collector);
    await this.#startCollector();
  }

  /** Sends what is left in the store of a kiosk that has exited. */
  async flush(name) {
    const headers = { authorization: `Bearer secret-${name}` };
    const answer = await fetch(this.tokensUrl, { method: "POST", headers });
    const url = await answer.text();
    const { ended, lines } = this.#run(FLUSH, url, `kiosk-${name}.db`);
    const { code } = await within(`the flush of ${name}`, ended);
    assert.equal(code, 0, lines.join("\n"));
  }

  /** Waits until the collector has no job left. It may take any time, as long as it gets on. */
  async drain() {
    const status = () => this.hub.getSubscription("collector");
    for (;;) {
      const { waiting, leased, delayed, completed } = await status();
      if (waiting + leased + delayed === 0) return;
      await sleep(1_000);
      await until(
        "the collector's next job",
        async () => (await status()).completed > completed,
      );
    }
  }

  /** Returns `[kiosk, value]` for each row of a table, in the order of their insertion. */
  async select(column, table) {
    const sql = `SELECT kiosk, ${column} FROM ${table} ORDER BY rowid`;
    const { ended, lines } = this.#run(QUERY, sql);
    await ended;
    return JSON.parse(lines.join(""));
  }

  async #startCollector() {
    this.collector = this.#run(TUTORIAL.block("python", "put_subscription"));
    await until("the collector", () =>
      this.collector.lines.includes("collecting"),
    );
  }

  #run(code, ...args) {
    const lines = [];
    const program = this.folder.python(["-c", code, ...args], {
      env: { ONCEWIRE_CONNECT: this.gateway.connectionString },
      onLine: (_, line) => lines.push(line),
    });
    return { ...program, lines };
  }
}

/** `kiosk.py` behind a link of its own. */
class Kiosk {
  /** For each process, the times of the readings whose `enqueue` has returned, and the commands that it has run. */
  runs = [];
  /** The numbers of the commands that were sent to it. */
  commands = [];
  log = [];

  constructor(backend, name) {
    this.backend = backend;
    this.name = name;
    this.dice = new Dice(`${SEED} ${name}`);
  }

  async install(t) {
    const { gateway, tokensUrl } = this.backend;
    this.link = await Link.start(t, gateway.address);
    const route = await serve(t, async ({ headers: { authorization } }) => {
      if (this.link.isRefusing) throw new Error("offline");
      const response = await fetch(tokensUrl, {
        method: "POST",
        headers: { authorization },
      });
      const url = await response.text();
      return new Response(url.replace(gateway.address, this.link.address));
    });
    const code = TUTORIAL.block("python", "def measure");
    this.code = code.replace("127.0.0.1:8000", route);
  }

  start() {
    const run = { readings: [], commands: [] };
    this.runs.push(run);
    const onLine = (stream, line) => {
      if (stream === "stderr") this.log.push(line);
      // Two threads print, so a line can have the output of both.
      const reading = /'time': ([\d.]+),/.exec(line);
      if (reading) run.readings.push(Number(reading[1]));
      const command = /running step-(\d+)/.exec(line);
      if (command) run.commands.push(Number(command[1]));
    };
    const args = ["-c", this.code, this.name, `secret-${this.name}`];
    this.program = this.backend.folder.python(args, { onLine });
  }

  async sendCommands(count) {
    for (const _ of numbers(count)) {
      const id = this.commands.length + 1;
      this.commands.push(id);
      await this.#send(String(id), `step-${id}`);
    }
  }

  #send(id, action) {
    const json = { id, action, deadline: Date.now() / 1_000 + 86_400 };
    return this.backend.hub.publish(`commands.${this.name}`, { json });
  }

  /** Ends its readings, so that the collector can catch up on a slow machine. */
  async retire() {
    await this.#send("last", "reboot");
    await within(`the exit of ${this.name}`, this.program.ended);
    await this.backend.flush(this.name);
  }

  /** Waits until there is something new to lose in each direction. */
  async traffic() {
    const { readings } = this.runs.at(-1);
    const { length } = readings;
    await this.sendCommands(2);
    await this.until("a reading", () => readings.length > length);
  }

  async catchUp() {
    await this.sendCommands(1);
    const { commands } = this.runs.at(-1);
    await this.until("a command", () =>
      commands.includes(this.commands.at(-1)),
    );
  }

  endSession() {
    return this.backend.hub.request(
      "POST",
      `users/${this.name}/:closeConnections`,
    );
  }

  async until(what, condition) {
    try {
      await until(`${what} of ${this.name}`, () => {
        assert.equal(this.program.child.exitCode, null, "the kiosk has exited");
        return condition();
      });
    } catch (error) {
      throw new Error([error.message, ...this.log].join("\n"), {
        cause: error,
      });
    }
  }
}

/** Each begins with a kiosk that is online. Afterwards, its link is mended. */
const FAULTS = {
  async "a cut"(kiosk) {
    kiosk.link.set({ isStalled: true });
    await kiosk.traffic();
    kiosk.link.cut();
  },
  async "a silent link"(kiosk) {
    const { link } = kiosk;
    const { accepted } = link;
    link.set({ isStalled: true });
    await kiosk.traffic();
    await kiosk.until("a new connection", () => link.accepted > accepted);
  },
  async "lost acks"(kiosk) {
    await withholdAcks(kiosk);
    kiosk.link.cut();
  },
  async "a lost session"(kiosk) {
    await withholdAcks(kiosk);
    await kiosk.endSession();
    await kiosk.traffic();
    kiosk.link.cut();
  },
  async "a start while offline, after the session has ended"(kiosk) {
    await withholdAcks(kiosk);
    await kill(kiosk.program);
    await kiosk.endSession();
    kiosk.link.isRefusing = true;
    kiosk.start();
    await kiosk.traffic();
  },
  async "a revocation"(kiosk) {
    await withholdAcks(kiosk);
    await kiosk.backend.hub.revokeTokens(kiosk.name);
    await kiosk.traffic();
  },
  async "a kill among commands"(kiosk) {
    const { commands } = kiosk.runs.at(-1);
    const { length } = commands;
    kiosk.link.down.isStalled = true;
    await kiosk.sendCommands(10);
    const { child } = kiosk.program;
    child.stdout.on("data", () => {
      if (commands.length > length) child.kill("SIGKILL");
    });
    kiosk.link.mend();
    await kiosk.until("a command", () => commands.length > length);
    await kill(kiosk.program);
    kiosk.start();
  },
};

async function withholdAcks(kiosk) {
  kiosk.link.down.isStalled = true;
  await kiosk.traffic();
  await sleep(kiosk.dice.pick([0, 100, 300]));
}

async function goThroughFaults(kiosk) {
  // Its first start is offline too, with commands that already wait.
  await kiosk.sendCommands(2);
  kiosk.link.isRefusing = true;
  kiosk.start();
  await kiosk.traffic();
  kiosk.link.mend();
  await kiosk.catchUp();
  const left = new Set(Object.keys(FAULTS));
  while (left.size > 0) {
    const name = kiosk.dice.pick([...left]);
    left.delete(name);
    kiosk.log.push(`the test causes ${name}`);
    await FAULTS[name](kiosk);
    kiosk.link.mend();
    // The first kiosk sets the times of the crashes, which find the others in any state.
    if (kiosk.name === "k1" && left.size % FAULTS_PER_CRASH === 1) {
      await kiosk.backend.crash();
    }
    await kiosk.catchUp();
  }
  await kiosk.retire();
}

/** Returns how many commands were repeated. Only a process's first may be, and only if it was the last before the kill. */
function checkCommands({ name, runs, commands }) {
  const distinct = [];
  let repeats = 0;
  for (const run of runs) {
    const isRepeat = run.commands[0] === distinct.at(-1);
    if (isRepeat) repeats++;
    distinct.push(...run.commands.slice(isRepeat ? 1 : 0));
  }
  assert.deepEqual(distinct, commands, `the commands of ${name}`);
  return repeats;
}

/** `stored` may also have one reading for each kill that came before `enqueue` returned. */
function checkReadings({ name, runs }, stored) {
  const queued = runs.flatMap((run) => run.readings);
  assert.equal(new Set(stored).size, stored.length, `${name} has duplicates`);
  const known = stored.filter((time) => queued.includes(time));
  assert.deepEqual(known, queued, `the readings of ${name}`);
  const others = stored.length - queued.length;
  assert.ok(others < runs.length, `${name} has ${others} other readings`);
}

test(`${KIOSKS} kiosks of the tutorial go through all faults, with seed ${SEED}`, async (t) => {
  const names = numbers(KIOSKS).map((number) => `k${number}`);
  const backend = new Backend();
  await backend.start(t, names);
  const kiosks = names.map((name) => new Kiosk(backend, name));
  for (const kiosk of kiosks) await kiosk.install(t);
  await Promise.all(kiosks.map(goThroughFaults));
  await backend.drain();

  const readings = await backend.select("time", "readings");
  const replies = await backend.select("command", "replies");
  let repeats = 0;
  for (const kiosk of kiosks) {
    const own = (rows) =>
      rows.filter(([name]) => name === kiosk.name).map(([, value]) => value);
    checkReadings(kiosk, own(readings));
    repeats += checkCommands(kiosk);
    assert.deepEqual(own(replies), [...kiosk.commands.map(String), "last"]);
    assert.doesNotMatch(kiosk.log.join("\n"), /may be missing|client\.failed/);
  }
  t.diagnostic(
    `${readings.length} readings, ${replies.length} commands, ${repeats} repeats after kills`,
  );
});
