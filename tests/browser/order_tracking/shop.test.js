/** examples/order-tracking as it is committed, started as its tutorial says. */
import assert from "node:assert/strict";
import { test } from "node:test";
import { isDeepStrictEqual } from "node:util";

import { publishMalformed } from "../../tools/js/malformed.js";
import { page } from "../../tools/js/pages.js";
import { sleep, until } from "../../tools/js/waiting.js";
import { Shop } from "./shop.js";

const COMMAND = page("docs/tutorials/order-tracking.md").block("sh");
const SECONDS_TO_PAY = 6;
const POSITION_TTL_MS = 2_000;
const SHORT_OUTAGE_MS = 4 * POSITION_TTL_MS;
const IS_FULL_SIZE = Boolean(process.env.ONCEWIRE_FULL_SIZE);

/** Records each status that an order has had, independently of the outbox. */
const TRUTH = `
  CREATE TABLE truth (id, status, time);
  CREATE TRIGGER truth AFTER UPDATE OF status ON orders BEGIN
    INSERT INTO truth VALUES (new.id, new.status, unixepoch('subsec'));
  END`;

const VISIBLE = {
  Ada: "customer = 'Ada'",
  Grace: "customer = 'Grace'",
  Sam: "courier = 'Sam' OR status = 'paid'",
  Tess: "courier = 'Tess' OR status = 'paid'",
  Dana: "TRUE",
};

/** Each breaks something, awaits `meanwhile`, and lets it recover. */
const FAULTS = {
  "a killed gateway": (shop, _, meanwhile) =>
    Promise.all([shop.kill("gateway"), meanwhile()]),
  "a killed worker": (shop, _, meanwhile) =>
    Promise.all([shop.kill("worker"), meanwhile()]),
  "cut links": (_, users, meanwhile) => offline(users, "cut", meanwhile),
  "silent links": (_, users, meanwhile) => offline(users, "silence", meanwhile),
  "lost sessions": (shop, users, meanwhile) =>
    offline(users, "cut", () => shop.endSessions(users).then(meanwhile)),
  "lost sessions behind silent links": (shop, users, meanwhile) =>
    offline(users, "silence", () => shop.endSessions(users).then(meanwhile)),
};

async function offline(users, how, meanwhile) {
  for (const { link } of users) link[how]();
  await meanwhile();
  for (const { link } of users) link.restore();
}

const join = (group) => ({ type: "joinGroup", group });
const send = (group) => ({
  type: "sendToGroup",
  group,
  dataType: "json",
  data: { x: 0, y: 0, time: 0 },
});

/** Waits until `actual()` equals `expected()`, and shows the difference if it never does. */
async function becomes(actual, expected) {
  const isEqual = async () => isDeepStrictEqual(await actual(), expected());
  await until("the expected state", isEqual).catch(async () =>
    assert.deepEqual(await actual(), expected()),
  );
}

async function allEqualDatabase(shop, users) {
  for (const user of users) {
    const query = `SELECT id, status FROM orders WHERE ${VISIBLE[user.name]} ORDER BY id`;
    await becomes(
      () => user.orders(),
      () => shop.rows(query),
    );
  }
}

/** Waits until each order's mails are its statuses, each once and in order. */
function allMailed(shop) {
  const sent = "SELECT about, text FROM sent ORDER BY about, rowid";
  const truth =
    "SELECT 'order.' || id AS about, status AS text FROM truth ORDER BY about, rowid";
  const count = () => shop.mail.prepare(sent).all().length;
  return until("the mails", () => count() >= shop.rows(truth).length).then(() =>
    assert.deepEqual(shop.mail.prepare(sent).all(), shop.rows(truth)),
  );
}

/** Returns the id of an order of Ada's that the courier has accepted. */
async function acceptedOrder(shop, ada, courier) {
  const id = await shop.order("Ada");
  await ada.handle(id, "pay");
  await courier.handle(id, "accept");
  await ada.follows(courier.name);
  return id;
}

