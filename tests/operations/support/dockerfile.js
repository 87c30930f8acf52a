/**
 * Reads the Dockerfile, and runs its steps without a container engine. It fails on an instruction that it does not know.
 */
import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { mkdir } from "node:fs/promises";
import path from "node:path";

import { repositoryFile } from "../../tools/js/processes.js";
import { run } from "./programs.js";

/** `[instruction, text]` of each step. */
const STEPS = readFileSync(repositoryFile("Dockerfile"), "utf8")
  .replaceAll("\\\n", "")
  .split("\n")
  .filter((line) => line && !line.startsWith("#"))
  .map((line) => /^(\w+) (.*)/.exec(line).slice(1));

const flag = (text, name) => new RegExp(`--${name}=(\\S+)`).exec(text)?.[1];
const nanoseconds = (time) => parseInt(time) * { s: 1e9, m: 60e9 }[time.at(-1)];
const setOf = (names) => Object.fromEntries(names.map((name) => [name, {}]));

const SETTINGS = {
  USER: (text) => ({ User: text }),
  EXPOSE: (text) => ({
    ExposedPorts: setOf(text.split(" ").map((port) => `${port}/tcp`)),
  }),
  VOLUME: (text) => ({ Volumes: setOf(text.split(" ")) }),
  ENV: (text) => ({ Env: text.split(" ") }),
  ENTRYPOINT: (text) => ({ Entrypoint: JSON.parse(text) }),
  CMD: (text) => ({ Cmd: JSON.parse(text) }),
  HEALTHCHECK: (text) => ({
    Healthcheck: {
      Test: ["CMD", ...JSON.parse(text.split(" CMD ")[1])],
      StartPeriod: nanoseconds(flag(text, "start-period")),
      Interval: nanoseconds(flag(text, "interval")),
    },
  }),
};

/** The image's settings, as an OCI configuration has them. */
export const IMAGE = Object.assign(
  {},
  ...STEPS.map(([instruction, text]) => SETTINGS[instruction]?.(text)),
);

/** The text of the last stage, which makes the image from the stage `build`. */
export const LAST_STAGE = STEPS.slice(
  STEPS.findLastIndex(([instruction]) => instruction === "FROM"),
)
  .map((step) => step.join(" "))
  .join("\n");

/** The folders that RUN steps create. Every other path is the base image's, and this machine stands in for that. */
const OWN_FOLDERS = /(?<=[ "])\/(manifests|image|empty)\b/g;

/** Builds each stage through `lastStage` in a folder under `folder`, and returns the last one. */
export async function build(t, folder, lastStage = "scratch") {
  let root, working;
  for (const [instruction, text] of STEPS) {
    if (instruction === "FROM" && root === path.join(folder, lastStage)) break;
    const began = Date.now();
    if (instruction === "FROM" || instruction === "WORKDIR") {
      if (instruction === "FROM")
        root = path.join(folder, text.split(" ").at(-1));
      working = instruction === "FROM" ? root : path.join(root, text);
      await mkdir(working, { recursive: true });
    } else if (instruction === "RUN") {
      await run("env", [
        "-C",
        working,
        "-u",
        "CARGO_TARGET_DIR",
        "sh",
        "-c",
        text.replace(OWN_FOLDERS, `${root}$&`),
      ]);
      t.diagnostic(
        `${Math.round((Date.now() - began) / 1000)} s: RUN ${text.slice(0, 50)}`,
      );
    } else if (instruction === "COPY") {
      const [from, to] = text.split(" ").slice(-2);
      const target = path.join(path.isAbsolute(to) ? root : working, to);
      await mkdir(target, { recursive: true });
      if (flag(text, "from"))
        await run("cp", [
          "-aT",
          path.join(folder, flag(text, "from"), from),
          target,
        ]);
      else await copyContext(from, target);
      if (flag(text, "chown"))
        await run("chown", ["-R", flag(text, "chown"), target]);
    } else {
      assert.ok(SETTINGS[instruction], `unknown instruction ${instruction}`);
    }
  }
  return root;
}

function copyContext(from, target) {
  const copy = 'tar -c -C "$0" --exclude-from "$1" . | tar -x -C "$2"';
  return run("sh", [
    "-c",
    copy,
    repositoryFile(from),
    repositoryFile(".dockerignore"),
    target,
  ]);
}
