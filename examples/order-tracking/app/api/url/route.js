import { hub, sql, userOf } from "../../../database.js";

const join = (group) => `webpubsub.joinLeaveGroup.${group}`;

export async function POST(request) {
  const issuedAt = new Date(); // Before the rights are read.
  const user = userOf(request);
  const headers = { "Cache-Control": "no-store" };
  if (!user) return new Response(null, { status: 403, headers });
  const token = { user: user.name, roles: rolesOf(user), issuedAt };
  return new Response(await hub.clientUrl(token), { headers });
}

function rolesOf({ name, role }) {
  if (role === "dispatcher") return ["webpubsub.joinLeaveGroup"];
  if (role === "courier") {
    const own = `pos.${name}`;
    return [join("staff"), join(own), `webpubsub.sendToGroup.${own}`];
  }
  const query = `SELECT courier FROM orders
    WHERE status = 'accepted' AND customer = ?`;
  const positions = sql(query, [name]).map(({ courier }) => `pos.${courier}`);
  return [`customer.${name}`, ...positions].map(join);
}
