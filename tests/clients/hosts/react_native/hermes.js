/** Runs `application.js` in Hermes, and gives it timers and sockets as Android does. */
import { spawn } from "node:child_process";
import { hash } from "node:crypto";
import { EventEmitter, once } from "node:events";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { createRequire } from "node:module";
import path from "node:path";
import readline from "node:readline";

import babel from "@babel/core";

import { repositoryFile } from "../../../tools/js/processes.js";
import { within } from "../../../tools/js/waiting.js";

const PACKAGES = repositoryFile("tests/clients/hosts/node_modules");
const CLIENT = repositoryFile("clients/typescript");
const require = createRequire(path.join(CLIENT, "package.json"));
const esbuild = require("esbuild");
const WebSocket = require("ws");

const FOLDERS = { "linux x64": "linux64-bin", "darwin x64": "osx-bin" };
const folder = FOLDERS[`${process.platform} ${process.arch}`];
/** Absent if there is no build for this machine. */
export const HERMES =
  folder && path.join(PACKAGES, "hermes-engine-cli", folder, "hermes");

const PRESET_OPTIONS = {
  dev: false,
  disableDeepImportWarnings: true,
  enableBabelRuntime: false,
  disableImportExportTransform: true,
};

/** Compiles a file as Metro does, and likewise keeps the result. */
function compile({ path: filename }) {
  const source = readFileSync(filename, "utf8");
  const cached = path.join(PACKAGES, `.compiled-${hash("sha256", source)}`);
  if (!existsSync(cached)) {
    const { code } = babel.transformSync(source, {
      filename,
      cwd: PACKAGES,
      presets: [["module:@react-native/babel-preset", PRESET_OPTIONS]],
    });
    writeFileSync(cached, code);
  }
  return { contents: readFileSync(cached, "utf8") };
}

export async function bundle() {
  const { outputFiles } = await esbuild.build({
    entryPoints: [
      repositoryFile("tests/clients/hosts/react_native/application.js"),
    ],
    absWorkingDir: CLIENT,
    bundle: true,
    write: false,
    target: "es2015",
    // Hermes 0.12 treats `let` as `var`, which would break the code that esbuild adds.
    supported: { "const-and-let": false },
    logLevel: "error",
    define: { __DEV__: "false", global: "globalThis" },
    resolveExtensions: [".android.js", ".js"],
    alias: { "oncewire-client": path.join(CLIENT, "dist/browser.js") },
    external: ["../Network/XMLHttpRequest", "../Blob/FileReader"],
    plugins: [
      {
        name: "babel",
        setup: (build) => build.onLoad({ filter: /\.m?js$/ }, compile),
      },
    ],
  });
  return outputFiles[0].text;
}

/** Emits each call of the application under its name, before it is carried out. */
export class Device extends EventEmitter {
  /** The sockets that are open, by id. */
  sockets = new Map();
  #hermes;
  #complaints = [];

  constructor(t, script) {
    super();
    this.#hermes = spawn(HERMES, ["-w", "-prompt="]);
    this.#hermes.stdin.on("error", () => {});
    t.after(() => {
      this.#hermes.kill("SIGKILL");
      for (const socket of this.sockets.values()) socket.terminate();
    });
    for (const input of [this.#hermes.stdout, this.#hermes.stderr]) {
      readline
        .createInterface({ input })
        .on("line", (line) => this.#onLine(line));
    }
    this.#hermes.on("close", () => {
      if (!this.#hermes.killed)
        this.emit("error", new Error(this.#complaints.join("\n")));
    });
    this.evaluate("(0, eval)", script);
  }

  /** Calls a global function of the application. */
  evaluate(name, ...args) {
    const list = JSON.stringify(args).replace(
      /[^ -~]/g,
      (one) => `\\u${one.charCodeAt(0).toString(16).padStart(4, "0")}`,
    );
    this.#hermes.stdin.write(`void ${name}(...${list})\n`);
  }

  /** Returns the result of one of the application's scenes. */
  async play(scene, ...args) {
    this.evaluate("play", scene, ...args);
    const [result] = await within(scene, once(this, "done"));
    return result;
  }

  #onLine(line) {
    if (line === "undefined") return;
    if (!line.startsWith("call ")) return this.#complain(line);
    const [name, ...args] = JSON.parse(line.slice("call ".length));
    this.emit(name, ...args);
    this.#calls[name]?.(...args);
  }

  /** Lets Hermes print the rest, and end. */
  #complain(text) {
    this.#complaints.push(text);
    this.#hermes.stdin.end();
  }

  #calls = {
    log: (text) => this.#complain(text),
    failed: (text) => this.#complain(text),
    timer: (id, milliseconds) =>
      setTimeout(
        () => this.evaluate("receive", "timer", id),
        milliseconds,
      ).unref(),
    connect: (id, url, protocols) => this.#connect(id, url, protocols),
    send: (id, text) => this.sockets.get(id)?.send(text),
    sendBinary: (id, base64) =>
      this.sockets.get(id)?.send(Buffer.from(base64, "base64")),
    close: (id, code) => this.sockets.get(id)?.close(code),
    cut: () => this.sockets.forEach((socket) => socket.terminate()),
  };

  #connect(id, url, protocols) {
    const socket = new WebSocket(url, protocols);
    const tell = (name, event) =>
      this.evaluate("receive", name, { id, ...event });
    socket.on("open", () => {
      this.sockets.set(id, socket);
      tell("websocketOpen", { protocol: socket.protocol });
    });
    socket.on("message", (data, isBinary) =>
      tell("websocketMessage", {
        type: isBinary ? "binary" : "text",
        data: data.toString(isBinary ? "base64" : "utf8"),
      }),
    );
    socket.on("error", () => {});
    socket.on("close", (code, reason) => {
      this.sockets.delete(id);
      if (code === 1006) tell("websocketFailed", { message: "closed" });
      else tell("websocketClosed", { code, reason: String(reason) });
      this.emit("closed", id, code);
    });
  }
}
