/** What many clients ask of the application when the gateway is down. */
import assert from "node:assert/strict";
import { setMaxListeners } from "node:events";
import { after, test } from "node:test";

import { Hub } from "oncewire-client/server";

import { Application } from "../../../tests/tools/js/application.js";
import { Gateway } from "../../../tests/tools/js/gateway.js";
import { Link } from "../../../tests/tools/js/link.js";
import { sleep } from "../../../tests/tools/js/waiting.js";
import { stopClock } from "./support/clock.js";
import { CONFIG, connect, IS_FULL_SIZE, until } from "./support/scene.js";

/** A token of an hour is due between these ages, in seconds. */
const DUE = { from: 2_400, to: 3_000 };

/** A client looks at the clock every 5 s, so a longer timer fires after that. */
const nextLook = () => sleep(5_100);

const application = await Application.start("chat");
const toml = CONFIG + application.toml("chat");
const gateway = await Gateway.start({ after }, { toml, disk: true });
after(() => application.stop());
const hub = new Hub("chat", gateway.connectionString);

/** Clients whose tokens have no roles, as is usual with a `connect` handler. So each new token is a renewal. */
class Crowd {
  clients = [];
  /** The calls of the route since the start. */
  asked = 0;
  endpoint = gateway.endpoint;

  /** Starts `count` clients, and calls `onStarted` after each. */
  async start(t, count, onStarted) {
    application.forget();
    for (let index = 0; index < count; index++) {
      const getUrl = () => {
        this.asked++;
        return hub.clientUrl({ user: `u${index}`, endpoint: this.endpoint });
      };
      this.clients.push(await connect(t, undefined, { getUrl }));
      onStarted?.();
    }
    this.asked = 0;
  }

  /** The calls of the `connect` handler since the start. */
  get handled() {
    return application.of("chat", "connect").length - this.clients.length;
  }

  /** Waits until each client has failed `count` more times. */
  async failed(count) {
    for (const { events } of this.clients) events.disconnected.length = 0;
    await until("the failures", () =>
      this.clients.every(({ events }) => events.disconnected.length >= count),
    );
  }

  async resumed() {
    await until("the resumes", () =>
      this.clients.every(({ status }) => status === "connected"),
    );
    const lost = this.clients.flatMap(({ events }) => events.sessionLost);
    assert.deepEqual(lost, []);
  }

  /** Expects that each client renews once, some in the first half of `seconds`, and some in the second. */
  async assertRenewsOver(seconds, advance) {
    const count = this.clients.length;
    assert.deepEqual([this.asked, this.handled], [0, 0]);
    advance(seconds / 2);
    await nextLook();
    assert.ok(this.asked > 0 && this.asked < count, `${this.asked} calls`);
    advance(seconds / 2);
    await until("the renewals", () => this.handled >= count);
    assert.deepEqual([this.asked, this.handled], [count, count]);
  }
}

/** Returns the function that tells the clients, as a browser would, that the network is back. */
function actAsPage(t) {
  const page = new EventTarget();
  setMaxListeners(0, page);
  globalThis.addEventListener = page.addEventListener.bind(page);
  t.after(() => delete globalThis.addEventListener);
  return () => page.dispatchEvent(new Event("online"));
}

async function crowdBehindLink(t, count) {
  const crowd = new Crowd();
  const link = await Link.start(t, gateway.address);
  crowd.endpoint = link.endpoint;
  await crowd.start(t, count);
  link.isRefusing = true;
  link.cut();
  await crowd.failed(2);
  return { crowd, link };
}

test("200 clients with evenly spread tokens leave the application alone when the gateway is down for 8 s", async (t) => {
  const advance = stopClock(t);
  const crowd = new Crowd();
  await crowd.start(t, 200, () => advance((DUE.from - 10) / 200));
  await gateway.kill();
  await crowd.failed(1);
  advance(8);
  await Promise.all([crowd.failed(5), IS_FULL_SIZE && sleep(8_000)]);
  await gateway.launch();
  await crowd.resumed();
  assert.deepEqual(
    { route: crowd.asked, handler: crowd.handled },
    { route: 0, handler: 0 },
  );
});

test("clients ask for a new address after 20 to 40 s, and keep their tokens there", async (t) => {
  const advance = stopClock(t);
  const { crowd } = await crowdBehindLink(t, 30);
  crowd.endpoint = gateway.endpoint;
  advance(19);
  await crowd.failed(2);
  assert.equal(crowd.asked, 0);

  advance(11);
  const isSettled = ({ status, events }) =>
    status === "connected" || events.disconnected.length >= 2;
  await crowd.failed(0);
  await until("the next attempts", () => crowd.clients.every(isSettled));
  assert.ok(crowd.asked > 0 && crowd.asked < 30, `${crowd.asked} calls`);

  advance(10);
  await crowd.resumed();
  assert.deepEqual([crowd.asked, crowd.handled], [30, 0]);
});

test("a resume takes the token that comes with an address if its own is due", async (t) => {
  const advance = stopClock(t);
  const { crowd } = await crowdBehindLink(t, 1);
  crowd.endpoint = gateway.endpoint;
  advance(DUE.to);
  await application.seen("chat", 2, "connect");
  await crowd.resumed();
  assert.deepEqual([crowd.asked, crowd.handled], [1, 1]);
});

test("tokens from the same moment are renewed at different times", async (t) => {
  const advance = stopClock(t);
  const crowd = new Crowd();
  await crowd.start(t, 30);
  advance(DUE.from);
  await crowd.assertRenewsOver(DUE.to - DUE.from, advance);
});

test("pages that wake during an outage check their rights at different times after it", async (t) => {
  const advance = stopClock(t);
  const wake = actAsPage(t);
  const { crowd, link } = await crowdBehindLink(t, 30);
  wake();
  await crowd.failed(1);
  link.mend();
  await crowd.resumed();
  await crowd.assertRenewsOver(20, advance);
});
