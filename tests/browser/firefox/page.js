/** A page with our client and Azure's. Each is a member of the room, and publishes numbers to it. */
import { WebPubSubClient } from "@azure/web-pubsub-client";

import {
  OncewireClient,
  sessionStore,
} from "../../../clients/typescript/dist/browser.js";

const ROOM = "room";

async function getUrl() {
  const response = await fetch("/url", { cache: "no-store" });
  return response.text();
}

/** Its state is all that it has received, in this page and the earlier ones. */
globalThis.startOurs = async () => {
  const client = new OncewireClient({
    getUrl,
    store: sessionStore("page"),
    acknowledge: "processed",
  });
  const { state: received = [], resumed, pending } = await client.start();
  await client.join(ROOM);
  void (async () => {
    for await (const message of client.messages()) {
      received.push(message.data.json);
      message.processed({ state: received });
    }
  })();
  globalThis.ours = {
    client,
    received,
    publish(numbers) {
      for (const number of numbers)
        client.publish(ROOM, { json: { from: "ours", number } });
    },
  };
  return { resumed, pending: pending.length, id: client.connectionId };
};

globalThis.startAzure = async () => {
  const client = new WebPubSubClient(
    { getClientAccessUrl: getUrl },
    { messageRetryOptions: { maxRetries: 1_000, retryDelayInMs: 100 } },
  );
  globalThis.azure = {
    received: [],
    sessions: 0,
    // A retry with the same ack id is not executed again.
    async publish(numbers) {
      for (const number of numbers) {
        const data = { from: "azure", number };
        await client.sendToGroup(ROOM, data, "json", { ackId: 1_000 + number });
      }
    },
  };
  client.on("connected", () => azure.sessions++);
  client.on("group-message", ({ message }) =>
    azure.received.push(message.data),
  );
  await client.start();
  await client.joinGroup(ROOM);
};
