/** The applications that the tests kill. Arguments: a role, and its settings as JSON. `crash` names where it kills itself. */
import { appendFileSync, existsSync, readFileSync } from "node:fs";

import { fileStore, memoryStore, OncewireClient } from "oncewire-client";

import { sleep, until } from "../../../../tests/tools/js/waiting.js";

const [role, json] = process.argv.slice(2);
const {
  url,
  directory,
  group,
  output,
  ledger,
  count,
  crash,
  work,
  repeatsSignal,
  ...options
} = JSON.parse(json);

// A test's own clock would not show that this process's timers have run.
process.on("SIGUSR2", async () => {
  await sleep(1_000);
  setImmediate(() => console.log("a second has passed"));
});

/** Prints a worker's frame. With `repeatsSignal`, its stop brings a further SIGTERM, as from a launcher. */
function onWorkerFrame({ frame }) {
  console.log(frame.outcome ?? frame.type);
  if (repeatsSignal && frame.type === "unsubscribe") {
    process.kill(process.pid, "SIGTERM");
    setTimeout(() => console.log("repeated"), 200);
  }
}

function reach(point) {
  if (point === crash) process.kill(process.pid, "SIGKILL");
}

async function start(more) {
  const client = new OncewireClient({
    getUrl: () => url,
    store: fileStore(directory),
    acknowledge: "processed",
    ...options,
    ...more,
  });
  client.on("sessionLost", () => {
    console.log("session lost");
    reach("session lost");
  });
  client.on("gap", ({ group }) => group && console.log(`a gap in ${group}`));
  client.on("frame", ({ direction, frame }) =>
    reach(
      `${direction} ${frame.type} ${frame.data ?? frame.messages?.[0].data ?? frame.event ?? ""}`.trim(),
    ),
  );
  const started = await client.start();
  console.log(started.resumed ? "resumed" : "new");
  return { client, ...started };
}

const roles = {
  /** Publishes the numbers up to `count`. The last one that it has handed over is its state. */
  async producer() {
    const store = fileStore(directory);
    const write = store.write.bind(store);
    store.write = async (changes) => {
      const steps = [`storing ${changes.get("state")}`];
      if (changes.get("session")) {
        const { predecessors } = JSON.parse(changes.get("session"));
        const detail = predecessors.length > 0 ? " with a predecessor" : "";
        steps.push(`storing the session${detail}`);
      }
      for (const step of steps) reach(`before ${step}`);
      await write(changes);
      for (const step of steps) reach(`after ${step}`);
    };
    const { client, state = 0, pending } = await start({ store });
    const results = pending.map(({ result }) => result);
    for (let number = state + 1; number <= count; number++) {
      await client.capacity();
      results.push(client.publish(group, { json: number }, { state: number }));
    }
    await Promise.all(results);
    console.log("done");
  },

  /** Its database is a file, and a transaction is one appended line with the message's effect and its watermark. */
  async consumer() {
    const watermark = () =>
      existsSync(ledger) &&
      JSON.parse(readFileSync(ledger, "utf8").trim().split("\n").at(-1))
        .watermark;
    const { client } = await start({
      watermark: () => watermark() || undefined,
    });
    const { complete } = await client.join(group);
    if (complete === false) console.log("gap");
    console.log("joined");
    for await (const message of client.messages()) {
      const number = message.data.json;
      reach(`before processing ${number}`);
      const line = `${JSON.stringify({ number, watermark: message.watermark })}\n`;
      reach(`before persistence ${number}`);
      appendFileSync(ledger, line);
      reach(`after persistence ${number}`);
      await message.processed();
      console.log(`processed ${number}`);
    }
  },

  /** Publishes one output for each input, and counts its inputs in its state. */
  async transformer() {
    let { client, state = 0, pending } = await start();
    await client.join(group);
    console.log("joined");
    state += pending.filter(({ type }) => type === "transaction").length;
    for await (const message of client.messages()) {
      const build = (transaction) => {
        transaction.publish(output, message.data);
        transaction.processed(message);
      };
      await client.transaction(build, { state: ++state });
      console.log(`input ${message.data.json} is number ${state}`);
    }
  },

  /** Completes each job together with its output. */
  async worker() {
    const { client } = await start();
    for await (const job of client.subscribe(group)) {
      reach(`job ${job.data.json}`);
      const build = (transaction) => {
        transaction.publish(output, job.data);
        transaction.complete(job);
      };
      await client.transaction(build).catch((error) => {
        if (error.code !== "Stale") throw error;
      });
    }
  },

  /** Takes jobs with `work.credit` in a loop, or with `work.concurrency` in handlers. */
  async poisoned() {
    const { client } = await start();
    const handle = async (job) => {
      // All jobs are on hand before the first kills the process.
      await until("the signal to go on", () => existsSync(ledger));
      reach(`job ${job.data.json}`);
      await sleep(100);
    };
    if (work.concurrency) return client.work(group, handle, work);
    for await (const job of client.subscribe(group, work)) {
      await handle(job);
      await job.complete().catch(() => {});
    }
  },

  /**
   * A job runs until the file `ledger` exists. With `work.obeys`, it also ends when it is cancelled. With `work.hostListens`,
   * the application has a listener of its own for SIGTERM.
   */
  async stoppable() {
    const { obeys, hostListens, keepsClient, hasExitHook, ...workOptions } =
      work;
    if (hasExitHook) (await import("signal-exit")).onExit(() => {});
    const { client } = await start({ store: memoryStore() });
    if (hostListens) process.once("SIGTERM", () => console.log("host"));
    const handle = async ({ data, signal }) => {
      console.log(`began ${data.json}`);
      signal.addEventListener("abort", () => console.log("cancelled"));
      const isOver = () => existsSync(ledger) || (obeys && signal.aborted);
      await until("the job's end", isOver);
    };
    client.on("frame", onWorkerFrame);
    await client.work(group, handle, workOptions);
    console.log("stopped");
    if (!keepsClient) await client.close();
  },

  /**
   * Like `stoppable`, but in a loop that it starts again whenever that ends. With `work.hostCloses`, the application closes
   * the client on SIGTERM.
   */
  async looping() {
    const { client } = await start({ store: memoryStore() });
    if (work.hostCloses) {
      process.on("SIGTERM", () => client.close({ graceSeconds: 600 }));
    }
    client.on("frame", onWorkerFrame);
    do {
      for await (const job of client.subscribe(group, { credit: 2 })) {
        console.log(`began ${job.data.json}`);
        const isOver = () => existsSync(ledger) || job.signal.aborted;
        await until("the job's end", isOver);
        await (job.signal.aborted ? job.abandon() : job.complete());
      }
    } while (!work.hostCloses);
  },

  async owner() {
    const store = fileStore(directory);
    const entries = await store
      .open()
      .catch((error) => void console.log(error.name));
    if (!entries) return;
    await store.write(new Map([["owner", String(process.pid)]]));
    console.log("owner");
    setInterval(() => store, 60_000);
  },
};

await roles[role]();
