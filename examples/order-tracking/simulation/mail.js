/** Stands in for a mail provider, which is slow, and sends each key once. */
import { setTimeout as sleep } from "node:timers/promises";
import Database from "libsql";

const DELAY_MS_MAX = 1_000;

const database = new Database("mail.db", { timeout: 60_000 });
database.exec("CREATE TABLE IF NOT EXISTS sent (key UNIQUE, about, text)");
const insert = database.prepare("INSERT OR IGNORE INTO sent VALUES (?, ?, ?)");

export async function sendMail({ idempotencyKey, about, text }) {
  await sleep(Math.random() * DELAY_MS_MAX);
  const { changes } = insert.run(idempotencyKey, about, text);
  console.log(`mail: ${about} is ${text}${changes ? "" : " (not sent again)"}`);
}
