/**
 * Upgrades to a gateway with a new record and checkpoint version, and tries to go back.
 *
 * The new build is this one with tests/upgrade/next-version.patch. It follows each publish with a record of version 4, if
 * it may, and shows their sum as `tallied` in the delivery audit.
 */
import assert from "node:assert/strict";
import { createHash } from "node:crypto";
import { readdir, readFile, writeFile } from "node:fs/promises";
import net from "node:net";
import readline from "node:readline";
import { test } from "node:test";

import { Deployment } from "../../tools/js/deployment.js";
import { Gateway } from "../../tools/js/gateway.js";
import { binary, repositoryFile } from "../../tools/js/processes.js";
import { callRest, fetchRest } from "../../tools/js/service.js";
import { until, within } from "../../tools/js/waiting.js";
import { rollingRestart } from "../support/crowd.js";
import { run, temporaryFolder } from "../support/programs.js";

const OLD = binary("oncewire");
const build = await run(repositoryFile("tests/upgrade/build-next-version"), []);
const NEW = build.stdout.trim();

const NEWER_RECORD = /format version 4 is unknown/;
const NEWER_CHECKPOINT = /checkpoint version 4 is unknown/;
const NEWER_DATA = /version 4 is unknown/;

/** A gateway knows its cluster after 10 heartbeats, and tells its hubs within another. */
const SETTLED_HEARTBEATS = 14;
const GROUPS = ["g0", "g1", "g2"];

test("a cluster under load writes the new version only after its last old gateway", async (t) => {
  const cluster = await Cluster.start(t);
  const worker = await Worker.start(cluster);
  const { endpoint } = await cluster.deployment.route();
  const restart = async () => {
    await upgradeWithSetbacks(cluster);
    await restartFromNewCheckpoint(cluster);
  };
  const sent = await rollingRestart(
    t,
    { endpoint, address: "127.0.0.1" },
    [{ restart }],
    { groups: GROUPS.length, pauseMs: 400 },
  );
  assert.deepEqual(await worker.finish(sent.flat().length), sent);

  await assertSameAudits(cluster);
  await assertOldBuildIsRefused(t, cluster);
});

async function upgradeWithSetbacks(cluster) {
  const [first, second, last] = cluster.gateways;
  await cluster.restart(first, NEW);
  await cluster.assertOldVersion(first);
  await cluster.restart(second, NEW);
  await cluster.assertOldVersion(second);

  await cluster.restart(first, OLD);
  await cluster.assertOldVersion(second);
  await cluster.restart(first, NEW);
  await cluster.assertOldVersion(first);

  // From here on, the last old gateway has to be able to come back although no hub counts it as live.
  await cluster.stop(last);
  await cluster.assertOldVersion(first);
  await cluster.launch(last, OLD);
  await cluster.whileStalled(last, () => cluster.assertOldVersion(second));
  await cluster.launch(last, OLD);
  await cluster.assertOldVersion(first);

  await cluster.restart(last, NEW);
  for (const hub of cluster.hubs) await publishUntilTallied(last, hub);
  await assertRefuses(["verify", ...cluster.storeArgs]);
}

/** One of the gateways is the leader, which saves a checkpoint when it stops. */
async function restartFromNewCheckpoint(cluster) {
  for (const gateway of cluster.gateways) {
    const before = await tallied(gateway);
    await cluster.restart(gateway, NEW);
    assert.ok((await tallied(gateway)) >= before, "the sum is restored");
  }
}

/** The gateways have started from different checkpoints. */
async function assertSameAudits({ gateways }) {
  await until("the same sums on all gateways", async () => {
    const sums = new Set();
    for (const gateway of gateways) {
      const audit = await callRest(gateway, "GET", "chat/audit");
      assert.ok(audit.balanced);
      assert.ok(audit.tallied > 0 && audit.tallied < audit.published);
      sums.add(`${audit.tallied} of ${audit.published}`);
    }
    return sums.size === 1;
  });
}

