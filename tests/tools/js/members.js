/**
 * Our client and Azure's as members for `compression.js`. This file also runs in browsers.
 *
 * A member has three methods: `publish(payloads)` waits for the acks, `count()` is the number of messages so far, and
 * `stop()` returns `{ payloads, sessions }`.
 */

function toBytes(base64) {
  return Uint8Array.from(atob(base64), (character) => character.charCodeAt(0));
}

function toBase64(bytes) {
  const characters = Array.from(bytes, (byte) => String.fromCharCode(byte));
  return btoa(characters.join(""));
}

export async function startOurs(OncewireClient, { url, group, protocol }) {
  const client = new OncewireClient({ getUrl: () => url, protocol });
  const payloads = [];
  let sessions = 1;
  client.on("sessionLost", () => sessions++);
  await client.start();
  void (async () => {
    for await (const { data } of client.messages()) {
      const { text, binary } = data;
      payloads.push(binary ? { binary: toBase64(binary) } : { text });
    }
  })();
  const publish = ({ text, binary }) =>
    client.publish(group, binary ? { binary: toBytes(binary) } : { text });
  return {
    async publish(payloads) {
      await Promise.all(payloads.map(publish));
    },
    count: () => payloads.length,
    async stop() {
      await client.close();
      return { payloads, sessions };
    },
  };
}

export async function startAzure(WebPubSubClient, { url, group }) {
  const client = new WebPubSubClient(url, {
    messageRetryOptions: { maxRetries: 1_000, retryDelayInMs: 100 },
  });
  const payloads = [];
  let sessions = 0;
  let ackId = 0;
  client.on("connected", () => sessions++);
  client.on("group-message", ({ message: { dataType, data } }) => {
    if (dataType === "text") payloads.push({ text: data });
    else payloads.push({ binary: toBase64(new Uint8Array(data)) });
  });
  await client.start();
  return {
    // A retry with the same ack id is not executed again.
    async publish(payloads) {
      for (const { text, binary } of payloads) {
        const data = text ?? toBytes(binary).buffer;
        const dataType = binary ? "binary" : "text";
        await client.sendToGroup(group, data, dataType, { ackId: ++ackId });
      }
    },
    count: () => payloads.length,
    stop() {
      client.stop();
      return { payloads, sessions };
    },
  };
}
