/**
 * Checks the types and builds the package into `dist`. npm runs this at each
 * install.
 */
import { execFileSync } from "node:child_process";
import {
  cpSync,
  readdirSync,
  readFileSync,
  rmSync,
  writeFileSync,
} from "node:fs";
import path from "node:path";
import { fileURLToPath } from "node:url";
import { runInThisContext } from "node:vm";

import { build, transform } from "esbuild";

import { INTERNAL_NAMES, PART_NAMES } from "./internal_names.js";

const root = path.dirname(fileURLToPath(import.meta.url));
const out = path.join(root, "dist");

rmSync(path.join(out, "types"), { recursive: true, force: true });
const tsc = path.join(root, "node_modules/typescript/bin/tsc");
execFileSync(
  process.execPath,
  [tsc, "--project", root, "--outDir", path.join(out, "types")],
  { stdio: "inherit" },
);
// The declarations are CommonJS, which both kinds of module can import. Those for
// ES modules only export them again, so a program with both kinds has each class
// once. `"module": "commonjs"` ignores `exports` before TypeScript 6, and finds
// them through `typesVersions` in package.json.
writeFileSync(path.join(out, "types/package.json"), '{ "type": "commonjs" }\n');
for (const entry of ["node", "react", "ai", "server"]) {
  const file = path.join(out, "types", entry, "index.d.mts");
  writeFileSync(file, 'export * from "./index.js";\n');
}

/**
 * The oldest supported browsers. The guide names them, and `lib` in
 * tsconfig.json keeps newer parts of the language out.
 */
const BROWSERS = ["chrome100", "edge100", "firefox97", "safari15.4"];

const SHORTENED = [...INTERNAL_NAMES, ...PART_NAMES];

const common = {
  absWorkingDir: root,
  bundle: true,
  format: "esm",
  target: ["es2022", ...BROWSERS],
  minifySyntax: true,
};
/** A file's own constant whose value is a string, or consists of numbers. */
const CONSTANT =
  /^const ([A-Z][A-Z_\d]+) =\s+(\d[\d_a-fx.*<+ -]*|"[^"\n]*");$/gm;

/**
 * Replaces such constants with their values, which compress better than names.
 * esbuild does that by itself only in a file without imports.
 */
const inlineConstants = {
  name: "inline-constants",
  setup: (plugin) =>
    plugin.onLoad({ filter: /\.ts$/ }, async ({ path: file }) => {
      const define = {};
      const source = readFileSync(file, "utf8");
      const rest = source.replace(CONSTANT, (declaration, name, value) => {
        define[name] = JSON.stringify(runInThisContext(value));
        // The source map needs the other lines in their places.
        return declaration.replace(/.+/g, "");
      });
      const { code } = await transform(rest, {
        loader: "ts",
        define,
        sourcemap: "inline",
        sourcefile: path.basename(file),
      });
      return { contents: code };
    }),
};

/**
 * Returns an entry point that puts the files of each folder side by side. They
 * share their words, and gzip finds a repeat only within 32 KiB. The decoder of
 * deltas shares none, and comes first.
 */
function byFolder(entry) {
  const folders = "wire base link requests stores groups streams workers";
  const files = folders.split(" ").flatMap((folder) => {
    const names = readdirSync(path.join(root, "src", folder)).sort();
    return names.map((name) => `${folder}/${name}`);
  });
  const imports = ["wire/deltas.ts", ...files].map(
    (file) => `import "./src/${file}";`,
  );
  return {
    stdin: {
      contents: `${imports.join("")} export * from "./${entry}";`,
      resolveDir: root,
    },
    // These imports only set the order.
    logOverride: { "ignored-bare-import": "silent" },
  };
}

/**
 * Keeps the client within its size limits. Stack traces have the names of public
 * methods, and the source map has the rest.
 */
const minified = {
  ...common,
  minify: true,
  plugins: [inlineConstants],
  // Names such as `onFrame` are those of callbacks between the client's parts.
  // No public, stored or sent property of these two builds may be named so.
  mangleProps: new RegExp(`^on[A-Z]|^(${SHORTENED.join("|")})$`),
  sourcemap: true,
  sourcesContent: false,
  lineLimit: 1_000,
  banner: { js: "// It contains fzstd, under the license in fzstd.LICENSE." },
};
cpSync(
  path.join(root, "node_modules/fzstd/LICENSE"),
  path.join(out, "fzstd.LICENSE"),
);
await build({
  ...minified,
  ...byFolder("src/index.ts"),
  outfile: path.join(out, "browser.js"),
  platform: "browser",
});
await build({
  ...common,
  entryPoints: ["src/server/index.ts"],
  outfile: path.join(out, "server.js"),
  platform: "neutral",
});
// These two share one chunk, and so one React context. They import the core by
// the package's name, and so get the application's copy.
rmSync(path.join(out, "react"), { recursive: true, force: true });
await build({
  ...common,
  entryPoints: { react: "src/react/index.ts", ai: "src/ai/index.ts" },
  outdir: path.join(out, "react"),
  splitting: true,
  packages: "external",
  banner: { js: '"use client";' },
  plugins: [
    {
      name: "core",
      setup: (plugin) =>
        plugin.onResolve({ filter: /^\.\.\/index\.js$/ }, () => ({
          path: "oncewire-client",
          external: true,
        })),
    },
  ],
});
await build({
  ...minified,
  ...byFolder("src/node/index.ts"),
  outfile: path.join(out, "node.js"),
  platform: "node",
  target: "node26",
  // Imports move to the top of a bundle, so what must precede `ws` is one too.
  external: ["ws", "./lend_require.js"],
});
await build({
  ...common,
  entryPoints: ["src/node/lend_require.ts"],
  outfile: path.join(out, "lend_require.js"),
  platform: "node",
});

// Jest loads only CommonJS by default. The condition `module-sync` in
// package.json keeps Node.js from loading a second copy of the client. The
// condition `browser` precedes `node` there, because Jest sets both for jsdom,
// and `ws` refuses to work under `browser`.
for (const name of readdirSync(out, { recursive: true })) {
  if (!name.endsWith(".js")) continue;
  const file = path.join(out, name);
  const { code } = await transform(readFileSync(file, "utf8"), {
    format: "cjs",
  });
  writeFileSync(
    file.replace(/\.js$/, ".cjs"),
    code.replaceAll(/(require\("\.\/[\w-]+)\.js"/g, '$1.cjs"'),
  );
}
