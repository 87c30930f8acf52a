/** The TypeScript client and `Hub` in Bun, Deno and Cloudflare's workerd, against a real gateway. */
import assert from "node:assert/strict";
import { once } from "node:events";
import { copyFile, mkdtemp, rm, writeFile } from "node:fs/promises";
import { createServer } from "node:http";
import os from "node:os";
import path from "node:path";
import { test } from "node:test";

import { Hub } from "../../../clients/typescript/dist/server.js";
import { installClient } from "../../../clients/typescript/test/support/install.js";
import { compressedBytes } from "../../tools/js/compression.js";
import { ACCESS_KEY, Gateway } from "../../tools/js/gateway.js";
import { Link } from "../../tools/js/link.js";
import { repositoryFile, startCommand } from "../../tools/js/processes.js";
import { within } from "../../tools/js/waiting.js";

const CONFIG = `
[[hubs."chat".history]]
groups = "room.**"
`;

/** Without a bundler, workerd finds each module by its name in this file. */
const workerdConfig = (date) => `
using Workerd = import "/workerd/workerd.capnp";
const config :Workerd.Config = (services = [
  (name = "main", worker = (compatibilityDate = "${date}", modules = [
    (name = "worker.js", esModule = embed "worker.js"),
    (name = "main.js", esModule = embed "main.js"),
    (name = "scenarios.js", esModule = embed "scenarios.js"),
    (name = "oncewire-client", esModule = embed "node_modules/oncewire-client/dist/browser.js"),
    (name = "oncewire-client/server", esModule = embed "node_modules/oncewire-client/dist/server.js"),
  ])),
  (name = "internet", network = (allow = ["local"])),
]);`;

const workerd = (date) => ({
  name: `workerd with the compatibility date ${date}`,
  command: ["workerd", "test", "config.capnp"],
  files: {
    "config.capnp": workerdConfig(date),
    "worker.js": `import { main } from "./main.js"; export default { test: main };`,
  },
});

const SCRIPT = {
  "script.js": `import { main } from "./main.js"; await main();`,
};

/** The client is not published, so Deno must not look for it in a registry. */
const deno = (...permissions) => ({
  name: "Deno",
  command: [
    "deno",
    "run",
    "--node-modules-dir=manual",
    ...permissions,
    "script.js",
  ],
  files: SCRIPT,
});

/** `ws` reads this variable when it is loaded. */
const WS_PERMISSION = "--allow-env=WS_NO_BUFFER_UTIL";

const BUN = { name: "Bun", command: ["bun", "script.js"], files: SCRIPT };

/** The dates are the last without the option `cache` of `fetch`, the first with it, and a recent one. */
const RUNTIMES = [
  BUN,
  deno("--allow-net", WS_PERMISSION),
  workerd("2024-11-10"),
  workerd("2024-11-11"),
  workerd("2026-12-17"),
];

const WIRE_FORMATS = [
  { protocol: "json", compression: false },
  { protocol: "json", compression: true },
  { protocol: "protobuf", compression: false },
  { protocol: "protobuf", compression: true },
];

const connectionStringOf = ({ endpoint }) =>
  `Endpoint=${endpoint};AccessKey=${ACCESS_KEY}`;

async function temporaryFolder(t) {
  const folder = await mkdtemp(path.join(os.tmpdir(), "oncewire-runtimes-"));
  t.after(() => rm(folder, { recursive: true, force: true }));
  return folder;
}

/** Runs a function of scenarios.js in an application that has installed the client, and returns its result. */
async function run(t, { command, files }, scenario, input) {
  const cwd = await temporaryFolder(t);
  await installClient(cwd);
  await copyFile(
    repositoryFile("tests/clients/runtimes/scenarios.js"),
    path.join(cwd, "scenarios.js"),
  );
  const application = {
    "package.json": `{ "type": "module" }`,
    "main.js": `
      import { ${scenario} } from "./scenarios.js";
      export const input = ${JSON.stringify(input)};
      export async function main() {
        console.log("result", JSON.stringify(await ${scenario}(input)));
      }`,
    ...files,
  };
  for (const [name, text] of Object.entries(application))
    await writeFile(path.join(cwd, name), text);

  const [name, ...args] = command;
  const program = repositoryFile(
    `tests/clients/runtimes/node_modules/.bin/${name}`,
  );
  let output = "";
  const { child, ended } = startCommand(program, args, {
    cwd,
    env: { DENO_DIR: cwd, DENO_NO_UPDATE_CHECK: "1", DO_NOT_TRACK: "1" },
    onLine: (_, line) => (output += `${line}\n`),
  });
  t.after(() => child.kill("SIGKILL"));
  const { code } = await within(`the end of ${name}`, ended);
  assert.equal(code, 0, output);
  return JSON.parse(/^result (.*)/m.exec(output)[1]);
}

