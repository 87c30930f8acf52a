/**
 * Writes configuration.md from `oncewire config schema`, and cli.md from `oncewire --help`:
 *
 *     cargo build && node docs/reference/generate.mjs
 *
 * With `--check` it writes nothing, and fails if a file is out of date. ONCEWIRE_BIN_DIR selects another directory of binaries.
 */
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { existsSync, readFileSync, writeFileSync } from "node:fs";

import { binary, repositoryFile } from "../../tests/support/js/processes.js";

const COMMAND = "cargo build && node docs/reference/generate.mjs";
const NOTICE = `<!-- Generated. Change the code, then run: ${COMMAND} -->`;

const schema = JSON.parse(
  execFileSync(binary("oncewire"), ["config", "schema"], {
    encoding: "utf8",
    env: {},
  }),
);

for (const [name, parts] of Object.entries({
  "docs/reference/configuration.md": [NOTICE, ...configuration()],
  "docs/reference/cli.md": [NOTICE, ...commandLine()],
})) {
  const [file, text] = [repositoryFile(name), `${parts.join("\n\n")}\n`];
  if (existsSync(file) && readFileSync(file, "utf8") === text) continue;
  assert.ok(
    !process.argv.includes("--check"),
    `${name} is out of date. Run: ${COMMAND}`,
  );
  writeFileSync(file, text);
}

function configuration() {
  return [
    "# Configuration",
    "These are all keys of the TOML file that `--config` names. [Flags and environment variables](cli.md) win over the file.\n" +
      "Write sizes and times as plain numbers. A change needs a restart unless the key says otherwise.\n" +
      "See also [Configure the gateway](../operations/configuration.md). `oncewire config schema` prints a JSON Schema for editors.",
    ...schema["x-tasks"].flatMap(({ title, keys }) =>
      section(title, keysOf(schema, keys)),
    ),
  ];
}

/**
 * Returns a heading with its keys, followed by the sections of the TOML tables that those keys hold. `prefix` starts the
 * paths of those tables. `overrides` are the general keys that can be set here too.
 */
function section(title, keys, prefix = "", overrides = []) {
  const links = overrides.map(({ name }) => `- [\`${name}\`](#${name})`);
  return [
    `## ${title}`,
    ...keys.flatMap((key) => [
      `### \`${key.name}\``,
      ...describe(key).map(markdown),
    ]),
    ...(links.length > 0
      ? ["### General keys that a hub can override", links.join("\n")]
      : []),
    ...keys.filter(tableOf).flatMap((key) => tableSection(key, prefix)),
  ];
}

function tableSection(key, prefix) {
  const keys = keysOf(tableOf(key));
  if (key.items) return section(`\`[[${prefix}${key.name}]]\``, keys);
  const path = `${key.name}."name"`;
  const isOverride = ({ name }) => schema.properties[name]?.["x-hub-override"];
  return section(
    `\`[${path}]\``,
    keys.filter((key) => !isOverride(key)),
    `${path}.`,
    keys.filter(isOverride),
  );
}

/** Returns these keys of a table. Each is its schema plus `name` and `isRequired`. */
function keysOf(table, names = table["x-order"]) {
  return names.map((name) => ({
    ...table.properties[name],
    name,
    isRequired: table.required?.includes(name),
  }));
}

/** Returns the table's schema if the key is a list of tables or a map of tables. */
function tableOf(key) {
  return [key.items, key.additionalProperties].find(
    (candidate) => candidate?.properties,
  );
}

/** Returns the paragraphs that document a key: its description, its values, and the facts from its schema. */
function describe(key) {
  const [summary, ...details] = key.description.split("\n\n");
  const { oneOf: choices = [], minimum, maximum } = key.items ?? key;
  const facts = [
    key.isRequired && "Required.",
    "default" in key &&
      !tableOf(key) &&
      `Default: \`${toml(key.default)}\`${inParentheses(size(key, key.default))}.`,
    maximum !== undefined &&
      !key.enum &&
      `Range: ${amount(key, minimum)} to ${amount(key, maximum)}.`,
    key.maxItems && `At most ${key.maxItems} entries.`,
    key["x-secret"] &&
      "A secret: the text itself, `{file:PATH}`, `{env:NAME}` or `{credential:NAME}`.",
    key["x-hub-override"] && "A hub can override it.",
    key["x-reloadable"] && "A change needs no restart.",
  ];
  const values = choices.map(
    (choice) => `- \`${choice.const}\`: ${choice.description}`,
  );
  return [
    summary,
    values.join("\n"),
    facts.filter(Boolean).join(" "),
    ...details,
  ].filter(Boolean);
}

/** Formats a number of bytes with the largest unit that divides it. Returns undefined for other keys and values. */
function size({ name }, value) {
  if (!name.includes("bytes") || value === 0) return undefined;
  const power = [4, 3, 2, 1].find((power) => value % 1024 ** power === 0);
  return power && `${value / 1024 ** power} ${"KMGT"[power - 1]}iB`;
}

function amount(key, value) {
  return size(key, value) ?? value.toLocaleString("en-US");
}

function inParentheses(text) {
  return text ? ` (${text})` : "";
}

function toml(value) {
  if (value.constructor === Object)
    return `{ ${Object.entries(value)
      .map(([key, item]) => `${key} = ${toml(item)}`)
      .join(", ")} }`;
  return Array.isArray(value)
    ? `[${value.map(toml).join(", ")}]`
    : JSON.stringify(value);
}

/** Links the names of general keys, and emphasizes costs and dangers. Single words are not linked: they may be values. */
function markdown(paragraph) {
  return paragraph
    .replace(/`(\w+_\w+)`/g, (code, name) =>
      name in schema.properties ? `[${code}](#${name})` : code,
    )
    .replace(/^(Cost|Danger):/, "*$1:*");
}

function commandLine() {
  return [
    "# Command line",
    "This is the `--help` of each command.",
    ...help([]),
  ];
}

/** The help of a command, and then that of its subcommands. */
function help(words) {
  // The help shows the values of variables that are set.
  const text = execFileSync(binary("oncewire"), [...words, "--help"], {
    encoding: "utf8",
    env: {},
  });
  const [, list = ""] = /^Commands:\n(.*?)\n\n/ms.exec(text) ?? [];
  const subcommands = [...list.matchAll(/^ {2}(\S+)/gm)]
    .map(([, name]) => name)
    .filter((name) => name !== "help");
  return [
    `## \`${["oncewire", ...words].join(" ")}\``,
    `\`\`\`text\n${text.replace(/ +$/gm, "")}\`\`\``,
    ...subcommands.flatMap((name) => help([...words, name])),
  ];
}
