/** The adapter of the TypeScript client. `../README.md` describes its protocol. */
import path from "node:path";
import readline from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

import {
  ClosedError,
  fileStore,
  OncewireClient,
  OutcomeUnknownError,
  RefusedError,
} from "../../../clients/typescript/dist/node.js";

const FEATURES = [
  "protobuf",
  "noEcho",
  "leave",
  "transactions",
  "streams",
  "handles",
  "jobs",
  "store",
  "endSession",
  "restartHistory",
  "rightsHistory",
  "strictGaps",
  "badRoutes",
  "everyGap",
  "serverGroups",
  "reasons",
  "http",
];
/** Around a write to the store, so that kills fall on both sides of it. */
const STORE_DELAYS_MS = [0, 0, 0, 3, 30];
const RESTART_DELAY_MS = 100;

let client;
let isStopping = false;
/** Resolves when `client` is one whose start has succeeded. */
let started;
/** While a message is in hand, what ends its handling with or without an exception. */
let handling;
/** Resolves when the loop over `messages()` has ended. */
let reading;
/** By reader, its `handle`, and the `gaps` that have been reported. */
const handles = new Map();

function report(event, fields) {
  // Node.js writes to a pipe at once.
  console.log(JSON.stringify({ event, ...fields }));
}

function contentOf({ data, stream }) {
  return {
    text: data.text,
    stream: stream?.streamId,
    isEnd: stream?.endOfStream,
  };
}

function outcomeOf(error) {
  if (error instanceof RefusedError) return error.code;
  if (error instanceof OutcomeUnknownError) return "unknown";
  if (error instanceof ClosedError) return "unknown";
  throw error;
}

/** `name` is the request's `id` or `text`. */
async function answer(name, result) {
  const outcome = await result.then(() => "acknowledged", outcomeOf);
  report("outcome", { ...name, outcome });
}

/** After a request to the route has failed, the next two calls fail in the other ways that an application's code can. */
function getUrlFrom(route) {
  const thrown = () => {
    throw new Error("thrown");
  };
  const rejected = () => Promise.reject("not even an error");
  let failures = [];
  return () => {
    if (failures.length > 0) return failures.pop()();
    return fetch(route).catch((error) => {
      failures = [thrown, rejected];
      throw error;
    });
  };
}

function storePathIn(directory) {
  return path.join(directory, "store");
}

function slowStore(directory) {
  const store = fileStore(storePathIn(directory));
  async function delay() {
    const index = Math.floor(Math.random() * STORE_DELAYS_MS.length);
    if (STORE_DELAYS_MS[index] > 0) await sleep(STORE_DELAYS_MS[index]);
  }
  return {
    open: (warn) => store.open(warn),
    async write(changes) {
      await delay();
      await store.write(changes);
      await delay();
    },
    close: () => store.close(),
  };
}

function newClient(settings) {
  const { route, protocol, responseTimeoutMs, outstandingMax } = settings;
  const plainConsumer = { store: fileStore(storePathIn(settings.directory)) };
  const consumer = {
    store: slowStore(settings.directory),
    acknowledge: "processed",
    watermark: () => settings.watermark,
  };
  client = new OncewireClient({
    getUrl: getUrlFrom(route),
    protocol,
    transport: settings.transport,
    responseTimeoutMs,
    maxOutstanding: outstandingMax,
    ...(settings.isConsumer && (settings.isPlain ? plainConsumer : consumer)),
  });
  client.on("connected", ({ connectionId }) =>
    report("session", { connectionId }),
  );
  client.on("gap", ({ group, error, reason }) => {
    for (const reader of handles.keys()) reportGaps(reader);
    report("gap", { group, reason, error: error && String(error) });
  });
  for (const name of ["disconnected", "renewed", "gap", "sessionLost"]) {
    client.on(name, (event) => console.error(name, JSON.stringify(event)));
  }
  client.on("error", (error) => console.error(JSON.stringify(String(error))));
  client.on("frame", ({ direction, frame }) => {
    const isMembership = ["joinGroup", "leaveGroup"].includes(frame.type);
    if (isMembership || "rewound" in frame) {
      console.error(direction, JSON.stringify(frame));
    }
  });
}

/** A start fails if the route answers with garbage. */
async function start(settings) {
  while (!isStopping) {
    newClient(settings);
    try {
      const { pending } = await client.start();
      for (const { type, data, result } of pending) {
        if (type === "publish") void answer({ text: data.text }, result);
      }
      reading = readMessages(settings);
      return;
    } catch (error) {
      console.error(`the start fails with ${error}`);
      await sleep(RESTART_DELAY_MS);
    }
  }
}

async function readMessages({ isConsumer, isPlain }) {
  for await (const message of client.messages()) {
    const { group, watermark } = message;
    report("message", { group, watermark, ...contentOf(message) });
    if (!isConsumer) continue;
    handling = Promise.withResolvers();
    await handling.promise;
    handling = undefined;
    if (!isPlain) void message.processed();
  }
}

function reportGaps(reader) {
  const entry = handles.get(reader);
  if (!entry || entry.gaps === entry.handle.gaps) return;
  entry.gaps = entry.handle.gaps;
  report("gap", { reader });
}

async function readHandle({ reader, group, rewind }) {
  const handle = client.group(group, { rewind });
  handles.set(reader, { handle, gaps: 0 });
  const onReady = () => {
    reportGaps(reader);
    report("ready", { reader });
  };
  // The iteration gets the same error.
  handle.ready.then(onReady, () => {});
  let error;
  try {
    for await (const message of handle) {
      reportGaps(reader);
      report("message", { reader, ...contentOf(message) });
    }
  } catch (thrown) {
    error = thrown.code ?? String(thrown);
  }
  handles.delete(reader);
  report("ended", { reader, error });
}

async function runJob(job) {
  const { text } = job.data;
  report("job", { text });
  await job.complete();
  report("completed", { text });
}

/** It waits for all calls, so one that outlasts the client shows as a hang. */
async function stop({ endSession, throws }) {
  if (isStopping) return;
  isStopping = true;
  if (throws && handling) {
    handling.reject(new Error("the database is down"));
    await reading.catch(() => {});
  }
  const options = { graceSeconds: 0 };
  await (endSession ? client?.close(options) : client?.suspend(options));
  await Promise.all(calls);
  process.exit(0);
}

const REQUESTS = {
  join: ({ group }) => client.join(group),
  leave: ({ group }) => client.leave(group),
  publish: ({ group, text, noEcho }) =>
    client.publish(group, { text }, { noEcho }),
  transaction: ({ messages }) =>
    client.transaction((transaction) => {
      for (const { group, text } of messages) {
        transaction.publish(group, { text });
      }
    }),
  stream: ({ group, stream, parts }) =>
    client.stream(group, parts, { id: stream }),
};

const COMMANDS = {
  open: readHandle,
  close: ({ reader }) => handles.get(reader)?.handle.close(),
  work: ({ subscription }) => client.work(subscription, runJob),
  processed: () => handling?.resolve(),
};

/** The promise of each command. */
const calls = [];

async function execute(command) {
  await started;
  if (isStopping) return;
  const request = REQUESTS[command.do];
  if (request) await answer({ id: command.id }, request(command));
  else await COMMANDS[command.do](command);
}

report("hello", { features: FEATURES });
readline
  .createInterface({ input: process.stdin })
  .on("close", () => stop({}))
  .on("line", (line) => {
    const command = JSON.parse(line);
    if (command.do === "start") started = start(command);
    else if (command.do === "stop") void stop(command);
    else calls.push(execute(command));
  });
