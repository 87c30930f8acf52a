/**
 * The child process of `observer.js`. Takes the page's origin and a group, prints received messages as JSON lines,
 * and exits at the end of its input.
 */
import { WebPubSubClient } from "@azure/web-pubsub-client";

const [origin, group] = process.argv.slice(2);

async function getClientAccessUrl() {
  const headers = { "content-type": "application/json", origin };
  const body = JSON.stringify({ user: "observer" });
  const response = await fetch(`${origin}/demo/negotiate`, {
    method: "POST",
    headers,
    body,
  });
  return (await response.json()).url;
}

function tell(line) {
  process.stdout.write(`${JSON.stringify(line)}\n`);
}

let sessions = 0;
const client = new WebPubSubClient({ getClientAccessUrl });
client.on("connected", () => tell({ session: ++sessions }));
client.on("group-message", ({ message }) => tell({ message: message.data }));
await client.start();
await client.joinGroup(group);
tell({ joined: true });

process.stdin.resume();
process.stdin.on("end", () => process.exit());
