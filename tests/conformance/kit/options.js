/** The kit's command line. */
import { accessSync, constants, statSync } from "node:fs";
import path from "node:path";
import { parseArgs } from "node:util";

import { repositoryFile } from "../../tools/js/processes.js";
import { SCENARIOS } from "../scenarios/index.js";
import { CODECS } from "../wire/codecs.js";

export const USAGE = `Usage: tests/conformance/run --level N [OPTIONS] -- COMMAND [ARGUMENTS]

Judges a client by the specification for clients. COMMAND starts its adapter, as README.md describes.

  --level N        the rules of the levels 1 to N, and then the random test. N is 1, 2, 3 or 4
  --rule 2.3       only the scenarios of this rule. It can be repeated
  --only PART      only the "scenarios", the "random" test, or the "mixes" of that test
  --protocol NAME  only "json", or only "protobuf". Default: all that the adapter announces
  --transport http the client uses the HTTP transport. Default: WebSockets
  --gateways N     a cluster of N gateways, which needs a NATS server. Default: 1
  --seed N         selects other faults for the random test. Default: 1
  --jobs N         how many adapters run at a time. Default: 8
  --patience N     the seconds after which a wait fails. Default: 60
  --gateway FILE   the oncewire binary. Default: that in ONCEWIRE_BIN_DIR, PATH, or target/
  --verbose        shows the frames of what passes, too

The exit status is 0 if all has passed, 1 if the client has failed, and 2 if the kit could not run.`;

const LEVEL_MAX = 4;
const OPTIONS = {
  level: { type: "string" },
  rule: { type: "string", multiple: true, default: [] },
  only: { type: "string" },
  protocol: { type: "string" },
  transport: { type: "string" },
  gateways: { type: "string", default: "1" },
  seed: { type: "string", default: "1" },
  jobs: { type: "string", default: "8" },
  // After a long outage, a client may lose 10 s to an attempt, and then back off for 30 s.
  patience: { type: "string", default: "60" },
  gateway: { type: "string" },
  verbose: { type: "boolean", default: false },
  help: { type: "boolean", short: "h" },
};

/** Returns nothing for `--help`. Throws an error that says what is wrong. */
export function parseOptions(words) {
  const split = words.includes("--") ? words.indexOf("--") : words.length;
  const { values, positionals } = parseArgs({
    args: words.slice(0, split),
    options: OPTIONS,
    allowPositionals: true,
  });
  if (values.help) return undefined;
  const command = words.slice(split + 1);
  if (positionals.length > 0 || command.length === 0) {
    throw new Error("put the adapter's command after --");
  }
  if (values.level === undefined) throw new Error("--level is missing");
  const level = numberOf(values, "level", LEVEL_MAX);
  for (const rule of values.rule) checkRule(rule, level);
  const only = choiceOf(values, "only", ["scenarios", "random", "mixes"]);
  if (only && only !== "scenarios" && values.rule.length > 0) {
    throw new Error(`--rule selects scenarios, and --only ${only} runs none`);
  }
  return {
    command,
    level,
    rules: values.rule,
    only: values.rule.length > 0 ? "scenarios" : only,
    protocol: choiceOf(values, "protocol", Object.keys(CODECS)),
    transport: choiceOf(values, "transport", ["http"]),
    gatewayCount: numberOf(values, "gateways", 9),
    seed: values.seed,
    jobs: numberOf(values, "jobs", 100),
    patienceMs: numberOf(values, "patience", 3_600) * 1_000,
    gateway: findGateway(values.gateway),
    isVerbose: values.verbose,
  };
}

function numberOf(values, name, max) {
  const number = Number(values[name]);
  if (Number.isInteger(number) && number >= 1 && number <= max) return number;
  throw new Error(`--${name} takes a number from 1 to ${max}`);
}

function choiceOf(values, name, choices) {
  const value = values[name];
  if (value === undefined || choices.includes(value)) return value;
  throw new Error(`--${name} takes ${choices.join(" or ")}`);
}

function checkRule(rule, level) {
  const scenarios = SCENARIOS.filter((scenario) => scenario.level <= level);
  const rules = new Set(scenarios.map((scenario) => scenario.rule));
  if (rules.has(rule)) return;
  const known = [...rules].join(", ");
  throw new Error(`--rule ${rule}: level ${level} has scenarios for ${known}`);
}

function findGateway(option) {
  const { ONCEWIRE_BIN_DIR, CARGO_TARGET_DIR, PATH = "" } = process.env;
  const target = CARGO_TARGET_DIR ?? repositoryFile("target");
  let folders = [
    ...PATH.split(path.delimiter),
    path.join(target, "release"),
    path.join(target, "debug"),
  ];
  if (ONCEWIRE_BIN_DIR) folders = [ONCEWIRE_BIN_DIR];
  let files = folders.map((folder) => path.join(folder, "oncewire"));
  if (option) files = [option];

  const found = files.find(isProgram);
  if (found) return path.resolve(found);
  if (files.length === 1) throw new Error(`${files[0]} is no program`);
  throw new Error("found no oncewire in PATH or target/. Pass --gateway FILE");
}

function isProgram(file) {
  try {
    accessSync(file, constants.X_OK);
    return statSync(file).isFile();
  } catch {
    return false;
  }
}
