/** The package's entry point for Node.js. */
export * from "../index.js";
export { fileStore } from "./file_store.js";