async function assertOldBuildIsRefused(t, cluster) {
  const [gateway] = cluster.gateways;
  const sum = await tallied(gateway);
  for (const each of cluster.gateways) await cluster.stop(each);
  const before = await cluster.streams();

  await assert.rejects(cluster.launch(gateway, OLD), ({ message }) => {
    assert.match(message, /ended with 2 before it was ready/);
    assert.match(message, NEWER_CHECKPOINT);
    assert.match(message, /upgrade it/);
    return true;
  });
  await forgetFailure(gateway);
  await assertLogCommandsRefuse(t, cluster.storeArgs);
  await assertRefuses(["repair", "--discard", ...cluster.storeArgs]);
  assert.deepEqual(await cluster.streams(), before);

  await assertBackupNeedsNewBuild(t, cluster.storeArgs, sum);
  await cluster.launch(gateway, NEW);
  assert.equal(await tallied(gateway), sum);
}

for (const [place, error, env] of [
  ["record", NEWER_RECORD, { ONCEWIRE_TEST_NO_LAST_CHECKPOINT: "1" }],
  ["checkpoint", NEWER_CHECKPOINT, {}],
]) {
  test(`a single gateway can go back until a ${place} has the new version`, async (t) => {
    const gateway = await Gateway.start(t, { disk: true, env });
    const storeArgs = ["--data-dir", gateway.dataFolder];
    await subscribe(gateway);
    await publish(gateway, "chat", "g0", "old");
    for (const program of [NEW, OLD, NEW]) {
      await gateway.stop();
      await launch(gateway, program);
      assert.deepEqual(await waitingJobs(gateway), ["old"]);
    }
    await publish(gateway, "chat", "g0", "new");
    await until("the new record", () => tallied(gateway));
    await gateway.stop();
    const before = await storedHubs(gateway);

    await launch(gateway, OLD);
    const { status } = await fetchRest(gateway, "GET", "chat/audit");
    assert.equal(status, 503);
    await until("the error in the log", () =>
      error.test(gateway.lines.join("\n")),
    );
    assert.match(gateway.lines.join("\n"), /needs the newer version/);
    gateway.log.allowError(/needs the newer version/);
    await gateway.stop();
    await assertLogCommandsRefuse(t, storeArgs);
    assert.deepEqual(await storedHubs(gateway), before);

    await assertBackupNeedsNewBuild(t, storeArgs, 1);
    await launch(gateway, NEW);
    assert.equal(await tallied(gateway), 1);
    assert.deepEqual(await waitingJobs(gateway), ["old", "new"]);
  });
}

async function assertLogCommandsRefuse(t, storeArgs) {
  const backup = await temporaryFolder(t);
  await assertRefuses(["verify", ...storeArgs]);
  await assertRefuses(["repair", ...storeArgs]);
  await assertRefuses(["backup", "--to", backup, ...storeArgs]);
}

/** The new build's backup keeps the new state, whose sum is `sum`, so the old build can't restore it. */
async function assertBackupNeedsNewBuild(t, storeArgs, sum) {
  const backup = await temporaryFolder(t);
  await run(NEW, ["log", "backup", "--to", backup, ...storeArgs]);
  const target = await Gateway.start(t, { disk: true });
  await target.stop();
  const args = ["restore", "--from", backup, "--data-dir", target.dataFolder];
  await assertRefuses(args);
  await run(NEW, ["log", ...args]);
  await launch(target, NEW);
  assert.equal(await tallied(target), sum);
  await target.stop();
}

/** Fails unless the old build's `oncewire log` command fails because of the version. */
async function assertRefuses(args) {
  const result = await run(OLD, ["log", ...args], { check: false });
  const output = `log ${args.join(" ")}\n${result.stdout}${result.stderr}`;
  assert.equal(result.code, 1, output);
  assert.match(output, NEWER_DATA);
}

