/** What the pages look like. These components only show their props. */
import { HOMES, MENU, PEOPLE } from "../simulation/town.js";
import { Place, TownMap } from "./map.jsx";

const STEPS = ["placed", "paid", "accepted", "delivered"];
const LABELS = {
  placed: "Not paid yet",
  paid: "In the kitchen",
  accepted: "On its way",
  delivered: "Delivered",
  cancelled: "Cancelled",
};
/** The button that an order has, by the user's role and the order's status. */
const BUTTONS = {
  "customer placed": "pay",
  "courier paid": "accept",
  "courier accepted": "deliver",
};

const colorOf = (name) => ({ "--hue": (name.charCodeAt(0) * 100) % 360 });

export function SignIn({ onName }) {
  return (
    <main className="sign-in">
      <TownMap />
      <div>
        <h1>Corner Kitchen</h1>
        {Object.entries(PEOPLE).map(([role, names]) => (
          <section key={role}>
            <h2>Sign in as a {role}</h2>
            {names.map((name) => (
              <button key={name} onClick={() => onName(name)}>
                {name}
              </button>
            ))}
          </section>
        ))}
      </div>
    </main>
  );
}

/** `Courier` puts a courier on the map, and `Staff` lists the couriers. */
export function Screen({ me, orders, couriers, act, signIn, Courier, Staff }) {
  const underWay = orders.filter(({ status }) => status === "accepted");
  return (
    <main className="screen">
      <aside>
        <header>
          <h1>Corner Kitchen</h1>
          <small>
            {me.name}, {me.role}
          </small>
          <button onClick={() => signIn("")}>Sign out</button>
        </header>
        {me.role === "customer" && <Menu act={act} />}
        {me.role === "dispatcher" && <Staff couriers={couriers} act={act} />}
        <section>
          <h2>Orders</h2>
          {orders.length === 0 && <small>None yet.</small>}
          {orders.toReversed().map((order) => (
            <Order key={order.id} order={order} role={me.role} act={act} />
          ))}
        </section>
      </aside>
      <TownMap>
        {Object.entries(HOMES).map(
          ([name, place]) =>
            (me.role !== "customer" || name === me.name) && (
              <Place key={name} {...place} label={name} />
            ),
        )}
        {me.role === "dispatcher" &&
          couriers.map(({ name }) => <Courier key={name} name={name} />)}
        {me.role === "courier" && <Courier name={me.name} />}
        {me.role === "customer" &&
          underWay.map(({ id, courier }) => (
            <Courier key={`${id} ${courier}`} name={courier} />
          ))}
      </TownMap>
    </main>
  );
}

function Menu({ act }) {
  return (
    <section className="menu">
      <h2>Order something</h2>
      {MENU.map((item) => (
        <button key={item} onClick={() => act("order", item)}>
          {item}
        </button>
      ))}
    </section>
  );
}

function Order({ order, role, act }) {
  const { id, customer, item, status, courier } = order;
  const action = BUTTONS[`${role} ${status}`];
  return (
    <article data-id={id} data-status={status}>
      <p>
        <b>{item}</b>{" "}
        <small>
          #{id} for {customer}
          {courier && `, with ${courier}`}
        </small>
      </p>
      <span className="status">{LABELS[status]}</span>
      <progress value={STEPS.indexOf(status) + 1} max={STEPS.length} />
      {action && (
        <button className="primary" onClick={() => act(action, id)}>
          {action}
        </button>
      )}
    </article>
  );
}

export function CourierList({ couriers, members, act }) {
  return (
    <section>
      <h2>Couriers</h2>
      <ul>
        {couriers.map(({ name }) => {
          const isOnline = members.some(
            ({ userId, away }) => userId === name && !away,
          );
          const state = isOnline ? "online" : "offline";
          return (
            <li
              key={name}
              data-name={name}
              data-state={state}
              style={colorOf(name)}
            >
              <span className="avatar">{name[0]}</span>
              <b>{name}</b>
              <small>{state}</small>
              <button onClick={() => act("dismiss", name)}>Dismiss</button>
            </li>
          );
        })}
      </ul>
    </section>
  );
}

export function Pin({ name, position: { x, y, time } }) {
  return (
    <g
      className="pin"
      data-name={name}
      data-time={time}
      style={{ ...colorOf(name), translate: `${x}px ${y}px` }}
    >
      <circle className="halo" r="22" />
      <circle r="11" />
      <rect x="-29" y="-50" width="58" height="27" rx="13.5" />
      <text y="-31">{name}</text>
    </g>
  );
}
