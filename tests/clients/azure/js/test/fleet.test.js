/** Durable subscriptions with Python workers over HTTP, while workers and gateways are killed. */
import assert from "node:assert/strict";
import { mkdtemp, rm } from "node:fs/promises";
import os from "node:os";
import path from "node:path";
import { describe, test } from "node:test";

import { Client } from "../../../../tools/js/client.js";
import {
  Deployment,
  DEPLOYMENTS,
  IS_FULL_SIZE,
} from "../../../../tools/js/deployment.js";
import { ACCESS_KEY } from "../../../../tools/js/gateway.js";
import {
  python,
  repositoryFile,
  startCommand,
} from "../../../../tools/js/processes.js";
import { fetchRest } from "../../../../tools/js/service.js";
import { PATIENCE_MS, sleep, until } from "../../../../tools/js/waiting.js";

const AGENTS = 7;
const [TASKS, GATEWAY_KILLS, FAULT_INTERVAL] = IS_FULL_SIZE
  ? [10_000, 20, 50]
  : [140, 2, 17];
const FAULTS = ["crash", "hang", "fail", "reject"];
const DELIVERIES_MAX = 12;

const TOML = "session_retention_seconds = 600";

const isHopeless = ({ fault }) => ["fail", "reject"].includes(fault);

/** Sends a request until its outcome is known, and returns its status, headers and body. */
function persist(via, method, resource, options) {
  return until(`${method} ${resource}`, async () => {
    const response = await fetchRest(
      via,
      method,
      `chat/${resource}`,
      options,
    ).catch(() => undefined);
    return response?.status < 500 && response;
  });
}

function publish(via, group, task) {
  const headers = {
    "x-webpubsub-metadata-oncewire-message-id": `task-${task.number}`,
  };
  return persist(via, "POST", `groups/${group}/:send`, { json: task, headers });
}

/** The workers' processes, which a supervisor restarts when they are killed. */
class Fleet {
  workers = new Set();
  events = [];
  errors = [];

  static async create(deployment) {
    const fleet = new Fleet();
    fleet.folder = await mkdtemp(path.join(os.tmpdir(), "oncewire-fleet-"));
    deployment.scope.after(async () => {
      await Promise.all(
        [...fleet.workers].map((worker) => fleet.retire(worker)),
      );
      await rm(fleet.folder, { recursive: true, force: true });
    });
    return fleet;
  }

  start(subscription, route) {
    const env = {
      ONCEWIRE_CONNECT: `Endpoint=${route.endpoint};AccessKey=${ACCESS_KEY};`,
      PYTHONPATH: repositoryFile("clients/python"),
    };
    const onLine = (stream, line) => {
      if (stream === "stderr") this.errors.push(line);
      else this.events.push({ ...JSON.parse(line), worker });
      if (line.includes('"hang"')) this.start(subscription, route);
    };
    const args = [
      repositoryFile("tests/clients/azure/python/support/fleet_worker.py"),
      subscription,
      this.folder,
    ];
    const worker = { ...startCommand(python(), args, { env, onLine }), route };
    this.workers.add(worker);
    worker.ended.then(
      ({ signal }) =>
        this.workers.delete(worker) &&
        signal &&
        this.start(subscription, route),
    );
  }

  retire(worker) {
    this.workers.delete(worker);
    worker.child.kill("SIGKILL");
    return worker.ended;
  }

  saw(event) {
    return this.events.filter((one) => one.event === event);
  }

  /** Waits until `count()` reaches `target`. Only a lack of progress times out. */
  async progress(what, count, target) {
    for (let reached = count(); reached < target; reached = count()) {
      await until(
        `more than ${reached} ${what}`,
        () => this.errors.length > 0 || count() > reached,
        2 * PATIENCE_MS,
      );
      if (this.errors.length > 0)
        assert.fail(await sleep(500).then(() => this.errors.join("\n")));
    }
  }
}