/** Three gateways on NATS, which start with the old build. */
class Cluster {
  hubs = ["chat"];
  /** The worker's current pull and its settlement. */
  round = Promise.resolve();

  static async start(t) {
    const toml = "metrics = true\nsession_retention_seconds = 600\n";
    const deployment = await Deployment.start(t, 3, { toml });
    const { gateways } = deployment;
    const config = `${gateways[0].folder}/log.toml`;
    await writeFile(config, `store = "nats"\n${gateways[0].toml}`);
    const storeArgs = ["--config", config];
    return Object.assign(new Cluster(), { deployment, gateways, storeArgs });
  }

  get running() {
    return this.gateways.filter((each) => !this.deployment.down.has(each));
  }

  async restart(gateway, program) {
    await this.stop(gateway);
    await this.launch(gateway, program);
  }

  async stop(gateway) {
    await this.#avoid(gateway);
    await gateway.stop();
  }

  async launch(gateway, program) {
    await launch(gateway, program);
    this.deployment.down.delete(gateway);
  }

  /** Freezes a gateway until the others have declared it gone and `task` has ended. It then exits. */
  async whileStalled(gateway, task) {
    await this.#avoid(gateway);
    const { child, ended } = gateway.process;
    child.kill("SIGSTOP");
    try {
      await until("the end of the stalled gateway in the hub", () =>
        this.running.some(({ lines }) =>
          lines.some((line) => /declared gone.*\bchat\b/.test(line)),
        ),
      );
      await task();
    } finally {
      child.kill("SIGCONT");
    }
    const { code } = await within("the stalled gateway's exit", ended);
    assert.equal(code, 3, gateway.lines.join("\n"));
    await forgetFailure(gateway);
  }

  /**
   * Fails if `gateway`, a new build, writes the new version: in the busy hub, or in one that it creates, and that no old
   * gateway has joined yet.
   */
  async assertOldVersion(gateway) {
    await until(
      "the gateway to know its cluster",
      async () => (await heartbeats(gateway)) >= SETTLED_HEARTBEATS,
    );
    const fresh = `fresh${this.hubs.length}`;
    this.hubs.push(fresh);
    await subscribe(gateway, fresh);
    const start = await heartbeats(gateway);
    await until("three heartbeats with publishes", async () => {
      for (const hub of ["chat", fresh]) {
        await publish(gateway, hub);
        assert.equal(await tallied(gateway, hub), 0, `version 4 in ${hub}`);
      }
      return (await heartbeats(gateway)) >= start + 3;
    });
    for (const each of this.running) await publish(each, fresh);
    await run(OLD, ["log", "verify", "--hub", fresh, ...this.storeArgs]);
  }

  /** Returns the state of each stream in NATS, except those in which any start leaves heartbeats and marks. */
  async streams() {
    const [, host, port] = /nats:\/\/(.+?):(\d+)/.exec(this.gateways[0].toml);
    const socket = net.connect(port, host);
    socket.write(
      "CONNECT {}\r\nSUB reply 1\r\nPUB $JS.API.STREAM.LIST reply 0\r\n\r\n",
    );
    for await (const line of readline.createInterface({ input: socket })) {
      if (!line.startsWith("{")) continue;
      socket.destroy();
      const states = {};
      for (const { config, state } of JSON.parse(line).streams) {
        if (/_(CLUSTER|KEYS)$/.test(config.name)) continue;
        states[config.name] = [state.first_seq, state.last_seq, state.bytes];
      }
      assert.ok(Object.keys(states).length > this.hubs.length);
      return states;
    }
    assert.fail("NATS has not answered");
  }

  /** Sends no more clients or pulls to a gateway, so that the worker learns the outcome of each of its requests. */
  async #avoid(gateway) {
    this.deployment.down.add(gateway);
    await this.round;
  }
}

/** Completes the jobs of an ordered subscription that has all the clients' messages. */
class Worker {
  #completed = GROUPS.map(() => []);
  #count = Infinity;

