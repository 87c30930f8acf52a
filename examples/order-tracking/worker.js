import { setInterval } from "node:timers/promises";
import { OncewireClient } from "oncewire-client";
import { hub, relay, sql } from "./database.js";
import { sendMail } from "./simulation/mail.js";

function mail({ id, group, data }) {
  return sendMail({ idempotencyKey: id, about: group, text: data.text });
}

function cancelIfUnpaid({ group }) {
  const cancel = `UPDATE orders SET status = 'cancelled'
    WHERE id = ? AND status = 'placed'`;
  sql(cancel, [group.replace("order.", "")]);
}

const delaySeconds = Number(process.env.SECONDS_TO_PAY);
const inOrder = { ordered: true, ackWaitSeconds: 5 };
await hub.putSubscription("mail", ["order.*"], inOrder);
await hub.putSubscription("unpaid", ["order.*"], { delaySeconds });

const getUrl = () => hub.clientUrl({ roles: ["oncewire.subscribe"] });
const client = new OncewireClient({ getUrl });
await client.start();
client.work("mail", mail, { concurrency: 10 });
client.work("unpaid", cancelIfUnpaid);
for await (const _ of setInterval(500)) await relay().catch(console.error);
