import Database from "libsql";
import { Hub } from "oncewire-client/server";

export const hub = new Hub("shop", { retrySeconds: Infinity });
const database = new Database(process.env.DATABASE, { timeout: 60_000 });

export const sql = (text, values = []) => database.prepare(text).all(values);

export function userOf(request) {
  const name = request.cookies.get("user")?.value ?? "";
  return sql("SELECT * FROM users WHERE name = ?", [name])[0];
}

/** Sends what the triggers have committed. Several may run at once. */
export async function relay() {
  const rows = sql("SELECT * FROM outbox ORDER BY id");
  for (const { id, revoke, topic, text } of rows) {
    if (revoke) await hub.revokeTokens(revoke);
    if (topic) await hub.publish(topic, { text }, { id: String(id) });
    sql("DELETE FROM outbox WHERE id = ?", [id]);
  }
}