  static async start(cluster) {
    await subscribe(cluster.gateways[0]);
    const worker = new Worker();
    worker.ended = worker.#run(cluster);
    // `finish` reports a failure.
    worker.ended.catch(() => {});
    return worker;
  }

  /** Waits for `count` jobs in all, and returns the texts of each group in the order of their completion. */
  async finish(count) {
    this.#count = count;
    await within("all jobs", this.ended);
    return this.#completed;
  }

  async #run(cluster) {
    for (let turn = 0; this.#completed.flat().length < this.#count; turn++) {
      const { running } = cluster;
      cluster.round = this.#work(running[turn % running.length]);
      await cluster.round;
    }
    assert.deepEqual(await waitingJobs(cluster.running[0]), []);
  }

  async #work(gateway) {
    const path = "chat/subscriptions/jobs/:pull?max=10&waitSeconds=1";
    const { value } = await callRest(gateway, "POST", path);
    for (const { delivery, group, data } of value) {
      const json = { delivery: delivery.id, outcome: "complete" };
      const settle = "chat/subscriptions/jobs/:settle";
      const { status } = await fetchRest(gateway, "POST", settle, { json });
      // A lease may run out on a slow machine. Its job then comes again.
      if (status === 409) continue;
      assert.ok(status < 300, `a settlement has status ${status}`);
      this.#completed[GROUPS.indexOf(group)].push(data);
    }
  }
}

function launch(gateway, program) {
  gateway.program = program;
  return gateway.launch();
}

/** Accepts that a gateway has ended with an error. */
async function forgetFailure(gateway) {
  await gateway.kill();
  gateway.log.allowError(
    /a hub can't be started|a hub's log cannot be read any more/,
  );
  gateway.lines.length = 0;
}

async function subscribe(gateway, hub = "chat") {
  const json = { groups: GROUPS, ordered: true, ackWaitSeconds: 20 };
  const path = `${hub}/subscriptions/jobs`;
  const { status } = await fetchRest(gateway, "PUT", path, { json });
  assert.ok(status < 300, `a subscription has status ${status}`);
}

async function waitingJobs(gateway) {
  const path = "chat/subscriptions/jobs/messages?state=waiting";
  const { value } = await callRest(gateway, "GET", path);
  return value.map(({ data }) => data);
}

async function publish(gateway, hub, group = "other", data = "text") {
  const path = `${hub}/:transaction`;
  const messages = [{ group, dataType: "text", data }];
  const response = await fetchRest(gateway, "POST", path, {
    json: { messages },
  });
  assert.ok(response.status < 300, JSON.stringify(response.body));
}

function publishUntilTallied(gateway, hub) {
  return until(`version 4 in ${hub}`, async () => {
    await publish(gateway, hub);
    return tallied(gateway, hub);
  });
}

async function tallied(gateway, hub = "chat") {
  return (await callRest(gateway, "GET", `${hub}/audit`)).tallied;
}

async function heartbeats({ endpoint }) {
  const metrics = await (await fetch(`${endpoint}/metrics`)).text();
  return Number(/^oncewire_heartbeats_total (\d+)/m.exec(metrics)[1]);
}

/**
 * Returns the hashes of a stopped gateway's segments and pages, and a description of its checkpoints. Those are in `meta`,
 * which also notes each start and stop, and in `definitions`.
 */
async function storedHubs({ dataFolder }) {
  const hashes = {};
  const options = { recursive: true, withFileTypes: true };
  for (const entry of await readdir(`${dataFolder}/hubs`, options)) {
    if (!entry.isFile() || ["meta", "definitions"].includes(entry.name))
      continue;
    const file = `${entry.parentPath}/${entry.name}`;
    const hash = createHash("sha256").update(await readFile(file));
    hashes[file] = hash.digest("hex");
  }
  const args = ["log", "inspect", "--data-dir", dataFolder];
  const { stdout } = await run(NEW, args);
  return { hashes, description: stdout.replace(/ in a file of .*/g, "") };
}
