/** The campaign's readers. The live ones have `completed()` and, once all groups are finished, `streams()`. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { mkdtemp, readFile, rm } from "node:fs/promises";
import http from "node:http";
import os from "node:os";
import path from "node:path";
import { json } from "node:stream/consumers";

import { startCommand } from "../../tools/js/processes.js";
import { VERSIONS } from "../../tools/js/versions.js";
import { until } from "../../tools/js/waiting.js";
import { chromiumPath, FLAGS } from "../support/browser.js";
import { GROUPS, Transcript } from "./answers.js";
import { clientUrl, Session } from "./connections.js";

/** The streams that a group's history keeps, and that a late reader asks for. */
export const [KEPT, REWIND] = [50, 5];
const MEMBER = { "webpubsub.group": GROUPS };

function reader(name, transcript) {
  const streams = () =>
    transcript.finished.size === GROUPS.length && transcript.streams;
  return {
    name,
    transcript,
    completed: () => transcript.complete.size,
    streams,
  };
}

export async function liveReader(scope, endpoints, partsMax) {
  const transcript = new Transcript(partsMax);
  const session = new Session(endpoints, {
    claims: MEMBER,
    onFrame: (frame) => frame.type === "message" && transcript.add(frame),
  });
  scope.after(async () => session.close());
  await until("a reader's session", () => session.connected);
  return reader("a reliable session", transcript);
}

export async function sdkReader(scope, endpoint, partsMax) {
  const transcript = new Transcript(partsMax);
  const client = new VERSIONS["1.1.0"](
    clientUrl(endpoint.replace("http", "ws"), MEMBER),
    { autoReconnect: false },
  );
  // The SDK swallows what a handler throws.
  const fail = (error) =>
    setImmediate(() => assert.fail(`the official SDK: ${error.message}`));
  /** The loops of two attempts of a job would otherwise run at once. */
  const loops = new Map();
  const read = async (stream) => {
    const { groupName: group, streamId } = stream;
    const terminal = { streamId, streamSequenceId: 1, endOfStream: true };
    try {
      for await (const message of stream) {
        transcript.add({ group, data: message.data, stream: message.stream });
        terminal.streamSequenceId++;
      }
    } catch (error) {
      if (error.name !== "Stale") throw error;
      terminal.error = error;
    }
    transcript.add({ group, stream: terminal });
  };
  client.onGroupStream((stream) => {
    const earlier = loops.get(stream.streamId) ?? Promise.resolve();
    loops.set(stream.streamId, earlier.then(() => read(stream)).catch(fail));
  });
  client.on(
    "group-message",
    ({ message }) => message.stream || transcript.add(message),
  );
  const onStopped = () => fail(new Error("its session has ended"));
  const connected = new Promise((resolve) => client.on("connected", resolve));
  client.on("stopped", onStopped);
  scope.after(async () => {
    client.off("stopped", onStopped);
    client.stop();
  });
  await client.start();
  await connected;
  return reader("the official SDK", transcript);
}

/** Chromium runs without Playwright, which would copy each event through the debugging protocol. */
export async function eventSourceReader(scope, endpoint, partsMax) {
  const urls = GROUPS.map(
    (group) =>
      `${clientUrl(endpoint, MEMBER, `/groups/${group}/events`)}&rewind=${KEPT}`,
  );
  const script = await readFile(new URL("answers.js", import.meta.url), "utf8");
  const page = `<meta charset="utf-8"><script type="module">${script}\n(${follow})(${JSON.stringify(urls)}, ${partsMax})</script>`;
  let report = {};
  const server = http.createServer(async (request, response) => {
    if (request.method === "POST")
      report = await json(request).catch(() => report);
    assert.equal(report.problem, undefined, `EventSource: ${report.problem}`);
    response
      .setHeader("content-type", "text/html")
      .end(request.method === "GET" ? page : "");
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  const profile = await mkdtemp(path.join(os.tmpdir(), "oncewire-chromium-"));
  const args = [
    ...FLAGS,
    "--headless",
    "--disable-dev-shm-usage",
    "--disable-background-timer-throttling",
    "--remote-debugging-port=0",
  ];
  args.push(
    `--user-data-dir=${profile}`,
    `http://127.0.0.1:${server.address().port}/`,
  );
  const { child, ended } = startCommand(chromiumPath(), args, { onLine() {} });
  scope.after(async () => {
    child.kill("SIGTERM");
    await ended;
    server.close();
    await rm(profile, { recursive: true, force: true, maxRetries: 10 });
  });
  await until("the page's event sources", () => report.isOpen);
  return {
    name: "EventSource",
    completed: () => report.completed,
    streams: () => report.streams,
  };
}

/** Runs in the page, and leaves reconnecting to the browser. */
async function follow(urls, partsMax) {
  const transcript = new Transcript(partsMax);
  let problem;
  addEventListener("error", (event) => (problem ??= event.message));
  const sources = urls.map((url) => new EventSource(url));
  for (const source of sources) {
    source.onmessage = (event) => transcript.add(JSON.parse(event.data));
    source.addEventListener("gap", () => (problem ??= "a gap"));
  }
  for (;;) {
    if (sources.some((source) => source.readyState === EventSource.CLOSED))
      problem ??= "the browser has given up";
    const isOpen = sources.every(
      (source) => source.readyState === EventSource.OPEN,
    );
    const streams =
      transcript.finished.size === urls.length && transcript.streams;
    await fetch("/", {
      method: "POST",
      body: JSON.stringify({
        problem,
        isOpen,
        completed: transcript.complete.size,
        streams,
      }),
    });
    await new Promise((resolve) => setTimeout(resolve, 100));
  }
}

/**
 * Opens a session that rewinds `group`, by its URL or by a frame, and closes it when the rewound streams have ended.
 * Returns those `streams`, and whether one was still open after the rewind.
 */
export async function readLate(scope, endpoints, partsMax, group, isByUrl) {
  const transcript = new Transcript(partsMax);
  /** After a resume, messages can arrive before the repeated ack. */
  const early = [];
  let left, rewind;
  const count = (messages) => {
    left = messages;
    if (left === 0)
      rewind = {
        streams: [...transcript.streams],
        isMidAnswer: transcript.open.size > 0,
      };
  };
  const begin = (frame) => {
    assert.equal(
      frame.complete,
      true,
      `a rewind is incomplete: ${JSON.stringify(frame)}`,
    );
    count(frame.rewound);
  };
  const onFrame = (frame) => {
    if (isByUrl && frame.event === "connected") begin(frame);
    if (frame.type !== "message") return;
    if (left === undefined) return void early.push(frame);
    if (!rewind) {
      transcript.add(frame);
      return count(left - 1);
    }
    // The live messages include the rest of streams that are older than the rewind.
    if (transcript.open.has(Number(frame.stream?.streamId)))
      transcript.add(frame);
  };
  const options = isByUrl
    ? {
        claims: { "webpubsub.group": [group] },
        query: `&oncewire_rewind=${REWIND}`,
      }
    : { claims: { role: ["webpubsub.joinLeaveGroup"] } };
  const session = new Session(endpoints, { ...options, onFrame });
  scope.after(async () => session.close());
  if (!isByUrl) {
    session.request(
      { type: "joinGroup", group, rewind: `${REWIND}` },
      (ack) => {
        begin(ack);
        for (const frame of early) onFrame(frame);
      },
    );
  }
  await until(
    `the end of the rewound answers in ${group}`,
    () => rewind && transcript.open.size === 0,
  );
  session.close();
  return rewind;
}
