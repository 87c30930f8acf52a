/** A page that is shown again, or is online again, does not wait for its timeouts. */
import assert from "node:assert/strict";
import { after, test } from "node:test";

import { OncewireClient } from "oncewire-client";

import { Gateway } from "../../../tests/tools/js/gateway.js";
import { Link } from "../../../tests/tools/js/link.js";
import { CONFIG, connect, until, urlOf, within } from "./support/scene.js";

const gateway = await Gateway.start({ after }, { toml: CONFIG });

/** Returns the function that dispatches an event of the page. */
function installPage(t) {
  const window = new EventTarget();
  const document = new EventTarget();
  globalThis.addEventListener = window.addEventListener.bind(window);
  globalThis.document = document;
  t.after(() => {
    delete globalThis.addEventListener;
    delete globalThis.document;
  });
  return (name) => {
    const target = name === "online" ? window : document;
    target.dispatchEvent(new Event(name));
  };
}

/** Connects a client in a page. None of its timeouts ends during a test. */
async function openPage(t) {
  const dispatch = installPage(t);
  const link = await Link.start(t, gateway.address);
  const client = await connect(t, link, { responseTimeoutMs: 3_600_000 });
  return { client, link, dispatch };
}

for (const event of ["online", "visibilitychange"]) {
  test(`${event} checks the socket`, async (t) => {
    const { client, dispatch } = await openPage(t);
    dispatch(event);
    assert.equal(client.frames("ping").length, 1);
    await client.close();
  });

  test(`${event} restarts an attempt that hangs, once`, async (t) => {
    const { client, link, dispatch } = await openPage(t);
    const { upstream } = link;
    const blackHole = await Link.start(t, upstream);
    blackHole.set({ isStalled: true });
    link.upstream = blackHole.address;
    link.cut();
    await until("the attempt", () => blackHole.accepted === 1);

    link.upstream = upstream;
    dispatch(event);
    dispatch(event);
    await until("the resume", () => client.status === "connected");
    assert.equal(client.events.disconnected.length, 2);
    assert.deepEqual(client.events.sessionLost, []);
    await client.close();
  });
}

test("online restarts the attempt of a page that was shown just before its network was back", async (t) => {
  const { client, link, dispatch } = await openPage(t);
  const { upstream } = link;
  const blackHole = await Link.start(t, upstream);
  blackHole.set({ isStalled: true });
  link.upstream = blackHole.address;
  link.cut();
  await until("the attempt", () => blackHole.accepted === 1);

  const now = performance.now();
  const clock = t.mock.method(performance, "now", () => now);
  dispatch("visibilitychange");
  await until("the next attempt", () => blackHole.accepted === 2);
  link.upstream = upstream;
  dispatch("online");
  clock.mock.restore();
  await until("the resume", () => client.status === "connected");
  await client.close();
});

test("a page that is shown during its first attempt logs no failure", async (t) => {
  const dispatch = installPage(t);
  const warn = t.mock.method(console, "warn", () => {});
  const link = await Link.start(t, gateway.address);
  const blackHole = await Link.start(t, gateway.address);
  blackHole.set({ isStalled: true });
  link.upstream = blackHole.address;
  const client = new OncewireClient({ getUrl: () => urlOf(link) });
  t.after(() => client.close());
  const started = client.start();
  await until("the attempt", () => blackHole.accepted === 1);

  link.upstream = gateway.address;
  dispatch("visibilitychange");
  await within("the start", started);
  assert.equal(warn.mock.callCount(), 0);
  await client.close();
});

test("a page that is being hidden checks nothing", async (t) => {
  const { client, dispatch } = await openPage(t);
  document.hidden = true;
  dispatch("visibilitychange");
  assert.deepEqual(client.frames("ping"), []);
  await client.close();
});
