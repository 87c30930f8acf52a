/**
 * `node judge.js FILE` judges the events in a file, whose format `promise.js` describes. It prints each violation, and
 * exits with 1 if there is any.
 */
import { readFileSync } from "node:fs";

import { judge } from "./promise.js";

const lines = readFileSync(process.argv[2], "utf8").trimEnd().split("\n");
const violations = judge(lines.map((line) => JSON.parse(line)));
for (const violation of violations) console.log(violation);
process.exitCode = violations.length > 0 ? 1 : 0;