async function serve(t, onRequest) {
  const server = createServer(onRequest);
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  return { server, endpoint: `http://127.0.0.1:${server.address().port}` };
}

for (const runtime of RUNTIMES) {
  test(`${runtime.name}: Hub publishes, streams and reads`, async (t) => {
    const { connectionString } = await Gateway.start(t, { toml: CONFIG });
    assert.deepEqual(await run(t, runtime, "useHub", { connectionString }), {
      duplicates: [false, true],
      history: ["é", 1, "part"],
    });
  });

  for (const { protocol, compression } of WIRE_FORMATS) {
    test(`${runtime.name}: a cut loses and repeats nothing in ${protocol}, with compression = ${compression}`, async (t) => {
      const toml = `compression = ${compression}\nmetrics = true`;
      const gateway = await Gateway.start(t, { toml });
      const link = await Link.start(t, gateway.address);
      // Messages are under way at the cut.
      link.set({ delayMs: 50 });
      const cutter = await serve(t, (_, response) => {
        link.cut();
        response.end();
      });
      const count = 100;
      const result = await run(t, runtime, "publishThroughCut", {
        connectionString: connectionStringOf(link),
        protocol,
        count,
        cutUrl: cutter.endpoint,
      });
      assert.deepEqual(result, {
        received: Array.from({ length: count }, (_, index) => index + 1),
        isSameSession: true,
      });
      assert.ok(link.accepted > 1);
      const { plain } = await compressedBytes(gateway, "sent");
      assert.equal(plain > 0, compression);
    });
  }

  // Some runtimes repeat such a request by themselves, and report only that they could not connect.
  for (const method of ["POST", "PUT", "PATCH", "DELETE"]) {
    test(`${runtime.name}: a ${method} on a reused connection has an unknown outcome if the gateway dies`, async (t) => {
      const dying = await serve(t, (request, response) => {
        response.setHeader("api-supported-versions", "1");
        if (request.method === "GET") response.end("{}");
        else dying.server.close().closeAllConnections();
      });
      const outcomes = await run(t, runtime, "request", {
        connectionString: connectionStringOf(dying),
        methods: ["GET", method],
      });
      assert.deepEqual(outcomes, ["done", "OutcomeUnknownError"]);
    });
  }
}

for (const runtime of [
  BUN,
  deno("--allow-net", "--allow-env", "--allow-read", "--allow-write"),
]) {
  test(`${runtime.name}: fileStore keeps a session`, async (t) => {
    const { connectionString } = await Gateway.start(t);
    const input = { connectionString, folder: await temporaryFolder(t) };
    assert.deepEqual(await run(t, runtime, "resumeFromFile", input), [
      false,
      true,
    ]);
  });
}

test("Deno: a missing permission is the call's error", async (t) => {
  const outcomes = await run(t, deno(WS_PERMISSION), "request", {
    connectionString: connectionStringOf({ endpoint: "http://127.0.0.1:7080" }),
    methods: ["POST"],
  });
  assert.deepEqual(outcomes, ["NotCapable"]);
});

/** A Worker with one global `Hub`. Its test sends rounds of requests to the Worker itself. */
const GLOBAL_HUB = {
  command: ["workerd", "test", "config.capnp"],
  files: {
    "config.capnp": workerdConfig("2026-12-17").replace(
      "modules = [",
      'bindings = [(name = "SELF", service = "main")], modules = [',
    ),
    "worker.js": `
      import { Hub } from "oncewire-client/server";
      import { input } from "./main.js";
      const hub = new Hub("chat", input.connectionString, { retrySeconds: 240 });
      export default {
        async fetch(request) {
          const { json, latest } = await request.json();
          await hub.publish("room.1", { json }, { latest });
          return new Response();
        },
        async test(_, { SELF }) {
          const post = (value) => SELF
            .fetch("http://self/", { method: "POST", body: JSON.stringify(value) })
            .then(({ status }) => status, String);
          const statuses = [];
          for (const round of input.rounds) statuses.push(...(await Promise.all(round.map(post))));
          console.log("result", JSON.stringify(statuses));
        },
      };`,
  },
};

test("workerd: requests at the same time publish latest values through one global Hub", async (t) => {
  const { connectionString } = await Gateway.start(t, { toml: CONFIG });
  const value = (json) => ({ json, latest: true });
  const rounds = [
    [value(1), value(2)],
    [{ json: 3 }, value(4), { json: 5 }],
    [value(6)],
  ];
  const statuses = await run(t, GLOBAL_HUB, "useHub", {
    connectionString,
    rounds,
  });
  assert.deepEqual(statuses, Array(6).fill(200));
  const { value: history } = await new Hub("chat", connectionString).history(
    "room.1",
  );
  assert.equal(history.at(-1).data, 6);
});
