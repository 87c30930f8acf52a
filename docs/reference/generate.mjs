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

import { binary, repositoryFile } from "../../tests/tools/js/processes.js";

const COMMAND = "cargo build && node docs/reference/generate.mjs";
const NOTICE = `<!-- Generated. Change the code, then run: ${COMMAND} -->`;
/** The site cuts off longer lines of code. */
const COLUMNS_MAX = 84;

/**
 * The flags that cli.md describes only once, with the words of the command `from`. A command that has the same first
 * flag links to the section. It keeps each flag that it describes in other words.
 */
const SHARED_FLAGS = [
  {
    title: "Flags for running a gateway",
    from: "serve",
    names: /^--(store|data-dir|durability|retry-guard|log-format|log)$/,
  },
  {
    title: "Flags for connecting as a client",
    from: "send",
    names: /^--(connect|config|hub|user|tls-ca|retry-seconds)$/,
  },
  {
    title: "Flags for managing a hub",
    from: "revoke",
    names: /^--(connect|hub|tls-ca)$/,
  },
  {
    title: "Flags for a job queue's settings",
    from: "subscription update",
    names: /^--(?!(json|help|connect|hub|tls-ca)$)/,
  },
  {
    title: "Flags for finding stored data",
    from: "log inspect",
    names: /^--(data-dir|config)$/,
  },
  { title: "Flags for NATS", from: "log inspect", names: /^--nats-/ },
];

