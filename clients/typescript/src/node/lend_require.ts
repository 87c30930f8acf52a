/**
 * Lets `ws` load inside an ES module that esbuild has bundled. There, `ws` gets
 * Node's own modules from a global `require`, which does not exist.
 *
 * Import this module right before `ws`, and then call `takeBackRequire`. Modules
 * load synchronously, so no other code sees the global.
 */
const globals: { require?: unknown } = globalThis;
const isLent = !("require" in globals);
if (isLent) globals.require = requireBuiltin;

export function takeBackRequire(): void {
  if (isLent) delete globals.require;
}

/** It throws for the optional native helpers of `ws`, which then does without. */
function requireBuiltin(name: string): object {
  const builtin = process.getBuiltinModule(name);
  if (!builtin) throw new Error(`${name} is not in the bundle`);
  return builtin;
}