describe("a fleet of workers", { concurrency: 2 }, () => {
  for (const [where, gatewayCount] of Object.entries(DEPLOYMENTS)) {
    test(`each task ends once and in order, with its effects in the hub once, ${where}`, async (t) => {
      const deployment = await Deployment.start(t, gatewayCount, {
        toml: TOML,
      });
      const { gateways } = deployment;
      const agents = Array.from(
        { length: AGENTS },
        (_, index) => `agent-${index}`,
      );
      const settings = {
        outstandingMax: 1,
        ackWaitSeconds: 2,
        backoffSeconds: [0],
        deliveriesMax: DELIVERIES_MAX,
      };
      for (const name of agents) {
        const json = { ...settings, groups: [`${name}.**`] };
        assert.equal(
          (await persist(gateways[0], "PUT", `subscriptions/${name}`, { json }))
            .status,
          201,
        );
      }
      const observer = await Client.connect(t, await deployment.route(), {
        token: { groups: ["ended", "copies"] },
      });
      const outputs = [];
      observer.sdk.on(
        "group-message",
        ({ message }) =>
          message.group === "ended" && outputs.push(message.data),
      );
      const routes = await Promise.all(agents.map(() => deployment.route()));
      const dispatcher = await deployment.route();
      const fleet = await Fleet.create(deployment);
      agents.forEach((name, index) => fleet.start(name, routes[index]));

      const tasks = Array.from({ length: TASKS }, (_, number) => {
        const turn = (number + 1) / FAULT_INTERVAL;
        return Number.isInteger(turn)
          ? { number, fault: FAULTS[turn % FAULTS.length] }
          : { number };
      });
      const hopeful = (list) => list.filter((task) => !isHopeless(task));
      /** Waits for as many outputs as the first `count` tasks give. */
      const ended = (count) =>
        fleet.progress(
          "outputs",
          () => outputs.length,
          hopeful(tasks.slice(0, count)).length,
        );
      // Faults are injected while the next batch is published and worked on.
      const batch = Math.ceil(TASKS / (GATEWAY_KILLS + 1));
      async function dispatch(first) {
        for (const task of tasks.slice(first, first + batch)) {
          assert.equal(
            (
              await publish(
                dispatcher,
                `${agents[task.number % AGENTS]}.tasks`,
                task,
              )
            ).status,
            202,
          );
        }
      }
      async function injectFaults(round) {
        await ended(round * batch + batch / 5);
        const healthy = [...fleet.workers].filter(
          (worker) => !fleet.saw("hang").some((hang) => hang.worker === worker),
        );
        healthy[round % healthy.length].child.kill("SIGKILL");
        for (const route of routes) await route.proxy.strike("cut_rst");
        // The first gateway has created the hub, and so leads it. Killing them in turn hits each later leader too.
        const victim = gateways[round % gatewayCount];
        deployment.down.add(victim);
        await victim.kill();
        // In a cluster, every other time the work has to go on without the victim.
        if (gatewayCount > 1 && round % 2 === 0)
          await ended((round + 1) * batch);
        await victim.launch();
        deployment.down.delete(victim);
      }
      /** Wakes the workers that hung with a task which has ended since. */
      async function wakeHungWorkers() {
        for (const { worker, number, run } of fleet
          .saw("hang")
          .filter((hang) => fleet.workers.has(hang.worker))) {
          assert.ok(outputs.some((output) => output.number === number));
          worker.child.stdin.write("\n");
          const answer = () =>
            fleet.events.find((one) => one.run === run && one.event !== "hang");
          assert.equal(
            (await until("the late completion", answer)).event,
            "stale",
          );
          await fleet.retire(worker);
        }
      }
      for (let round = 0; round <= GATEWAY_KILLS; round++) {
        await Promise.all([
          dispatch(round * batch),
          round < GATEWAY_KILLS && injectFaults(round),
        ]);
        await ended(Math.min((round + 1) * batch, TASKS));
        await wakeHungWorkers();
      }

      await observer.send("copies", "last");
      await until("the last message", () =>
        observer.texts("copies").includes("last"),
      );
      assert.ok(observer.connectionId);
      for (const [index, name] of agents.entries()) {
        const numbers = (list) =>
          list
            .map(({ number }) => number)
            .filter((number) => number % AGENTS === index);
        assert.deepEqual(numbers(outputs), numbers(hopeful(tasks)));
        for (const gateway of gateways) {
          await until(`the end of the last task of ${name}`, async () => {
            const { waiting, outstanding } = (
              await persist(gateway, "GET", `subscriptions/${name}`)
            ).body;
            return waiting + outstanding === 0;
          });
        }
        const letters = (
          await persist(
            gateways[0],
            "GET",
            `subscriptions/${name}/messages?state=dead`,
          )
        ).body.value;
        assert.deepEqual(
          letters.map(({ data }) => data.number),
          numbers(tasks.filter(isHopeless)),
        );
      }
      assert.deepEqual(observer.texts("copies"), [...outputs, "last"]);
      const published = new Set(outputs.map(({ run }) => run));
      for (const { event, run } of fleet.events)
        assert.equal(
          published.has(run),
          event === "completed",
          `${event} ${run}`,
        );
      assert.ok(fleet.saw("crash").length > 0 && fleet.saw("hang").length > 0);

      for (const gateway of gateways) {
        const { value } = (await persist(gateway, "GET", "subscriptions")).body;
        const sum = (count) =>
          value.reduce((total, subscription) => total + subscription[count], 0);
        const counts = [
          "completed",
          "dead",
          "waiting",
          "outstanding",
          "skipped",
        ].map(sum);
        assert.deepEqual(counts, [
          outputs.length,
          TASKS - outputs.length,
          0,
          0,
          0,
        ]);
        const audit = (await persist(gateway, "GET", "audit")).body;
        assert.deepEqual(
          [audit.balanced, audit.delivered],
          [true, 2 * outputs.length + 1],
        );
        if (gateway === gateways[0])
          t.diagnostic(
            `${counts[0]} completed, ${counts[1]} dead, ${sum("redelivered")} redelivered`,
          );
      }
    });

    test(`with backlogMax, a fast producer follows a slow worker and loses nothing, ${where}`, async (t) => {
      const [count, backlogMax] = [IS_FULL_SIZE ? 2_000 : 40, 5];
      const deployment = await Deployment.start(t, gatewayCount, {
        toml: TOML,
      });
      const [first, last] = [
        deployment.gateways[0],
        deployment.gateways.at(-1),
      ];
      const json = {
        groups: ["tasks"],
        outstandingMax: 1,
        ackWaitSeconds: 2,
        deliveriesMax: 100,
        backlogMax,
      };
      assert.equal(
        (await persist(first, "PUT", "subscriptions/slow", { json })).status,
        201,
      );
      const route = await deployment.route();
      const [worked, stop] = [[], new AbortController()];
      t.after(() => stop.abort());
      let [accepted, refusals, crash] = [0, 0];

      async function produce() {
        while (accepted < count && !stop.signal.aborted) {
          const { status, headers } = await publish(last, "tasks", {
            number: accepted,
          });
          if (status === 202) {
            // The worker may have completed one more than it has heard of.
            assert.ok(
              ++accepted - worked.length <= backlogMax + 1,
              `${accepted} accepted, ${worked.length} completed`,
            );
          } else {
            assert.deepEqual(
              [status, Number(headers.get("retry-after")) >= 1],
              [429, true],
            );
            refusals++;
            await sleep(10);
          }
        }
      }
      /** Completes a task only once the producer has been refused, so it is the slower one on any machine. */
      async function work() {
        while (worked.length < count && !stop.signal.aborted) {
          const before = refusals;
          await until(
            "backpressure",
            () => refusals > before || accepted === count,
          );
          const [message] = (
            await persist(
              route,
              "POST",
              "subscriptions/slow/:pull?waitSeconds=5",
            )
          ).body.value;
          if (!message) continue;
          if (message.data.number === count / 2)
            await (crash ??= deployment.crash(first));
          const delivery = message.delivery.id;
          const options = {
            json: { delivery, outcome: "complete" },
            headers: { "x-ms-client-request-id": delivery },
          };
          const { status } = await persist(
            route,
            "POST",
            "subscriptions/slow/:settle",
            options,
          );
          if (status === 204) worked.push(message.data.number);
          else assert.equal(status, 409);
        }
      }
      await Promise.all([produce(), work()]);
      assert.deepEqual(worked, [...Array(count).keys()]);
      const { waiting, outstanding, completed } = (
        await persist(last, "GET", "subscriptions/slow")
      ).body;
      assert.deepEqual([waiting, outstanding, completed], [0, 0, count]);
    });
  }
});
