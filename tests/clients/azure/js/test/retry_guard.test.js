/**
 * The official clients with their default settings publish while sockets are cut and gateways are killed. With the retry
 * guard, each message arrives once. The same clients in a hub without it are the control: they must cause duplicates.
 * `publisher.py` removes the races between the threads of the synchronous Python client.
 */
import assert from "node:assert/strict";
import { describe, test } from "node:test";

import { Client, clientUrl } from "../../../../tools/js/client.js";
import {
  Deployment,
  DEPLOYMENTS,
  IS_FULL_SIZE,
} from "../../../../tools/js/deployment.js";
import {
  python,
  repositoryFile,
  startCommand,
} from "../../../../tools/js/processes.js";
import { DOWN } from "../../../../tools/js/proxy.js";
import { callRest, serviceOf } from "../../../../tools/js/service.js";
import { VERSIONS } from "../../../../tools/js/versions.js";
import { hangTimeoutMs, until, within } from "../../../../tools/js/waiting.js";

/** Each round has one kill. A multiple of `LANES` publishes keeps a number in the same lane in all rounds. */
const { ROUNDS, PER_ROUND, CUT_BYTES_MAX } = IS_FULL_SIZE
  ? { ROUNDS: 20, PER_ROUND: 500, CUT_BYTES_MAX: 50_000 }
  : { ROUNDS: 2, PER_ROUND: 60, CUT_BYTES_MAX: 10_000 };
const LANES = 10;
const ROUND_MS_MAX = hangTimeoutMs(240_000);

function javascript(version) {
  const start = async (t, route, hub, group) => {
    const client = await Client.connect(t, route, {
      Sdk: VERSIONS[version],
      token: { hub },
    });
    const publisher = { gaveUp: 0, sessions: () => client.connections.length };
    const lane = async (first, end) => {
      for (let number = first; number < end && !client.stopped;) {
        // The SDK gives up after 3 s, and a restart may take longer. An application then calls it again.
        await client.send(group, `${number}`).then(
          () => (number += LANES),
          () => publisher.gaveUp++,
        );
      }
    };
    publisher.publish = (first, end) =>
      Promise.all(
        Array.from({ length: LANES }, (_, index) => lane(first + index, end)),
      );
    return publisher;
  };
  return { name: `JavaScript ${version}`, lanes: LANES, start };
}

function pythonClient(kind, lanes) {
  const start = async (t, route, hub, group) => {
    const [lines, errors] = [[], []];
    const args = [
      repositoryFile("tests/clients/azure/python/support/publisher.py"),
      kind,
      await clientUrl(route.endpoint, { hub }),
      group,
      lanes,
    ];
    const { child } = startCommand(python(), args, {
      onLine: (stream, line) =>
        (stream === "stdout" ? lines : errors).push(line),
    });
    t.after(() => child.kill("SIGKILL"));
    const count = (wanted) => lines.filter((line) => line === wanted).length;
    const said = (wanted, times) =>
      until(
        `${wanted} from ${group} in ${hub}`,
        () => {
          assert.equal(child.exitCode, null, errors.join("\n"));
          return count(wanted) >= times;
        },
        ROUND_MS_MAX,
      );
    await said("connected", 1);
    return {
      get gaveUp() {
        return count("gave up");
      },
      sessions: () => count("connected"),
      publish(first, end) {
        child.stdin.write(`${first} ${end}\n`);
        return said("done", count("done") + 1);
      },
    };
  };
  return { name: `Python ${kind}`, lanes, start };
}

