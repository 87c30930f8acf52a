import { fileURLToPath } from "node:url";

import { build } from "esbuild";

/** The external store behind `useMessages`, `useStream` and the AI hooks. */
export async function watchTimeline(t, client, group, rewind) {
  const entry = new URL("../../src/react/timeline.ts", import.meta.url);
  const core = { path: import.meta.resolve("oncewire-client"), external: true };
  const setup = (plugin) =>
    plugin.onResolve({ filter: /^\.\.\/index\.js$/ }, () => core);
  const { outputFiles } = await build({
    entryPoints: [fileURLToPath(entry)],
    bundle: true,
    format: "esm",
    write: false,
    plugins: [{ name: "core", setup }],
  });
  const code = encodeURIComponent(outputFiles[0].text);
  const { Source } = await import(`data:text/javascript,${code}`);
  const source = new Source(client, group, rewind);
  t.after(source.subscribe(() => {}));
  return source.snapshot;
}
