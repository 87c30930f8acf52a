/** Writes one store of the TypeScript client. `../write.js` runs it inside the client's package of a commit. */
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

import { fileStore, OncewireClient, sessionStore } from "oncewire-client";

const { name, directory, prefix, url, ...job } = JSON.parse(process.argv[2]);
const isConsumer = !["gap", "browser"].includes(name);
const answers = createInterface(process.stdin);

async function step(...values) {
  console.log(JSON.stringify(values));
  await once(answers, "line");
}

/** Provides the parts of a browser that `sessionStore` uses. */
function openTab() {
  class Storage {
    getItem(key) {
      return Object.hasOwn(this, key) ? this[key] : null;
    }
    setItem(key, value) {
      this[key] = value;
    }
    removeItem(key) {
      delete this[key];
    }
  }
  const page = new EventTarget();
  const locks = { request: async (_, hold) => hold() };
  Object.defineProperty(globalThis, "navigator", { value: { locks } });
  Object.assign(globalThis, {
    sessionStorage: new Storage(),
    localStorage: new Storage(),
    addEventListener: page.addEventListener.bind(page),
    removeEventListener: page.removeEventListener.bind(page),
  });
  return page;
}

const page = name === "browser" ? openTab() : undefined;
const store = page ? sessionStore("chat") : fileStore(directory);
/** The values that have reached the store. */
const written = [];
const write = store.write.bind(store);
store.write = async (changes) => {
  await write(changes);
  written.push(...changes.values());
};
async function untilStored(text) {
  while (!written.some((value) => value?.includes(text))) await sleep(20);
}

let watermark = job.watermark ?? undefined;
const client = new OncewireClient({
  getUrl: () => url,
  store,
  protocol: name === "protobuf" ? "protobuf" : "json",
  ...(isConsumer && { acknowledge: "processed", watermark: () => watermark }),
});
const eventOf = (event) => new Promise((resolve) => client.on(event, resolve));
const unanswered = (request) => void request.catch(() => {});
await client.start();

if (name === "gap") {
  // The gap of a group without history waits in the store for a call of `messages()`.
  await client.join("plain");
  await step("end", client.connectionId);
  await untilStored('{"group":"plain","reason":');
}

await client.join(`${prefix}.in`, { metadata: { name: "Ann" } });
if (!["lost", "gap"].includes(name)) {
  await client.join(`${prefix}.left`);
  await step("publish", `${prefix}.left`, "read");
  await step("publish", `${prefix}.in`, "1");
  const messages = client.messages();
  for (const count of [1, 2]) {
    const { value: message } = await messages.next();
    watermark = message.watermark;
    await message.processed(isConsumer ? { state: { count } } : {});
  }
  await client.leave(`${prefix}.left`);
  if (isConsumer) {
    // The application commits this message, and is killed before it tells the client.
    await step("publish", `${prefix}.in`, "committed");
    watermark = (await messages.next()).value.watermark;
  }
}

const out = `${prefix}.out`;
await step("loseResponses");
unanswered(client.publish(out, { text: "executed" }));
await step("awaitMessage", out);
await Promise.all([eventOf("disconnected"), step("goOffline")]);
await step("publish", `${prefix}.in`, "2");
await step("publish", `${prefix}.late`, "earlier");

const rewound = name === "lost" ? [] : [`${prefix}.late`];
if (isConsumer && name !== "lost") rewound.push(`${prefix}.left`);
let hasRewind = rewound.length > 0;
for (const group of rewound) {
  // Not every commit lets a consumer rewind.
  const join = client.join(group, { rewind: 10 });
  await Promise.race([join, sleep(100)]).catch(() => (hasRewind = false));
}
const options = { id: `${name}-1`, metadata: { trace: "7" } };
unanswered(client.publish(out, { text: "text é" }, options));
unanswered(client.publish(out, { json: { order: [7, null] } }));
unanswered(client.publish(out, { binary: Uint8Array.of(0, 255) }));
unanswered(client.publish(out, { protobuf: Uint8Array.of(10, 1, 116) }));
unanswered(client.publish(out, { text: "expired" }, { ttlSeconds: 1 }));
unanswered(
  client.transaction((transaction) => {
    transaction.publish(out, { text: "one" });
    transaction.publish(out, { text: "two" });
  }),
);
unanswered(client.publish(out, { text: "last" }, { state: "final" }));
await untilStored('"final"');

const { connectionId } = client;
if (page) {
  page.dispatchEvent(new Event("pagehide"));
  const { sessionStorage, localStorage } = globalThis;
  const text = JSON.stringify({ sessionStorage, localStorage }, null, 2);
  writeFileSync(`${directory}/storage.json`, `${text}\n`);
}
await step("kill", {
  connectionId,
  hasRewind,
  watermark: isConsumer ? watermark : undefined,
});
