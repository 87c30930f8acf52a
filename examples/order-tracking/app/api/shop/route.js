import { relay, sql, userOf } from "../../../database.js";

const ORDERS = {
  customer: "SELECT * FROM orders WHERE customer = :name",
  courier: "SELECT * FROM orders WHERE courier = :name OR status = 'paid'",
  dispatcher: "SELECT * FROM orders",
};

const ACTIONS = {
  "customer order": "INSERT INTO orders (customer, item) VALUES (:name, :what)",
  "customer pay": `UPDATE orders SET status = 'paid'
    WHERE id = :what AND status = 'placed' AND customer = :name`,
  "courier accept": `UPDATE orders SET status = 'accepted', courier = :name
    WHERE id = :what AND status = 'paid'`,
  "courier deliver": `UPDATE orders SET status = 'delivered'
    WHERE id = :what AND status = 'accepted' AND courier = :name`,
  "dispatcher dismiss": `DELETE FROM users
    WHERE name = :what AND role = 'courier'`,
};

export function GET(request) {
  const me = userOf(request);
  if (!me) return Response.json({});
  const couriers = sql("SELECT name FROM users WHERE role = 'courier'");
  return Response.json({ me, couriers, orders: sql(ORDERS[me.role], me) });
}

export async function POST(request) {
  const { action, what } = await request.json();
  const me = userOf(request);
  const statement = ACTIONS[`${me?.role} ${action}`];
  if (!statement) return new Response(null, { status: 403 });
  sql(statement, { name: me.name, what: String(what) });
  await relay();
  return new Response();
}
