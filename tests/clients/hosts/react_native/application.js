/** Uses each feature of the client in Hermes, with the globals that React Native sets up. */
import "./device.js";
import "react-native/Libraries/EventEmitter/RCTDeviceEventEmitter";
import "react-native/Libraries/Core/setUpXHR";

import { OncewireClient, sessionStore } from "oncewire-client";

async function take(count, iterable) {
  const items = [];
  for await (const item of iterable) {
    if (items.push(item) === count) break;
  }
  return items;
}

async function useAll(url, protocol) {
  const client = new OncewireClient({
    getUrl: () => new Response(url),
    protocol,
    store: sessionStore(protocol),
  });
  const errors = [];
  client.on("error", ({ name }) => errors.push(name));
  await client.start();

  const group = `kept.${protocol} 😀`;
  await client.publish(group, { text: "é😀" });
  const connected = new Promise((resolve) => client.on("connected", resolve));
  call("cut");
  await client.publish(group, { binary: Uint8Array.of(0, 255) });
  const { resumed, userId } = await connected;
  const [text, binary] = await take(2, client.group(group, { rewind: "2" }));

  const answers = client.group(`answers.${protocol}`);
  await answers.ready;
  await client.stream(answers.name, async function* () {
    yield "ü";
  });
  const [, answer] = await take(2, answers.streams());

  const controller = new AbortController();
  controller.abort();
  const { signal } = controller;
  const aborted = await client
    .invoke("ask", { text: "" }, { signal })
    .catch(({ name }) => name);

  await client.publish(protocol, { json: "dead" });
  await client.publish(protocol, { json: "interrupted" });
  let cancelled;
  for await (const job of client.subscribe(protocol)) {
    if (job.data.json === "dead") {
      await job.deadLetter({ reason: `a${"é".repeat(600)}` });
    } else {
      await client.suspend({ graceSeconds: 0 });
      cancelled = job.signal.reason?.name;
    }
  }

  return {
    errors,
    resumed,
    userId,
    data: [text.data.text, [...binary.data.binary]],
    answer: [answer.text, answer.status],
    aborted,
    cancelled,
  };
}

/** Gives up on a resume whose handshake is under way. */
async function stopWhileResuming(url) {
  const client = new OncewireClient({ getUrl: () => url });
  await client.start();
  globalThis.suspend = () => void client.suspend();
  call("cut");
}

const SCENES = { useAll, stopWhileResuming };

globalThis.play = (name, ...args) => {
  SCENES[name](...args).then(
    (result) => call("done", result),
    (error) => call("failed", `${error}\n${error?.stack}`),
  );
};
