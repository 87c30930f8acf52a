/** The applications that the tests kill. Arguments: a role, and its settings as JSON. `crash` names where it kills itself. */
import { appendFileSync, existsSync, readFileSync } from "node:fs";

import { fileStore, OncewireClient } from "oncewire-client";

const [role, json] = process.argv.slice(2);
const { url, directory, group, output, ledger, count, crash, ...options } =
  JSON.parse(json);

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
  client.on("sessionLost", () => console.log("session lost"));
  client.on("frame", ({ direction, frame }) =>
    reach(
      `${direction} ${frame.type} ${frame.data ?? frame.messages?.[0].data ?? ""}`.trim(),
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
      reach(`before storing ${changes.get("state")}`);
      await write(changes);
      reach(`after storing ${changes.get("state")}`);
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
    await client.join(group);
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
