/**
 * Writes configuration.md and the sample of `oncewire config sample` from the doc comments in src/config, and cli.md
 * from `oncewire --help`:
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

/** What `config show` says without any setting. */
const defaults = execFileSync(binary("oncewire"), ["config", "show"], { encoding: "utf8", env: {} });

const NOTICE = `<!-- Generated. Change the code, then run: ${COMMAND} -->`;
for (const [name, parts] of Object.entries({
  "docs/reference/configuration.md": [NOTICE, ...configuration()],
  "docs/reference/cli.md": [NOTICE, ...commandLine()],
  "src/bin/oncewire/sample.toml": sample(),
})) {
  const [file, text] = [repositoryFile(name), `${parts.join("\n\n")}\n`];
  // Touching the sample would make cargo build again.
  if (readFileSync(file, "utf8") === text) continue;
  assert.ok(!process.argv.includes("--check"), `${name} is out of date. Run: ${COMMAND}`);
  writeFileSync(file, text);
}

function configuration() {
  return [
    "# Configuration",
    "These are all keys of the TOML file that `--config` names. [Flags and environment variables](cli.md) win over the file.\n" +
      "Write sizes and times as plain numbers. A change needs a restart unless the key says otherwise.\n" +
      "See also [Configuration and secrets](../operations/configuration.md).",
    ...tables().flatMap(({ struct, header }) => [
      `## ${header ? `\`${header}\`` : "General keys"}`,
      ...fields(struct).flatMap((field) => [`### \`${field.name}\``, markdown(field.doc), ...notes(struct, field)]),
      ...(struct === "HubOverrides"
        ? ["### General keys that a hub can override", overridableKeys().map((name) => `- [\`${name}\`](#${name})`).join("\n")]
        : []),
    ]),
  ];
}

function sample() {
  const about = (struct, field) => comment([markdown(field.doc.replace(/ Example: .*/, "")), ...notes(struct, field)].join("\n"));
  const general = (name) => fields("Config").find((field) => field.name === name);
  return [
    comment(
      "The configuration of Oncewire. To set a key, remove the # before it and before its section. Each value here is the " +
        "default, or an example if the key has none. A change needs a restart unless the key says otherwise.\n" +
        "Check the file with: oncewire config check FILE",
    ),
    ...tables().flatMap(({ struct, header, parent }) => [
      ...(parent ? [`${about(...parent)}\n#${header}`] : []),
      ...fields(struct).filter((field) => !tableOf(field)).map((field) => `${about(struct, field)}\n${setting(field)}`),
      ...(struct === "HubOverrides"
        ? [[comment("A hub can also override these general keys."), ...overridableKeys().map(general).map(setting)].join("\n")]
        : []),
    ]),
  ];
}

/** A key with its default, or else with an example. */
function setting({ name, type, doc }) {
  const [, literal, word, number] = /Default (?:`(true|false|\[.*?\])`|`(.*?)`|(\d[\d,]*))/.exec(doc) ?? [];
  const file = `/etc/oncewire/${name.replaceAll("_", "-")}`;
  const value =
    /Example: `(.*?)`/.exec(doc)?.[1] ??
    new RegExp(`^${name} = (.*?) +# default$`, "m").exec(defaults)?.[1] ??
    literal ??
    (word && `"${word}"`) ??
    number?.replaceAll(",", "") ??
    (type.startsWith("Vec<") ? "[]" : { "Option<Secret>": `"{file:${file}}"`, "Option<PathBuf>": `"${file}.pem"` }[type]);
  assert.ok(value, `${name} has no default. End its doc comment with: Example: \`value in TOML\`.`);
  return `#${name} = ${value}`;
}

/** Markdown as a wrapped TOML comment. */
function comment(text) {
  const plain = text.replace(/\[(`\w+`)\]\(#\w+\)/g, "$1").replace(/\*\*|`/g, "");
  return plain.match(/\S.{0,97}(?=\s|$)/gm).map((line) => `# ${line}`).join("\n");
}

/** What the code says about a key beside its doc comment. */
function notes(struct, { name, type }) {
  const [, reloaded = ""] = new RegExp(`^reloaded_keys!\\(${struct}:(.*?)\\);`, "ms").exec(source) ?? [];
  return [
    /\bSecret\b/.test(type) && "A secret: the text itself, `{file:PATH}`, `{env:NAME}` or `{credential:NAME}`.",
    reloaded.split(/\W+/).includes(name) && "A change needs no restart.",
  ].filter(Boolean);
}

/** A TOML table, and then the tables inside it. Each kind of table is listed once. */
function tables(table = { struct: "Config" }, prefix = "", seen = new Set()) {
  const inner = fields(table.struct).filter(tableOf).flatMap((field) => {
    const struct = tableOf(field);
    if (seen.has(struct)) return [];
    const path = prefix + field.name + (field.type.startsWith("BTreeMap<") ? '."name"' : "");
    const header = field.type.startsWith("Vec<") ? `[[${path}]]` : `[${path}]`;
    return tables({ struct, header, parent: [table.struct, field] }, `${path}.`, seen.add(struct));
  });
  return [table, ...inner];
}

/** The struct of a field that is a table. */
function tableOf({ type }) {
  const [, struct] = /(\w+)>*$/.exec(type);
  return fields(struct).length > 0 ? struct : undefined;
}

/** The public fields of a struct that the file can set. Other types have none. */
function fields(struct) {
  const [, , body = ""] = new RegExp(`^( *)pub struct ${struct} \\{\\n(.*?)^\\1\\}`, "ms").exec(source) ?? [];
  return [...body.matchAll(/(.*?)^ *pub (?:r#)?(\w+): ([^\n]+),\n/gms)]
    .filter(([, above]) => !above.includes("#[serde(skip)]"))
    .map(([, above, name, type]) => {
      assert.doesNotMatch(above, /#\[serde\([^\]]*(rename|flatten)/, `this script can't tell the key of ${struct}::${name}`);
      return { name, type, doc: [...above.matchAll(/^ *\/\/\/ ?(.*)$/gm)].map(([, line]) => line).join(" ") };
    });
}

/** A macro adds these fields to `HubOverrides`. */
function overridableKeys() {
  const [, body] = /^hub_settings! \{\n(.*?)^\}/ms.exec(source);
  return [...body.matchAll(/^ +(\w+): /gm)].map(([, name]) => name);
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