/** A flag in a help text: its line, and the lines of its description, which are indented further or empty. */
const FLAG = /^ {2}(?:-\w, | {4})(--[\w-]+).*\n(?:\n* {8}.*\n)*\n?/gm;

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
    "# Configuration file reference (all settings)",
    "This page lists every setting of the gateway's configuration file, with its default value. The file is in TOML format,\n" +
      "and you pass it to the gateway with `oncewire serve --config FILE`. For an introduction with examples, read\n" +
      "[Configure the gateway](../operations/configuration.md).",
    "Each top-level setting with a plain value or a list is also an\n" +
      "[environment variable](../operations/configuration.md#environment-variables): `ONCEWIRE_`, followed by the setting's name\n" +
      "in capitals. Separate the items of a list with commas. A variable overrides the file, and a\n" +
      "[command-line flag](cli.md) overrides both.",
    "After you change the file, restart the gateway, unless the setting's description says that a change needs no restart.\n" +
      "The gateway [reloads those settings](../operations/configuration.md#reload-the-configuration-without-a-restart) by itself.",
    "Write sizes and times as plain numbers, without a unit. For example, write `session_retention_seconds = 120` for two\n" +
      "minutes. To let your editor check and complete the file, give it the JSON Schema that `oncewire config schema` prints.",
    ...schema["x-tasks"].flatMap(({ title, keys }) =>
      section(title, keysOf(schema, keys).map(withVariable)),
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

/** Adds the name of its environment variable to a top-level key, if it has one. */
function withVariable(key) {
  if (tableOf(key)) return key;
  return { ...key, variable: `ONCEWIRE_${key.name.toUpperCase()}` };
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
      "This is a secret. Write the value itself, or let the gateway read it from `{file:PATH}`, `{env:NAME}` or `{credential:NAME}`.",
    key["x-hub-override"] && "Each hub can have its own value.",
    key["x-reloadable"] && "A change needs no restart.",
    key.variable && `Environment variable: \`${key.variable}\`.`,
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
  if (value.constructor === Object) {
    return `{ ${Object.entries(value)
      .map(([key, item]) => `${key} = ${toml(item)}`)
      .join(", ")} }`;
  }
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
  const shared = SHARED_FLAGS.map(({ title, from, names }) => ({
    title,
    flags: flagsOf(helpText(from.split(" "))).filter(({ name }) =>
      names.test(name),
    ),
  }));
  return [
    "# Command line (CLI) reference",
    "The program `oncewire` runs the gateway, and has commands to test and manage it. This page lists every command with its\n" +
      "flags and environment variables. The flags that several commands share are [at the end](#shared-flags). To see all flags\n" +
      "of a command in a terminal, add `-h` or `--help`, as in `oncewire serve --help`.",
    "If a flag's description has `[env: NAME]`, you can set that environment variable instead of passing the flag. The\n" +
      "gateway's [settings](configuration.md) have [variables](../operations/configuration.md#environment-variables) too. Flags\n" +
      "override variables, and both override the configuration file.",
    ...help([], shared),
    "## Shared flags",
    ...shared.flatMap(({ title, flags }) => [
      `### ${title}`,
      codeBlock(flags.map(({ text }) => text).join("")),
    ]),
  ];
}

/** The help of a command without the `shared` flags, and then that of its subcommands. */
function help(words, shared) {
  let text = helpText(words);
  const [commands = "", list = ""] = /^Commands:\n(.*?)\n\n/ms.exec(text) ?? [];
  const subcommands = [...list.matchAll(/^ {2}(\S+)/gm)]
    .map(([, name]) => name)
    .filter((name) => name !== "help");
  const notes = [];

  // Each subcommand's own section begins with the same summary. Only the overview of the whole program stays.
  if (words.length > 0 && subcommands.length > 0) {
    text = text.replace(commands, "");
    const links = subcommands.map(
      (name) => `[\`${name}\`](#${["oncewire", ...words, name].join("-")})`,
    );
    notes.push(`Commands: ${links.join(", ")}.`);
  }

  const own = flagsOf(text);
  const omitted = own.filter(({ name }) => name === "--help");
  const links = [];
  for (const { title, flags } of shared) {
    if (!own.some((flag) => isSameFlag(flag, flags[0]))) continue;
    const same = own.filter((a) => flags.some((b) => isSameFlag(a, b)));
    omitted.push(...same);
    const anchor = title.toLowerCase().replace("'", "").replaceAll(" ", "-");
    links.push(`[${title.replace("Flags", "flags")}](#${anchor})`);
    const lacking = flags.filter((a) => !own.some((b) => a.name === b.name));
    assert.deepEqual(lacking, [], `${words.join(" ")} lacks shared flags`);
  }
  if (links.length > 0) {
    notes.push(`This command also takes the ${links.join(" and the ")}.`);
  }

  return [
    `## \`${["oncewire", ...words].join(" ")}\``,
    codeBlock(withoutFlags(text, omitted)),
    ...notes,
    ...subcommands.flatMap((name) => help([...words, name], shared)),
  ];
}

function helpText(words) {
  // The help shows the values of variables that are set.
  return execFileSync(binary("oncewire"), [...words, "--help"], {
    encoding: "utf8",
    env: {},
  }).replace(/ +$/gm, "");
}

function flagsOf(help) {
  return [...help.matchAll(FLAG)].map(([text, name]) => ({ name, text }));
}

/** Compares only the words, because clap's layout of a flag depends on the command's other flags. */
function isSameFlag(a, b) {
  const words = ({ text }) => text.trim().replace(/\s+/g, " ");
  return words(a) === words(b);
}

/** Removes flags from a help text. A heading that has no flag left goes too. */
function withoutFlags(help, flags) {
  for (const { text } of flags) {
    help = help.replace(text, text.endsWith("\n\n") ? "\n" : "");
  }
  return help
    .replace(/^\S.*:\n+(?![ \n])/gm, "")
    .replace(/^(\S.*:)\n+/gm, "$1\n")
    .replace(/\n{3,}/g, "\n\n");
}

function codeBlock(text) {
  return `\`\`\`text\n${fit(text.trimEnd())}\n\`\`\``;
}

/** Fits a help text into `COLUMNS_MAX`. The gateway's clap is built without `wrap_help`, so it wraps nothing itself. */
function fit(text) {
  return text
    .split("\n\n")
    .map((block) => {
      const lines = block.split("\n");
      if (lines.every((line) => line.length <= COLUMNS_MAX)) return block;
      const isProse = lines.every((line) => !line.startsWith(" "));
      if (isProse) return wrap(lines.join(" ")).join("\n");
      return lines.flatMap(stackOption).flatMap(wrap).join("\n");
    })
    .join("\n\n");
}

/** Moves an option's description below its flag, as clap does in its long help. Returns the resulting lines. */
function stackOption(line) {
  const [, flag, description] = /^( +-.*?\S) {2,}(.*)$/.exec(line) ?? [];
  return flag ? [flag, " ".repeat(10) + description] : [line];
}

/** Breaks a line between words. Further lines start below the description if there is one, and otherwise below the text. */
function wrap(line) {
  if (line.length <= COLUMNS_MAX) return [line];
  // The continued line of a shell command must stay one command.
  const [, indent, head, last] = /^( {4})(--.*) (--.*)$/.exec(line) ?? [];
  if (head) return [`${indent}${head} \\`, indent + last];
  const [start] = /^ +\S+ {2,}|^ */.exec(line);
  // A short note such as `[default: 3]` stays on one line.
  const [first, ...words] = line
    .slice(start.length)
    .match(/\[\w+: [^\]]{1,50}\]\S*|\S+/g);
  const lines = [start + first];
  for (const word of words) {
    const longer = `${lines.at(-1)} ${word}`;
    if (longer.length <= COLUMNS_MAX) lines[lines.length - 1] = longer;
    else lines.push(" ".repeat(start.length) + word);
  }
  return lines;
}
