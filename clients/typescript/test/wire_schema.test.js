/**
 * Compares `src/wire` with `webpubsub.proto`, so that a property that is added
 * to the gateway names the files here that lack it. It needs no gateway.
 */
import assert from "node:assert/strict";
import { spawnSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import { tmpdir } from "node:os";
import path from "node:path";
import { test } from "node:test";
import { fileURLToPath } from "node:url";

import { build } from "esbuild";

const file = (relative) => fileURLToPath(new URL(relative, import.meta.url));
const WIRE = file("../src/wire");

const requireFromHarness = createRequire(
  file("../../../tests/tools/js/package.json"),
);
const protobuf = requireFromHarness("protobufjs");
const proto = protobuf.loadSync(
  file("../../../protocol/proto/webpubsub.proto"),
);
proto.resolveAll();

/** The fields that the client neither sends nor reads. */
const UNUSED = [
  "UpstreamMessage.setGroupState",
  "UpstreamMessage.subscribeGroupState",
  "UpstreamMessage.unsubscribeGroupState",
  "Event.stream",
  "InvokeEvent.stream",
  "DownstreamMessage.groupStateUpdate",
  "DownstreamMessage.groupStateSnapshot",
  "DataMessage.from",
  "StreamNack.name",
  "StreamNack.message",
];

/** The fields that have another name in JSON, and so in the client. */
const RENAMED = {
  "UpstreamMessage.invokeEvent": "invoke",
  "DownstreamMessage.data": "message",
  "Disconnected.reason": "message",
};

/** The fields whose values the client makes or has got from the gateway. */
const NOT_FROM_THE_APPLICATION = [
  "SendToGroup.ageSeconds",
  "SequenceAck.sequenceId",
  "Transaction.sequenceId",
  "CancelInvocation.invocationId",
  "StreamStart.subscription",
  "StreamStart.delivery",
  "StreamData.streamId",
  "StreamData.streamSequenceId",
  "StreamEnd.streamId",
  "Unsubscribe.subscription",
  "Settle.subscription",
  "Settle.delivery",
  "Settle.reason",
];

/** For each scalar type: its name in protobuf.ts, and two values. */
const SCALARS = {
  string: { type: "string", valid: "a", unencodable: "\ud800" },
  bool: { type: "boolean", valid: true, unencodable: "false" },
  uint32: { type: "integer", valid: 1, unencodable: NaN },
  uint64: { type: "integer", valid: 1, unencodable: NaN },
};

const idOf = (field) => `${field.parent.name}.${field.name}`;
const nameOf = (field) => RENAMED[idOf(field)] ?? field.name;

function fieldsOf(message) {
  return message.fieldsArray.filter((field) => !UNUSED.includes(idOf(field)));
}

/** Returns the name of a field's type in protobuf.ts, or "schema". */
function typeOf(field) {
  if (field.map) return "map";
  if (field.type === "MessageData") return "data";
  if (field.type === "Range") return "ranges";
  if (field.resolvedType instanceof protobuf.Enum) return "enum";
  if (field.resolvedType) return "schema";
  const type = SCALARS[field.type]?.type ?? field.type;
  return field.repeated ? `${type}s` : type;
}

/** Returns the path to each field of a message and of those that it embeds. */
function pathsIn(message) {
  const paths = [];
  for (const field of fieldsOf(message)) {
    paths.push([field]);
    if (typeOf(field) !== "schema") continue;
    for (const inner of pathsIn(field.resolvedType)) {
      paths.push([field, ...inner]);
    }
  }
  return paths;
}

const describe = (fields) => fields.map(nameOf).join(".");

const UPSTREAM_PATHS = pathsIn(proto.lookupType("UpstreamMessage"));
const DOWNSTREAM_PATHS = pathsIn(proto.lookupType("DownstreamMessage"));

/** Imports a file of `src/wire`, and also its private constants `names`. */
async function importWire(name, names = []) {
  const source = readFileSync(path.join(WIRE, name), "utf8");
  const contents = `${source}\nexport { ${names.join(", ")} };`;
  const { outputFiles } = await build({
    stdin: { contents, loader: "ts", resolveDir: WIRE },
    bundle: true,
    format: "esm",
    write: false,
  });
  const code = encodeURIComponent(outputFiles[0].text);
  return import(`data:text/javascript,${code}`);
}

/** Whether a schema of protobuf.ts has the last of `fields` as the .proto does. */
function hasField(schema, fields) {
  let name;
  let type = schema;
  for (const field of fields) {
    [name, type] = type?.[field.id] ?? [];
  }
  const field = fields.at(-1);
  if (name !== nameOf(field)) return false;
  if (typeOf(field) === "enum") {
    return type.length === Object.keys(field.resolvedType.values).length;
  }
  if (typeOf(field) === "schema") return typeof type === "object";
  return type === typeOf(field);
}

test("protobuf.ts has each field with its number, name and type", async () => {
  const codec = await importWire("protobuf.ts", ["UPSTREAM", "DOWNSTREAM"]);
  const missing = [];
  for (const fields of UPSTREAM_PATHS) {
    if (!hasField(codec.UPSTREAM, fields)) missing.push(describe(fields));
  }
  for (const fields of DOWNSTREAM_PATHS) {
    if (!hasField(codec.DOWNSTREAM, fields)) missing.push(describe(fields));
  }
  assert.ok(
    missing.length === 0,
    `Add to src/wire/protobuf.ts, or to UNUSED here: ${missing.join(", ")}`,
  );
});

test("frames.ts has each property of a request", (t) => {
  const frames = JSON.stringify(path.join(WIRE, "frames.js"));
  const lines = [
    `import type { Upstream } from ${frames};`,
    "declare function request<T extends Upstream['type']>(type: T): Upstream & { type: T };",
  ];
  for (const [kind, ...fields] of UPSTREAM_PATHS) {
    // A settlement in a transaction has no ack id of its own.
    if (fields.length > 1 && fields.at(-1).name === "ackId") continue;
    let expression = `request("${nameOf(kind)}")`;
    for (const field of fields) {
      expression += `.${nameOf(field)}!`;
      if (field.repeated) expression += "[0]!";
    }
    lines.push(`${expression};`);
  }

  const cwd = mkdtempSync(path.join(tmpdir(), "oncewire-frames-"));
  t.after(() => rmSync(cwd, { recursive: true }));
  writeFileSync(path.join(cwd, "requests.ts"), lines.join("\n"));
  const tsc = file("../node_modules/typescript/bin/tsc");
  const { status, stdout, stderr } = spawnSync(
    process.execPath,
    [tsc, "--noEmit", "--lib", "es2022", "requests.ts"],
    { cwd, encoding: "utf8" },
  );
  assert.ok(
    status === 0,
    `Add to src/wire/frames.ts, or to UNUSED here:\n${stdout}${stderr}`,
  );
});

/**
 * Returns a message with all its fields. They are valid, except the one at the
 * end of `badPath`.
 */
function sample(message, badPath = []) {
  const properties = {};
  for (const field of fieldsOf(message)) {
    const isOnPath = field === badPath[0];
    let value;
    if (typeOf(field) === "data") {
      properties.dataType = "text";
      value = "a";
    } else if (typeOf(field) === "schema") {
      value = sample(field.resolvedType, isOnPath ? badPath.slice(1) : []);
    } else {
      const scalar = SCALARS[field.type];
      value = isOnPath ? scalar.unencodable : scalar?.valid;
    }
    if (field.map) value = { key: value };
    properties[nameOf(field)] = field.repeated ? [value] : value;
  }
  return properties;
}

test("validation.ts refuses each value that would arrive as another", async () => {
  const { validate } = await importWire("validation.ts");
  const unchecked = [];
  for (const [kind, ...fields] of UPSTREAM_PATHS) {
    const field = fields.at(-1);
    if (!field || !(field.type in SCALARS) || field.name === "ackId") continue;
    if (NOT_FROM_THE_APPLICATION.includes(idOf(field))) continue;
    const type = nameOf(kind);
    validate({ type, ...sample(kind.resolvedType) });
    try {
      validate({ type, ...sample(kind.resolvedType, fields) });
      unchecked.push(describe([kind, ...fields]));
    } catch (error) {
      if (error.code !== "BadRequest") throw error;
    }
  }
  assert.ok(
    unchecked.length === 0,
    `Check in src/wire/validation.ts, or add to NOT_FROM_THE_APPLICATION here: ${unchecked.join(", ")}`,
  );
});
