/**
 * The adapter of the tutorial "Plain WebSocket without an SDK". `../README.md` describes its protocol. It runs the page's
 * encoding and session unchanged, and takes the place of the part under `// The application`.
 */
import { once } from "node:events";
import http from "node:http";
import { createRequire } from "node:module";
import readline from "node:readline";
import consumers from "node:stream/consumers";
import { setTimeout as sleep } from "node:timers/promises";

import { htmlOf } from "../../tools/js/plain_page.js";
import { repositoryFile } from "../../tools/js/processes.js";

const FEATURES = ["protobuf", "unknownJoins", "skipsStreams", "badRoutes"];
/** The page's time for a `pong`. Its timers run faster, so that this becomes `responseTimeoutMs`. */
const PAGE_PATIENCE_MS = 5000;
const URL_TIMEOUT_MS = 10_000;
const CLOSE_TIMEOUT_MS = 2000;

const AsyncFunction = (async () => {}).constructor;
const requireIn = (folder) =>
  createRequire(repositoryFile(`${folder}/package.json`));

let page;
/** The groups that the token names. */
let tokenGroups;
/** The groups that the application has joined. */
const joined = new Set();
let hasLostSession = false;

function report(event, fields) {
  console.log(JSON.stringify({ event, ...fields }));
}

/** The functions that the page's application gives to its session. */
function application(route) {
  return {
    async fetchUrl() {
      const signal = AbortSignal.timeout(URL_TIMEOUT_MS);
      // `fetch` would add to the CPU time of each start.
      const [response] = await once(http.get(route, { signal }), "response");
      return consumers.text(response);
    },
    showStatus(text) {
      if (text !== "Connected") return;
      report("session", { connectionId: page.connectionId() });
      if (!hasLostSession) return;
      hasLostSession = false;
      for (const group of tokenGroups) report("gap", { group });
    },
    showMessage({ group, dataType, data, stream }) {
      if (dataType === "text" && !stream)
        report("message", { group, text: data });
    },
    onLost,
    onStopped() {
      // The kit's application wants to stay online.
      onLost();
      page.connect();
    },
  };
}

function onLost() {
  hasLostSession = true;
  for (const group of joined) joinAgain(group);
}

async function joinAgain(group) {
  const outcome = await page.request({ type: "joinGroup", group });
  if (outcome === "acknowledged") report("gap", { group });
}

/** In a browser, the page's import defines the global `protobuf`, which loads the schema from the site. */
function protobufOfSite() {
  const library = requireIn("tests/tools/js")("protobufjs");
  return {
    load: (name) => library.loadSync(repositoryFile(`protocol/proto/${name}`)),
  };
}

async function start({ route, groups, protocol = "json", responseTimeoutMs }) {
  const [, code] = htmlOf(protocol).match(
    /\/\/ The encoding(.*)\/\/ The application/s,
  );
  const speed = PAGE_PATIENCE_MS / responseTimeoutMs;
  const globals = {
    ...application(route),
    setTimeout: (action, ms) => setTimeout(action, ms / speed),
    protobuf: protocol === "protobuf" ? protobufOfSite() : undefined,
  };
  const run = new AsyncFunction(
    ...Object.keys(globals),
    `${code.replace('await import("./protobuf.min.js");', "")}
    const connectionId = () => resumeUrl.searchParams.get("awps_connection_id");
    return { connect, request, connectionId, socket: () => socket };`,
  );
  tokenGroups = groups;
  page = await run(...Object.values(globals));
  page.connect();
}

async function join({ id, group }) {
  const outcome = await page.request({ type: "joinGroup", group });
  if (outcome === "acknowledged") joined.add(group);
  report("outcome", { id, outcome });
}

async function publish({ id, group, text }) {
  const message = { group, dataType: "text", data: text };
  const outcome = await page.request({ type: "sendToGroup", ...message });
  report("outcome", { id, outcome });
}

async function stop() {
  const socket = page?.socket();
  if (socket?.readyState !== WebSocket.OPEN) return;
  socket.onmessage = socket.onclose = null;
  socket.close(1000);
  await Promise.race([once(socket, "close"), sleep(CLOSE_TIMEOUT_MS)]);
}

report("hello", { features: FEATURES });
for await (const line of readline.createInterface({ input: process.stdin })) {
  const command = JSON.parse(line);
  if (command.do === "stop") break;
  if (command.do === "start") await start(command);
  if (command.do === "join") join(command);
  if (command.do === "publish") publish(command);
}
await stop();
process.exit(0);