test("the shop", async (t) => {
  const shop = await Shop.start(t, COMMAND, { SECONDS_TO_PAY });
  shop.database.exec(TRUTH);
  // On a slow machine, an order could otherwise be cancelled before a test pays it.
  await shop.hub.updateSubscription("unpaid", { paused: true });
  const ada = await shop.signIn("Ada");
  const grace = await shop.signIn("Grace");
  const dana = await shop.signIn("Dana");

  await t.test("a simulated courier delivers an order", async () => {
    await grace.press("Falafel");
    await grace.handle(1, "pay");
    await becomes(
      () => grace.orders(),
      () => [{ id: 1, status: "delivered" }],
    );
    await dana.follows(shop.lastOrder("Grace").courier);
    for (const bot of ["Kai", "Mia", "Noor"]) await dana.dismiss(bot);
    await becomes(
      () => dana.couriers(),
      () => ({ Sam: "offline", Tess: "offline" }),
    );
  });

  for (const [name, fault] of Object.entries(FAULTS)) {
    await t.test(
      `each page ends equal to the database after ${name}`,
      async () => {
        // Nothing changes after the fault, so no later message can hide a missed one.
        await fault(shop, [ada, grace, dana], async () => {
          await shop.order("Ada");
          await shop.act("Grace", "pay", await shop.order("Grace"));
        });
        await allEqualDatabase(shop, [ada, grace, dana]);
      },
    );
  }

  await t.test(
    "an order is announced although all processes die between its commit and its publish",
    async () => {
      const { id } = shop.lastOrder("Ada");
      shop.signal("gateway", "SIGSTOP");
      const request = shop.act("Ada", "order", "Ramen").catch(() => "lost");
      await until("the commit", () => shop.lastOrder("Ada").id > id);
      await shop.kill("server", "worker", "gateway");
      assert.equal(await request, "lost");
      await allEqualDatabase(shop, [ada, grace, dana]);
      await allMailed(shop);
    },
  );

  await t.test(
    "a customer can neither see nor change the orders of others",
    async () => {
      const id = await shop.order("Grace");
      const url = await shop.url("Ada");
      for (const group of [
        "customer.Grace",
        `order.${id}`,
        "staff",
        "staff!presence",
        "pos.Sam",
      ]) {
        assert.equal(await shop.attempt(url, join(group)), "Forbidden", group);
        assert.equal(await shop.attempt(url, send(group)), "Forbidden", group);
      }
      assert.equal(await shop.attempt(url, join("customer.Ada")), "done");
      await shop.act("Ada", "pay", id);
      assert.equal(shop.lastOrder("Grace").status, "placed");
      assert.equal(await shop.act("Ada", "dismiss", "Sam"), 403);
      assert.deepEqual(
        new Set(ada.received.map(({ group }) => group)),
        new Set(["customer.Ada"]),
      );
    },
  );

  await t.test("the map survives malformed positions", async (t) => {
    const url = await shop.url("Sam");
    const position = { x: 0, y: 0, time: 1 };
    let time = 1;
    /** Shows Sam at a valid position, so that the test can see the next one replace it. */
    async function showSam() {
      time++;
      await shop.hub.publish("pos.Sam", { json: { ...position, time } });
      await until("Sam's pin", async () => (await dana.pins()).Sam === time);
    }
    await showSam();
    await publishMalformed(t, url, "pos.Sam", position, async () => {
      await until("the change", async () => (await dana.pins()).Sam !== time);
      assert.ok(await dana.page.isVisible(".screen"), "the page is blank");
      await showSam();
    });

    await shop.hub.publish("pos.Sam", { text: "in history" });
    await until("no pin", async () => !(await dana.pins()).Sam);
    dana.received.length = 0;
    await dana.page.reload();
    await until("the rewind", () =>
      dana.received.some(({ data }) => data === "in history"),
    );
    await showSam();
  });

  await t.test(
    "the worker survives a refusal and malformed events",
    async (t) => {
      const workers = shop.processes("worker");
      const roles = ["webpubsub.sendToGroup"];
      const url = await shop.hub.clientUrl({ roles });
      await publishMalformed(t, url, "order.0", {});
      shop.database.exec("INSERT INTO outbox (topic, text) VALUES (' ', '')");
      await until("the refusal", () => shop.output.includes("RefusedError"));
      shop.database.exec("DELETE FROM outbox WHERE topic = ' '");
      await until("an empty queue", async () => {
        const { waiting, outstanding, delayed } =
          await shop.hub.getSubscription("mail");
        return waiting + outstanding + delayed === 0;
      });
      shop.mail.exec("DELETE FROM sent WHERE about = 'order.0'");
      await shop.order("Ada");
      await allMailed(shop);
      assert.deepEqual(shop.processes("worker"), workers);
    },
  );

  const sam = await shop.signIn("Sam");
  const tess = await shop.signIn("Tess");
  const everybody = [ada, grace, dana, sam, tess];

  await t.test(
    "a customer follows the courier through every fault, and not after the delivery",
    async () => {
      const id = await acceptedOrder(shop, ada, sam);
      for (const fault of Object.values(FAULTS)) {
        await fault(shop, [ada, sam], () => dana.follows("Tess"));
        await ada.follows("Sam");
      }
      await ada.page.reload();
      await ada.follows("Sam");
      assert.deepEqual(await grace.pins(), {});

      const saved = await shop.url("Ada");
      assert.equal(await shop.attempt(saved, join("pos.Sam")), "done");
      await shop.intruder.waitForFunction(() =>
        window.overheard.some(({ time }) => time),
      );
      let deliveredAt;
      // The page hears nothing of the delivery, so only the gateway can stop the positions.
      await offline([ada], "silence", async () => {
        assert.equal(await shop.act("Sam", "deliver", id), 200);
        deliveredAt = Date.now();
        await dana.follows("Sam");
        await shop.kill("gateway");
        await dana.follows("Sam");
      });
      await allEqualDatabase(shop, everybody);
      assert.deepEqual(await ada.pins(), {});
      assert.equal(await shop.attempt(saved, join("pos.Sam")), "no socket");
      assert.equal(
        await shop.attempt(await shop.url("Ada"), join("pos.Sam")),
        "Forbidden",
      );
      const overheard = await shop.intruder.evaluate(() => window.overheard);
      const seen = [...overheard, ...ada.received.map(({ data }) => data)];
      assert.deepEqual(
        seen.filter(({ time }) => time > deliveredAt),
        [],
      );
    },
  );

  /** Cuts Sam's link and silences Tess's, and counts what reaches the dispatcher afterwards. */
  async function checkOutage(meanwhile) {
    await dana.follows("Sam");
    await dana.follows("Tess");
    sam.link.cut();
    tess.link.silence();
    await meanwhile();
    // What was published before the outage has arrived once this has.
    await shop.order("Linus");
    await allEqualDatabase(shop, [dana]);
    const earlier = dana.received.length;
    const oldBefore = Date.now() - POSITION_TTL_MS;
    for (const { link } of [sam, tess]) link.restore();
    for (const { name } of [sam, tess]) {
      await dana.follows(name);
      const old = dana.received
        .slice(earlier)
        .filter(
          ({ group, data }) => group === `pos.${name}` && data.time < oldBefore,
        );
      t.diagnostic(`${old.length} old positions of ${name}`);
      assert.ok(old.length <= 1, `${old.length} old positions of ${name}`);
    }
    await becomes(
      () => dana.couriers(),
      () => ({ Sam: "online", Tess: "online" }),
    );
  }

  await t.test(
    "after a short time offline, at most one old position arrives",
    () =>
      checkOutage(async () => {
        await sleep(SHORT_OUTAGE_MS);
        await until(
          "Sam's absence",
          async () => (await dana.couriers()).Sam === "offline",
        );
      }),
  );

  await t.test(
    "after an outage that outlasts the session, at most one old position arrives",
    () =>
      checkOutage(async () => {
        await sleep(IS_FULL_SIZE ? 300_000 : SHORT_OUTAGE_MS);
        if (!IS_FULL_SIZE) await shop.endSessions([sam, tess]);
        await becomes(
          () => dana.couriers(),
          () => ({ Sam: "offline", Tess: "offline" }),
        );
      }),
  );

  await t.test(
    "a dismissed courier is out, also with a saved URL",
    async () => {
      await acceptedOrder(shop, ada, tess);
      const saved = await shop.url("Tess");
      assert.equal(await shop.attempt(saved, send("pos.Tess")), "done");
      assert.equal(await shop.attempt(saved, send("pos.Sam")), "Forbidden");
      await offline([tess], "silence", async () => {
        // The dismissal does not need the worker.
        shop.signal("worker", "SIGSTOP");
        assert.equal(await shop.act("Dana", "dismiss", "Tess"), 200);
        assert.equal(await shop.attempt(saved, send("pos.Tess")), "no socket");
        await shop.kill("gateway", "worker");
        await dana.follows("Sam");
      });
      await tess.page.waitForSelector(".sign-in");
      assert.equal(await shop.attempt(saved, join("staff")), "no socket");
      const answer = await shop.fetch("Tess", "url", { method: "POST" });
      assert.equal(answer.status, 403);
      assert.equal(shop.lastOrder("Ada").status, "paid");
      await allEqualDatabase(shop, [ada, grace, dana, sam]);
      assert.deepEqual(await ada.pins(), {});
      assert.deepEqual(await dana.couriers(), { Sam: "online" });
    },
  );

  await t.test(
    "each order's events are handled in order, although the worker dies with the first",
    async () => {
      await allMailed(shop);
      const status = () => shop.hub.getSubscription("mail");
      await until(
        "an empty queue",
        async () => (await status()).outstanding === 0,
      );
      // The provider hangs, so the worker can't finish a job.
      shop.mail.exec("BEGIN IMMEDIATE");
      const id = await shop.order("Ada");
      await until("the lease", async () => (await status()).outstanding > 0);
      await shop.kill("worker", "gateway");
      shop.mail.exec("COMMIT");
      await shop.act("Ada", "pay", id);
      await shop.act("Sam", "accept", id);
      await shop.act("Sam", "deliver", id);
      assert.equal(shop.lastOrder("Ada").status, "delivered");
      await allMailed(shop);
    },
  );

  await t.test(
    "an unpaid order is cancelled once, after its delay",
    async () => {
      const withStatus = (status) =>
        shop.rows("SELECT id FROM orders WHERE status = ? ORDER BY id", status);
      assert.deepEqual(
        withStatus("cancelled"),
        [],
        "the worker's starts have kept the pause",
      );
      const unpaid = withStatus("placed");
      await shop.hub.updateSubscription("unpaid", { paused: false });
      await becomes(
        () => withStatus("cancelled"),
        () => unpaid,
      );

      const id = await shop.order("Ada");
      await shop.kill("worker", "gateway");
      await becomes(
        () => withStatus("cancelled"),
        () => [...unpaid, { id }],
      );
      await shop.act("Ada", "pay", id);
      const steps = shop.rows(
        "SELECT * FROM truth WHERE id = ? ORDER BY rowid",
        id,
      );
      assert.deepEqual(
        steps.map(({ status }) => status),
        ["placed", "cancelled"],
      );
      const seconds = steps[1].time - steps[0].time;
      assert.ok(seconds >= SECONDS_TO_PAY, `cancelled after ${seconds} s`);
      await allMailed(shop);
      await allEqualDatabase(shop, [ada, grace, dana, sam]);
    },
  );

  assert.deepEqual(await shop.interrupt(), { status: 130, left: [] });
  const isBrokenRequest =
    /^Failed to load resource: (net::ERR_|.* status of 403)/;
  assert.deepEqual(
    shop.pageErrors.filter((error) => !isBrokenRequest.test(error)),
    [],
  );
});
