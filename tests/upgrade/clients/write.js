/** Adds the stores that the clients of a commit write. See README.md. */
import assert from "node:assert/strict";
import { execFileSync, spawn } from "node:child_process";
import { createHash } from "node:crypto";
import { once } from "node:events";
import fs from "node:fs";
import os from "node:os";
import path from "node:path";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";

import { Relay } from "../../../clients/typescript/test/support/relay.js";
import { Gateway } from "../../tools/js/gateway.js";
import { callRest, serviceOf } from "../../tools/js/service.js";
import { until } from "../../tools/js/waiting.js";

/** The gateway's clock. It is long past, so that no test can pass only while the files are new. */
const WRITTEN_AT_SECONDS = 1_600_000_000;

/** Each client's stores, in the order of writing. `lost` starts with the watermark of `json`. */
const STORES = {
  typescript: ["json", "protobuf", "lost", "gap", "browser"],
  python: ["device"],
  rust: ["json", "protobuf", "lost"],
};

const here = path.dirname(fileURLToPath(import.meta.url));
const repository = path.join(here, "../../..");

function run(cwd, program, ...args) {
  execFileSync(program, args, { cwd, stdio: "inherit" });
}

/** Builds the clients of `commit` in `source`, and returns the command of each writer. */
function build(commit, source) {
  const archive = path.join(source, "source.tar");
  run(repository, "git", "archive", "--output", archive, commit);
  run(source, "tar", "-xf", archive);
  run(path.join(source, "clients/typescript"), "npm", "ci", "--silent");

  // With the same version, Cargo would take these crates for those of the checkout.
  const manifest = path.join(source, "Cargo.toml");
  const text = fs.readFileSync(manifest, "utf8");
  fs.writeFileSync(
    manifest,
    text.replace(/^(version = "[^"]+)"/m, `$1+${commit}"`),
  );
  fs.cpSync(
    path.join(here, "writers/rust.rs"),
    path.join(source, "clients/rust/examples/write_store.rs"),
  );
  const target = path.resolve(
    repository,
    process.env.CARGO_TARGET_DIR ?? "target",
  );
  // .cargo/config.toml says why oncewire-bench is selected.
  const packages = ["--package=oncewire-client", "--package=oncewire-bench"];
  const output = ["--example=write_store", `--target-dir=${target}`];
  run(source, "cargo", "build", ...packages, ...output);

  // Only a file inside the package can import that by its name.
  const typescript = path.join(source, "clients/typescript/write_store.js");
  fs.cpSync(path.join(here, "writers/typescript.js"), typescript);
  const python = path.join(source, "clients/python/write_store.py");
  fs.cpSync(path.join(here, "writers/python.py"), python);
  return {
    typescript: [process.execPath, typescript],
    python: [path.join(repository, "clients/python/.venv/bin/python"), python],
    rust: [path.join(target, "debug/examples/write_store")],
  };
}

/**
 * Runs a writer. That prints each step that it needs as a JSON array, and waits for an empty line. Its last step is
 * `kill`, with the notes that this function returns.
 */
async function write(t, gateway, [program, ...args], job) {
  const service = serviceOf(gateway);
  const relay = await Relay.start(t, [gateway]);
  const { url } = await serviceOf(relay).getClientAccessToken({
    userId: "ann",
    roles: ["webpubsub.joinLeaveGroup", "webpubsub.sendToGroups.kept.**"],
  });
  const steps = {
    publish: (group, text) =>
      service.group(group).sendToAll(text, { contentType: "text/plain" }),
    end: (connectionId) => service.closeConnection(connectionId),
    loseResponses: () => (relay.down = () => undefined),
    awaitMessage: (group) =>
      until(`a message to ${group}`, async () => {
        const history = `chat/groups/${group}/messages`;
        return (await callRest(gateway, "GET", history)).value.length > 0;
      }),
    goOffline() {
      relay.refusal = "reset";
      relay.cut();
    },
  };
  const child = spawn(program, [...args, JSON.stringify({ ...job, url })], {
    stdio: ["pipe", "pipe", "inherit"],
  });
  const ended = once(child, "exit");
  try {
    for await (const line of createInterface(child.stdout)) {
      const [step, ...values] = JSON.parse(line);
      if (step === "kill") return values[0];
      await steps[step](...values);
      child.stdin.write("\n");
    }
    assert.fail(`the writer of ${job.prefix} has ended`);
  } finally {
    child.kill("SIGKILL");
    await ended;
  }
}

async function writeAll(t, commands, draft) {
  const gateway = await Gateway.start(t, {
    toml: fs.readFileSync(path.join(here, "settings.toml"), "utf8"),
    env: { ONCEWIRE_TEST_CLOCK_SECONDS: String(WRITTEN_AT_SECONDS) },
    disk: true,
  });
  const notes = { accessKey: gateway.accessKey };
  notes.openAtSeconds = WRITTEN_AT_SECONDS + 3600;
  for (const [client, names] of Object.entries(STORES)) {
    notes[client] = {};
    for (const name of names) {
      const directory = path.join(draft, client, name);
      fs.mkdirSync(directory, { recursive: true });
      const prefix = `kept.${client}.${name}`;
      const watermark = name === "lost" ? notes[client].json.watermark : null;
      const job = { name, directory, prefix, watermark };
      const own = await write(t, gateway, commands[client], job);
      notes[client][name] = { prefix, ...own };
      for (const file of fs.readdirSync(directory)) {
        // A lock belongs to the machine, and may be a socket.
        if (!/^(session|device\.db|storage\.json)/.test(file))
          fs.rmSync(path.join(directory, file), { recursive: true });
      }
    }
  }
  await gateway.stop();
  const archive = path.join(draft, "gateway.tar.gz");
  const owner = ["--owner=0", "--group=0", "--numeric-owner"];
  const content = ["--exclude=ballast", "."];
  run(gateway.dataFolder, "tar", "-czf", archive, ...owner, ...content);
  fs.writeFileSync(
    path.join(draft, "notes.json"),
    `${JSON.stringify(notes, null, 2)}\n`,
  );
}

function checksumsOf(commit) {
  return fs
    .readdirSync(path.join(here, commit), { recursive: true })
    .map((name) => `${commit}/${name}`)
    .filter((name) => fs.statSync(path.join(here, name)).isFile())
    .sort()
    .map((name) => {
      const bytes = fs.readFileSync(path.join(here, name));
      return `${createHash("sha256").update(bytes).digest("hex")}  ${name}\n`;
    })
    .join("");
}

const commit = process.argv[2] ?? "";
assert.match(commit, /^[0-9a-f]{8}$/, "usage: write.js COMMIT, with 8 digits");
const list = path.join(here, "SHA256SUMS");
assert.ok(
  !fs.readFileSync(list, "utf8").includes(`  ${commit}/`),
  `the stores of ${commit} are never written again`,
);
const source = fs.mkdtempSync(path.join(os.tmpdir(), "oncewire-stores-"));
const cleanups = [() => fs.rmSync(source, { recursive: true })];
try {
  const draft = path.join(source, "draft");
  const t = { after: (cleanup) => cleanups.unshift(cleanup) };
  await writeAll(t, build(commit, source), draft);
  fs.cpSync(draft, path.join(here, commit), { recursive: true });
  fs.appendFileSync(list, checksumsOf(commit));
} finally {
  for (const cleanup of cleanups) await cleanup();
}
