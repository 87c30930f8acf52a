/**
 * Measures the time from `startGateway()` to a ready gateway, and that of the other calls. The target for the start is under 200 ms.
 * Run it in a folder where the npm package is installed. The pytest fixture runs the same command.
 */
import { createRequire } from "node:module";

const { startGateway } = createRequire(`${process.cwd()}/`)("oncewire");
const ROUNDS = 50;

const times = { startGateway: [], clientUrl: [], restart: [], stop: [] };
async function measure(name, call) {
  const start = performance.now();
  const result = await call();
  times[name].push(performance.now() - start);
  return result;
}

for (let round = 0; round < ROUNDS; round++) {
  const gateway = await measure("startGateway", startGateway);
  for (const name of ["clientUrl", "restart", "stop"])
    await measure(name, () => gateway[name]());
}
for (const [name, values] of Object.entries(times)) {
  values.sort((a, b) => a - b);
  console.log(
    `${name.padEnd(12)}  median ${values[ROUNDS / 2].toFixed(1)} ms  max ${values.at(-1).toFixed(1)} ms`,
  );
}
