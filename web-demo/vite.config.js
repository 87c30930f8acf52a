import { defineConfig } from "vite";

// The built files are committed and embedded in the gateway, so the build must be reproducible.
export default defineConfig({
  // The page may be served under a path prefix.
  base: "./",
  build: {
    target: ["chrome125", "firefox128", "safari17.5"],
    assetsInlineLimit: 0,
    license: { fileName: "licenses.txt" },
    modulePreload: { polyfill: false },
    reportCompressedSize: false,
  },
});