async function publishUnderFaults(t, gatewayCount, kinds, { kills }) {
  // The period that the guide advises for the synchronous Python client.
  const toml = `hubs.guarded.retry_guard_seconds = 60
    hubs.plain.retry_guard_seconds = 0`;
  const deployment = await Deployment.start(t, gatewayCount, { toml });
  const token = (hub) => ({
    hub,
    groups: [...kinds.map(({ name }) => name), "end"],
  });
  const subscribers = {};
  for (const hub of ["guarded", "plain"])
    subscribers[hub] = await Client.connect(t, await deployment.route(), {
      token: token(hub),
    });
  const runs = await Promise.all(
    Object.keys(subscribers).flatMap((hub) =>
      kinds.map(async (kind, index) => {
        const route = await deployment.route();
        const publisher = await kind.start(t, route, hub, kind.name);
        await route.cutAtRandom(index, CUT_BYTES_MAX);
        const numbers = [];
        subscribers[hub].sdk.on(
          "group-message",
          ({ message }) =>
            message.group === kind.name && numbers.push(Number(message.data)),
        );
        return { ...kind, hub, route, publisher, numbers };
      }),
    ),
  );

  // The first ack is lost, so the control does not depend on the seed. If it were set earlier, the fault could hit a keep-alive.
  for (const { route } of runs)
    await route.proxy.faultAfter(DOWN, 1, "cut_fin");

  for (let round = 0; round < ROUNDS; round++) {
    const first = round * PER_ROUND;
    const publish = ({ name, hub, publisher }) =>
      within(
        `round ${round} of ${name} in ${hub}`,
        publisher.publish(first, first + PER_ROUND),
        ROUND_MS_MAX,
      );
    const crash = async ({ name, route, numbers }) => {
      await until(
        `the middle of round ${round} of ${name}, at the subscriber`,
        () => numbers.at(-1) >= first + PER_ROUND / 3,
        ROUND_MS_MAX,
      );
      await deployment.crash(route.gateway);
    };
    const tasks = runs.map(publish);
    if (kills) tasks.push(crash(runs[round % kinds.length]));
    await Promise.all(tasks);
  }

  const total = ROUNDS * PER_ROUND;
  for (const [hub, subscriber] of Object.entries(subscribers)) {
    await serviceOf(deployment.gateways[0], { hub })
      .group("end")
      .sendToAll("end");
    await subscriber.received("end", 1);
    assert.equal(
      subscriber.connections.length,
      1,
      "the subscriber's session was replaced",
    );
  }
  for (const run of runs) {
    const distinct = new Set(run.numbers).size;
    Object.assign(run, {
      lost: total - distinct,
      duplicated: run.numbers.length - distinct,
    });
    const faults = `${await run.route.cuts()} cuts, ${kills ? ROUNDS : 0} kills, ${run.publisher.gaveUp} calls repeated`;
    t.diagnostic(
      `${run.name}, ${run.hub}: ${total} publishes, ${faults}: ${run.duplicated} duplicated, ${run.lost} lost`,
    );
  }
  for (const {
    name,
    hub,
    lanes,
    publisher,
    numbers,
    lost,
    duplicated,
  } of runs) {
    assert.equal(
      publisher.sessions(),
      1,
      `the session of ${name} in ${hub} was replaced`,
    );
    assert.equal(lost, 0, `${name} in ${hub} lost messages`);
    if (hub === "plain") {
      assert.notEqual(
        duplicated,
        0,
        `${name} caused no duplicate without the guard`,
      );
      continue;
    }
    assert.deepEqual(
      numbers.filter((number, index) => numbers.indexOf(number) < index),
      [],
      `duplicates of ${name}`,
    );
    const byLane = (one, other) => (one % lanes) - (other % lanes);
    assert.deepEqual(
      numbers.toSorted(byLane),
      [...Array(total).keys()].sort(byLane),
      `the order of ${name}`,
    );
  }
  for (const gateway of deployment.gateways)
    assert.equal(
      (await callRest(gateway, "GET", "guarded/audit")).balanced,
      true,
    );
}

// The tests mostly wait for the clients' retry delays.
describe("the retry guard", { concurrency: IS_FULL_SIZE ? 2 : 4 }, () => {
  for (const [where, gatewayCount] of Object.entries(DEPLOYMENTS)) {
    test(`JavaScript and synchronous Python under cuts and kills, ${where}`, (t) => {
      const kinds = [
        pythonClient("sync", 1),
        ...Object.keys(VERSIONS).map(javascript),
      ];
      return publishUnderFaults(t, gatewayCount, kinds, { kills: true });
    });

    // This client gives up its session when a gateway is killed.
    test(`asynchronous Python under cuts, ${where}`, (t) =>
      publishUnderFaults(t, gatewayCount, [pythonClient("async", LANES)], {
        kills: false,
      }));
  }
});
