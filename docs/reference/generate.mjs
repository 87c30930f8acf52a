/**
 * Writes configuration.md from the doc comments in src/config, and cli.md from `oncewire --help`:
 *
 *     cargo build && node docs/reference/generate.mjs
 *
 * With `--check` it writes nothing, and fails if a page is out of date. ONCEWIRE_BIN_DIR names another folder of binaries.
 */
import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { readdirSync, readFileSync, writeFileSync } from "node:fs";

import { binary, repositoryFile } from "../../tests/sdk/js/support/processes.js";

const COMMAND = "cargo build && node docs/reference/generate.mjs";

const source = readdirSync(repositoryFile("src/config"), { recursive: true })
  .filter((file) => file.endsWith(".rs"))
  .map((file) => readFileSync(repositoryFile(`src/config/${file}`), "utf8"))
  .join("\n");

for (const [name, parts] of Object.entries({ "configuration.md": configuration(), "cli.md": commandLine() })) {
  const file = repositoryFile(`docs/reference/${name}`);
  const text = `<!-- Generated. Change the code, then run: ${COMMAND} -->\n\n${parts.join("\n\n")}\n`;
  if (!process.argv.includes("--check")) writeFileSync(file, text);
  else assert.ok(readFileSync(file, "utf8") === text, `docs/reference/${name} is out of date. Run: ${COMMAND}`);
}

function configuration() {
  return [
    "# Configuration",
    "These are all keys of the TOML file that `--config` names. [Flags and environment variables](cli.md) win over the file.\n" +
      "Write sizes and times as plain numbers. [Deploy](../operations/deploy.md#configuration) has an example.",
    ...table("Config", "General keys", ""),
  ];
}

/** The keys of one TOML table, and then the tables inside it. */
function table(struct, title, prefix) {
  const [own, inner] = [[`## ${title}`], []];
  for (const { name, type, doc } of fields(struct)) {
    own.push(`### \`${name}\``, markdown(doc));
    const [, innerStruct] = /(\w+)>*$/.exec(type);
    if (fields(innerStruct).length === 0) continue;
    const path = prefix + name + (type.startsWith("BTreeMap<") ? '."name"' : "");
    inner.push(...table(innerStruct, type.startsWith("Vec<") ? `\`[[${path}]]\`` : `\`[${path}]\``, `${path}.`));
  }
  if (struct === "HubOverrides") own.push("### General keys that a hub can override", overridableKeys());
  return [...own, ...inner];
}

/** The public fields of a struct that the file can set. Other types have none. */
function fields(struct) {
  const [, , body = ""] = new RegExp(`^( *)pub struct ${struct} \\{\\n(.*?)^\\1\\}`, "ms").exec(source) ?? [];
  return [...body.matchAll(/(.*?)^ *pub (\w+): ([^\n]+),\n/gms)]
    .filter(([, above]) => !above.includes("#[serde(skip)]"))
    .map(([, above, name, type]) => {
      assert.doesNotMatch(above, /#\[serde\([^\]]*(rename|flatten)/, `this script can't tell the key of ${struct}::${name}`);
      return { name, type, doc: [...above.matchAll(/^ *\/\/\/ ?(.*)$/gm)].map(([, line]) => line).join(" ") };
    });
}

/** A macro adds these fields to `HubOverrides`. */
function overridableKeys() {
  const [, body] = /^hub_settings! \{\n(.*?)^\}/ms.exec(source);
  return [...body.matchAll(/^ +(\w+): /gm)].map(([, name]) => `- [\`${name}\`](#${name})`).join("\n");
}

/** Turns rustdoc's links to fields into links on the page, and gives cost and danger a paragraph each. */
function markdown(doc) {
  return doc
    .replace(/\[`(?:\w+::)*?(?:(\w+)::)?(\w+)`\](?:\([\w:]+\))?/g, (_, struct, name) =>
      fields(struct).some((field) => field.name === name) ? `[\`${name}\`](#${name})` : `\`${name}\``,
    )
    .replace(/ ((?:Cost|Danger)\b[^:.]*:)/g, "\n\n**$1**");
}

function commandLine() {
  return ["# Command line", "This is the `--help` of each command.", ...help([])];
}

/** The help of a command, and then that of its subcommands. */
function help(words) {
  // The help shows the values of variables that are set.
  const text = execFileSync(binary("oncewire"), [...words, "--help"], { encoding: "utf8", env: {} });
  const [, list = ""] = /^Commands:\n(.*?)\n\n/ms.exec(text) ?? [];
  const subcommands = [...list.matchAll(/^ {2}(\S+)/gm)].map(([, name]) => name).filter((name) => name !== "help");
  return [
    `## \`${["oncewire", ...words].join(" ")}\``,
    `\`\`\`text\n${text.replace(/ +$/gm, "")}\`\`\``,
    ...subcommands.flatMap((name) => help([...words, name])),
  ];
}
