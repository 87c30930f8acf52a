/** Workers that are stopped, crash or block, and `work`. */
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { writeFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";

import { runDeploys } from "./deploy/deploys.js";
import {
  CONFIG,
  connect,
  Deployment,
  next,
  numbers,
  PROTOCOLS,
  publishAll,
  run,
  subscriptionsOf,
  temporaryDirectory,
  until,
  urlOf,
  within,
} from "./support/scene.js";

const jobsOf = (subscription) => subscription[Symbol.asyncIterator]();

/** Sends a second signal, late enough not to count as a repeat of the first. */
async function signalAgain(worker, signal) {
  worker.child.kill("SIGUSR2");
  await worker.printed("a second has passed");
  worker.child.kill(signal);
}

test("a rolling deploy starts no job twice, and uses up no attempt", async (t) => {
  t.diagnostic(await runDeploys(t, { jobs: 60, deploys: 1, jobMsMax: 500 }));
});

test("workers", { concurrency: 4 }, async (t) => {
  const { gateways } = await Deployment.start(t, 1, { toml: CONFIG });
  const [gateway] = gateways;
  const { create, rest, status, messages } = subscriptionsOf(gateway);
  const producer = await connect(t, gateway);
  const tests = [];
  const add = (name, body) => tests.push(t.test(name, body));

  async function queueOf(values, settings) {
    const name = await create(settings);
    await publishAll(producer, name, values);
    return name;
  }

  /** Returns the number and the attempt of the job that another worker gets next. */
  async function nextOfAnother(t, name) {
    const client = await connect(t, gateway);
    const job = await next(jobsOf(client.subscribe(name)));
    await job.complete();
    return [job.data.json, job.attempt];
  }

  async function settingsOf(t, group, work) {
    const folder = await temporaryDirectory(t);
    const [directory, ledger] = ["store", "go"].map((name) =>
      path.join(folder, name),
    );
    return { url: await urlOf(gateway), directory, ledger, group, work };
  }

  /** Starts a process that has begun the first of two jobs, and sends it SIGTERM. */
  async function terminate(t, work, role = "stoppable") {
    const name = await queueOf([1, 2]);
    const settings = await settingsOf(t, name, work);
    const worker = run(t, role, settings);
    await worker.printed("began 1");
    worker.child.kill("SIGTERM");
    await worker.printed("unsubscribe");
    return { name, worker, endJob: () => writeFile(settings.ledger, "") };
  }

  for (const protocol of PROTOCOLS) {
    add(`a release uses up no attempt, in ${protocol}`, async (t) => {
      const name = await queueOf([1], { deliveriesMax: 1 });
      const client = await connect(t, gateway, { protocol });
      const jobs = jobsOf(client.subscribe(name));
      const first = await next(jobs);
      await assert.rejects(first.release({ delaySeconds: 43_201 }), {
        code: "BadRequest",
      });
      await first.release({ delaySeconds: 0, reason: "429" });
      const second = await next(jobs);
      await client.transaction((transaction) =>
        transaction.release(second, { delaySeconds: 0 }),
      );
      const third = await next(jobs);
      assert.deepEqual([third.key, third.attempt], [first.key, 1]);
      await third.complete();
      assert.equal((await status(name)).released, 2);
    });
  }

  add("a delay is rounded up to whole seconds", async (t) => {
    const client = await connect(t, gateway);
    const job = await next(jobsOf(client.subscribe(await queueOf([1]))));
    await assert.rejects(job.release({ delaySeconds: -0.5 }), {
      code: "BadRequest",
    });
    await job.release({ delaySeconds: 1.2 });
    assert.equal(client.frames("settle").at(-1).delaySeconds, 2);
  });

  add(
    "work completes a job whose handler returns, and abandons one whose handler throws",
    async (t) => {
      const name = await queueOf(numbers(3), { deliveriesMax: 1 });
      const client = await connect(t, gateway);
      const stop = new AbortController();
      let begun = 0;
      const handler = async (job) => {
        begun++;
        await until("three handlers at once", () => begun === 3);
        stop.abort();
        if (job.data.json === 2) throw new Error("no disk");
        if (job.data.json === 3) await job.deadLetter({ reason: "unwanted" });
      };
      await within(
        "the worker's end",
        client.work(name, handler, { concurrency: 3, signal: stop.signal }),
      );
      const reasons = (await messages(name, "dead")).map(
        ({ reason }) => reason,
      );
      assert.deepEqual(reasons.sort(), ["Error: no disk", "unwanted"]);
      assert.equal((await status(name)).completed, 1);
      assert.deepEqual(client.events.error.map(String), ["Error: no disk"]);
      await assert.rejects(client.work("missing", handler), {
        code: "NotFound",
      });
      await assert.rejects(
        client.work(name, handler, { graceSeconds: -1 }),
        TypeError,
      );
    },
  );

  add("work abandons a job whose transaction was refused", async (t) => {
    const name = await queueOf([1], { deliveriesMax: 1 });
    const claims = { roles: ["oncewire.subscribe"] };
    const client = await connect(t, gateway, { claims });
    const stop = new AbortController();
    const handler = (job) => {
      stop.abort();
      return client.transaction((transaction) => {
        transaction.publish("forbidden", job.data);
        transaction.complete(job);
      });
    };
    const working = client.work(name, handler, { signal: stop.signal });
    await within("the worker's end", working);
    assert.ok(client.frames("settle").length > 0);
    await until("the dead letter", async () => (await status(name)).dead === 1);
    assert.match((await messages(name, "dead"))[0].reason, /Forbidden/);
  });

  add(
    "on SIGTERM, the running job is completed, no other begins, and the process ends",
    async (t) => {
      const { name, worker, endJob } = await terminate(t, {
        graceSeconds: 600,
        keepsClient: true,
      });
      await endJob();
      assert.equal((await worker.exited()).code, 143);
      assert.ok(worker.lines.includes("complete"));
      assert.ok(!worker.lines.includes("began 2"));
      assert.deepEqual(await nextOfAnother(t, name), [2, 1]);
    },
  );

  add(
    "a loop stops on SIGTERM as well, and takes no job after it",
    async (t) => {
      const { name, worker, endJob } = await terminate(t, {}, "looping");
      await endJob();
      assert.equal((await worker.exited()).code, 143);
      assert.ok(worker.lines.includes("complete"));
      assert.ok(!worker.lines.includes("began 2"));
      assert.deepEqual(await nextOfAnother(t, name), [2, 1]);
    },
  );

  add("a second signal ends the grace time of a loop's close", async (t) => {
    const { worker } = await terminate(t, { hostCloses: true }, "looping");
    await signalAgain(worker, "SIGTERM");
    assert.equal((await worker.exited()).code, 0);
    assert.ok(worker.lines.includes("abandon"));
  });

  for (const role of ["stoppable", "looping"]) {
    add(
      `a signal that comes twice counts once, for a ${role} worker`,
      async (t) => {
        const work = { graceSeconds: 600, obeys: true };
        const settings = await settingsOf(t, await queueOf([1]), work);
        const worker = run(t, role, { ...settings, repeatsSignal: true });
        await worker.printed("began 1");
        worker.child.kill("SIGTERM");
        await worker.printed("repeated");
        await writeFile(settings.ledger, "");
        await worker.exited();
        assert.ok(worker.lines.includes("complete"));
      },
    );
  }

  add("the listener of signal-exit is not the application's", async (t) => {
    const { worker } = await terminate(t, {
      graceSeconds: 0,
      hasExitHook: true,
    });
    assert.equal((await worker.exited()).code, 143);
  });

  add("a second signal ends the grace time", async (t) => {
    const { name, worker } = await terminate(t, {
      graceSeconds: 600,
      obeys: true,
    });
    await signalAgain(worker, "SIGINT");
    await worker.exited();
    assert.ok(worker.lines.includes("abandon"));
    assert.equal((await status(name)).completed, 0);
  });

  add(
    "a job that ignores its cancellation is abandoned as the process exits",
    async (t) => {
      const { name, worker } = await terminate(t, { graceSeconds: 0 });
      assert.equal((await worker.exited()).code, 143);
      await until(
        "the abandonment",
        async () => (await messages(name, "leased")).length === 0,
      );
    },
  );

  add(
    "if the application listens too, the process is left to it, and the job until its handler stops",
    async (t) => {
      const name = await queueOf([1], {
        ackWaitSeconds: 3,
        deliveriesMax: 100,
      });
      const settings = await settingsOf(t, name, {
        graceSeconds: 0,
        hostListens: true,
      });
      const worker = run(t, "stoppable", settings);
      await worker.printed("began 1");
      worker.child.kill("SIGTERM");
      await worker.printed("host");
      await worker.printed("cancelled");
      const since = () => worker.lines.slice(worker.lines.indexOf("cancelled"));
      const renewals = () => since().filter((line) => line === "renew").length;
      // On an overloaded machine, the lease can run out.
      await until(
        "three renewals",
        async () => renewals() >= 3 || (await status(name)).outstanding === 0,
      );
      assert.ok(!worker.lines.includes("abandon"));
      await writeFile(settings.ledger, "");
      assert.equal((await worker.exited()).code, 0);
    },
  );

  add(
    "close lets a loop finish its job, and releases those that wait",
    async (t) => {
      const name = await queueOf(numbers(2), { deliveriesMax: 1 });
      const client = await connect(t, gateway);
      const jobs = jobsOf(client.subscribe(name, { credit: 2 }));
      const job = await next(jobs);
      await until("both jobs", () => client.frames("message").length === 2);
      const closed = client.close({ graceSeconds: 600 });
      assert.equal(job.signal.aborted, false);
      assert.deepEqual(await nextOfAnother(t, name), [2, 1]);
      assert.equal(await next(jobs), undefined);
      await client.transaction((transaction) => {
        transaction.publish(`${name}-output`, job.data);
        transaction.complete(job);
      });
      await within("the close", closed);
      assert.equal((await status(name)).completed, 2);
    },
  );

  add(
    "close delays the job of a loop that outlasts the grace time",
    async (t) => {
      const [name, client] = [await queueOf([1]), await connect(t, gateway)];
      const job = await next(jobsOf(client.subscribe(name)));
      const closed = client.close({ graceSeconds: 600 });
      await within(
        "the close",
        Promise.all([closed, client.close({ graceSeconds: 0 })]),
      );
      assert.equal(job.signal.reason.name, "ClosedError");
      const settled = client
        .frames("settle")
        .map(({ outcome, delaySeconds }) => [outcome, delaySeconds]);
      assert.deepEqual(settled, [["abandon", 30]]);
    },
  );

  add(
    "a job that waits behind one that hangs is released after renewForSeconds",
    async (t) => {
      const name = await queueOf([1]);
      const client = await connect(t, gateway);
      const options = { credit: 2, renewForSeconds: 0 };
      await next(jobsOf(client.subscribe(name, options)));
      await rest("PATCH", name, { ackWaitSeconds: 2, deliveriesMax: 100 });
      await publishAll(producer, name, [2]);
      // On an overloaded machine, a lease can run out first.
      await until("a release", async () => {
        assert.ok(client.frames("message").at(-1).delivery.attempt < 10);
        return (await status(name)).released > 0;
      });
    },
  );

  add(
    "close does not wait for ever for a handler, whose job stays leased until it stops",
    async (t) => {
      const [name, client] = [await queueOf([1]), await connect(t, gateway)];
      let leased;
      const handler = async () => {
        await client.close();
        leased = await messages(name, "leased");
      };
      const options = { graceSeconds: 0, signal: new AbortController().signal };
      await within("the worker's end", client.work(name, handler, options));
      assert.equal(leased.length, 1);
      assert.deepEqual(await nextOfAnother(t, name), [1, 2]);
      await until("the client's end", () => client.status === "closed");
    },
  );

  add("suspend lets a job finish, and releases those that wait", async (t) => {
    const name = await queueOf(numbers(2), { deliveriesMax: 1 });
    const client = await connect(t, gateway);
    const job = await next(jobsOf(client.subscribe(name, { credit: 2 })));
    await until("both jobs", () => client.frames("message").length === 2);
    const suspended = client.suspend({ graceSeconds: 600 });
    assert.equal(job.signal.aborted, false);
    assert.deepEqual(await nextOfAnother(t, name), [2, 1]);
    await job.complete();
    await within("the client's end", suspended);
  });

  for (const [work, ackWaitSeconds] of [
    [{ credit: 8 }, 3_600],
    [{ concurrency: 8 }, 3],
  ]) {
    add(
      `a job that kills its worker takes no other with it, with ${Object.keys(work)}`,
      async (t) => {
        const name = await queueOf(numbers(8), {
          deliveriesMax: 3,
          ackWaitSeconds,
        });
        const settings = {
          ...(await settingsOf(t, name, work)),
          crash: "job 1",
        };
        let crashes = 0;
        let worker = run(t, "poisoned", settings);
        await until(
          "all leases",
          async () => (await status(name)).outstanding === 8,
        );
        await writeFile(settings.ledger, "");
        await until("the end of all jobs", async () => {
          if (worker.child.signalCode) {
            // On a slow machine, a last attempt must not run out.
            if (++crashes === 2)
              await rest("PATCH", name, { ackWaitSeconds: 3_600 });
            worker = run(t, "poisoned", settings);
          }
          const { completed, deadLettered } = await status(name);
          return completed + deadLettered === 8;
        });
        assert.deepEqual(
          (await messages(name, "dead")).map(({ data }) => data),
          [1],
        );
      },
    );
  }

  await Promise.all(tests);

  await t.test(
    "the error names an event loop that was blocked for longer than the lease",
    async (t) => {
      const ways = {
        complete: (job) => job.complete(),
        transaction: (job) => client.transaction((one) => one.complete(job)),
        stream: (job) => client.stream("answers", ["a"], { job }),
        signal: async ({ signal }) => {
          await until("the cancellation", () => signal.aborted);
          throw signal.reason;
        },
      };
      const client = await connect(t, gateway);
      const name = await queueOf(numbers(4), {
        ackWaitSeconds: 2,
        deliveriesMax: 1,
      });
      const iterator = jobsOf(client.subscribe(name, { credit: 4 }));
      const jobs = await Promise.all(numbers(4).map(() => next(iterator)));
      blockUntilDead(gateway, name, jobs.length);
      const blocked =
        /^Stale: .*the event loop was blocked for [\d.]+ s, so the lease of 2 s/;
      await Promise.all(
        Object.values(ways).map((way, index) =>
          assert.rejects(way(jobs[index]), { code: "Stale", message: blocked }),
        ),
      );
      assert.equal(client.events.error.length, jobs.length);
      assert.match(client.events.error[0].stack, /event loop was blocked/);
    },
  );

  await t.test(
    "a job whose lease ran out during a block does not begin, whether it had been read or not",
    async (t) => {
      const settings = { ackWaitSeconds: 2, deliveriesMax: 1 };
      const name = await queueOf([1], settings);
      const client = await connect(t, gateway);
      const jobs = jobsOf(client.subscribe(name, { credit: 2 }));
      await until("the delivery", () => client.frames("message").length === 1);
      blockUntilDead(gateway, name, 2, { publishes: 2 });
      const job = next(jobs);
      await rest("PATCH", name, { ackWaitSeconds: 3_600 });
      await publishAll(producer, name, [3]);
      assert.equal((await job).data.json, 3);
    },
  );

  await t.test(
    "a job does not begin after the handler beside it has blocked for longer than the lease",
    async (t) => {
      const settings = { ackWaitSeconds: 2, deliveriesMax: 1 };
      const name = await queueOf([1, 2], settings);
      const client = await connect(t, gateway);
      const stop = new AbortController();
      const begun = [];
      const handler = ({ data }) => {
        begun.push(data.json);
        if (data.json === 1) blockUntilDead(gateway, name, 2);
        if (data.json === 3) stop.abort();
      };
      const options = { concurrency: 2, signal: stop.signal };
      const working = client.work(name, handler, options);
      await until("the deaths", async () => (await status(name)).dead === 2);
      await rest("PATCH", name, { ackWaitSeconds: 3_600 });
      await publishAll(producer, name, [3]);
      await within("the worker's end", working);
      assert.ok(!begun.includes(2));
    },
  );
});

/**
 * Blocks the event loop for 2 s, and then until the subscription has `count` dead letters. `publishes` is a further job,
 * which is published meanwhile.
 */
function blockUntilDead({ endpoint }, name, count, { publishes } = {}) {
  const support = new URL("support/scene.js", import.meta.url);
  const script = `
    import { serviceOf, subscriptionsOf, until } from "${support}";
    const gateway = { endpoint: "${endpoint}" };
    const { status } = subscriptionsOf(gateway);
    if (${publishes}) await serviceOf(gateway).group("${name}").sendToAll(${publishes});
    await new Promise((resolve) => setTimeout(resolve, 2_000));
    await until("the dead letters", async () => (await status("${name}")).deadLettered === ${count});`;
  execFileSync(process.execPath, ["--input-type=module", "--eval", script]);
}
