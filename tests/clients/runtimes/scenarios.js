/** What each runtime runs. A scenario returns what it has seen, as JSON. */
import { OncewireClient } from "oncewire-client";
import { Hub } from "oncewire-client/server";

const ROOM = "room.1";
const ROLES = [
  "webpubsub.joinLeaveGroup",
  "webpubsub.sendToGroup",
  "oncewire.subscribe",
];

/** No call may give up because the machine is slow. */
const retrySeconds = 240;

async function connect(connectionString, options) {
  const hub = new Hub("chat", connectionString);
  const getUrl = () => hub.clientUrl({ user: "ada", roles: ROLES });
  const client = new OncewireClient({ getUrl, ...options });
  const { resumed } = await client.start();
  return { client, resumed };
}

/** Calls the gateway in each way that `Hub` has. */
export async function useHub({ connectionString }) {
  const hub = new Hub("chat", connectionString, { retrySeconds });
  const publish = () => hub.publish(ROOM, { text: "é" }, { id: "first" });
  const duplicates = [(await publish()).duplicate, (await publish()).duplicate];
  await hub.transaction([{ group: ROOM, data: { json: 1 } }]);
  await hub.stream(ROOM, ["part"]);
  await hub.putSubscription("jobs", ["jobs"]);
  await hub.deleteSubscription("jobs");
  await hub.revokeTokens("eve");
  const { value } = await hub.history(ROOM);
  return { duplicates, history: value.slice(0, 3).map(({ data }) => data) };
}

/** Publishes the numbers up to `count` to itself. Halfway, it fetches `cutUrl`, which breaks its socket. */
export async function publishThroughCut({
  connectionString,
  protocol,
  count,
  cutUrl,
}) {
  const { client } = await connect(connectionString, { protocol });
  const { connectionId } = client;
  await client.join(ROOM);
  const publishes = [];
  for (let number = 1; number <= count; number++) {
    // Every other message is large enough to be compressed.
    const padding = "x".repeat((number % 2) * 2_000);
    publishes.push(client.publish(ROOM, { json: { number, padding } }));
    if (number === count / 2) await fetch(cutUrl);
  }
  const received = [];
  for await (const { data } of client.messages()) {
    received.push(data.json.number);
    if (data.json.number === count) break;
  }
  await Promise.all(publishes);
  const isSameSession = client.connectionId === connectionId;
  await client.close();
  return { received, isSameSession };
}

/** Suspends a client whose session is in a file, and starts another. */
export async function resumeFromFile({ connectionString, folder }) {
  const { fileStore } = await import("oncewire-client");
  const first = await connect(connectionString, { store: fileStore(folder) });
  await first.client.suspend();
  const second = await connect(connectionString, { store: fileStore(folder) });
  await second.client.close();
  return [first.resumed, second.resumed];
}

/** Makes requests in turn without retries, and returns the name of each one's error, or `"done"`. */
export async function request({ connectionString, methods }) {
  const hub = new Hub("chat", connectionString, { retrySeconds: 0 });
  const outcomes = [];
  for (const method of methods) {
    try {
      await hub.request(method, "anything");
      outcomes.push("done");
    } catch (error) {
      outcomes.push(error.name);
    }
  }
  return outcomes;
}
