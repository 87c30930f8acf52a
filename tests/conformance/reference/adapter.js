/** The adapter of the reference client: `adapter.js LEVEL [BUG]`. A bug is a rule to break, or one of `ordinary_bugs.js`. */
import readline from "node:readline";

import { Client } from "./client.js";

const [level, bug] = process.argv.slice(2);
let client;

function report(event, fields) {
  console.log(JSON.stringify({ event, ...fields }));
}

async function stop() {
  await client?.stop();
  process.exit(0);
}

function start({ route, groups, protocol, responseTimeoutMs }) {
  const getUrl = async () => (await fetch(route)).text();
  client = new Client({
    level: Number(level),
    breaks: (name) => name === bug,
    getUrl,
    tokenGroups: groups,
    protocol,
    responseTimeoutMs,
    report,
  });
  void client.run();
}

function execute(command) {
  const { id, group, text } = command;
  const onOutcome = (outcome) => report("outcome", { id, outcome });
  if (command.do === "start") start(command);
  if (command.do === "join") client.groups.join(group, onOutcome);
  if (command.do === "leave") client.groups.leave(group, onOutcome);
  if (command.do === "publish") client.requests.publish(group, text, onOutcome);
  if (command.do === "stop") void stop();
}

report("hello", {
  features: ["protobuf", "leave", "everyGap", "serverGroups"],
});
readline
  .createInterface({ input: process.stdin })
  .on("close", stop)
  .on("line", (line) => execute(JSON.parse(line)));
