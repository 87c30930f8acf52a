/** The order of the calls of `useGroup`, in StrictMode. */
import assert from "node:assert/strict";
import { test } from "node:test";

import { until } from "../../tools/js/waiting.js";
import { ROOM, Scene } from "../support/react.js";

const RESYNC = `resync ${ROOM}`;

/** These run in the page. */
const called = () => calls;
const state = () => {
  const { isLoading, error } = results.group;
  return [isLoading, error?.code ?? error?.message ?? null];
};

/** The page's `useMessages` shows what has arrived, even while `useGroup` makes no call. */
function hooks(group) {
  return { group: ["group", group], room: ["messages", ROOM, { rewind: 0 }] };
}

/** Opens a page whose first call of `onResync` is running. */
async function start(t) {
  const scene = await Scene.start(t);
  const page = await scene.open("ada", hooks(undefined));
  await page.evaluate(() => (globalThis.holdsCalls = true));
  await page.show("ada", hooks(ROOM));
  await page.expect(called, [RESYNC]);

  page.finish = () => page.evaluate(() => running.shift().resolve());
  page.fail = () => page.evaluate(() => running.shift().reject("failed"));
  page.finishAll = () =>
    page.evaluate(() => {
      globalThis.holdsCalls = false;
      running.shift().resolve();
    });
  page.receive = async (...values) => {
    await scene.publish(...values);
    await page.waitForFunction(
      (last) => results.room.messages.at(-1)?.data.json === last,
      values.at(-1),
    );
  };
  return { scene, page };
}

test("useGroup runs one call at a time, and resyncs where a gap was", async (t) => {
  const { scene, page } = await start(t);
  const miss = async (gaps) => {
    await scene.sleep(async () => {
      await scene.publish("missed");
      await scene.hub.request("POST", `groups/${ROOM}/:deleteHistory`);
    });
    await page.expect(() => results.room.gaps, gaps);
  };
  await page.receive(1);
  await miss(1);
  await miss(2);
  await page.receive(2);
  await page.expect(called, [RESYNC]);
  await page.expect(state, [true, null]);

  await page.finish();
  await page.expect(called, [RESYNC, 1]);
  await page.expect(state, [false, null]);
  await page.finishAll();
  await page.expect(called, [RESYNC, 1, RESYNC, 2]);

  // History has what this session misses, so there is no gap.
  await scene.sleep(() => scene.publish(3));
  await page.expect(called, [RESYNC, 1, RESYNC, 2, 3]);
  await miss(3);
  await page.expect(called, [RESYNC, 1, RESYNC, 2, 3, RESYNC]);
});

test("useGroup resyncs after a failed call, until that succeeds", async (t) => {
  const { page } = await start(t);
  await page.receive(1, 2);
  await page.fail();
  await page.expect(called, [RESYNC, RESYNC]);
  await page.expect(state, [false, "failed"]);
  await page.finish();
  await page.expect(called, [RESYNC, RESYNC, 1]);
  await page.expect(state, [false, null]);

  await page.fail();
  await page.expect(called, [RESYNC, RESYNC, 1, RESYNC]);
  await page.expect(state, [false, "failed"]);
  await page.finishAll();
  await page.expect(called, [RESYNC, RESYNC, 1, RESYNC, 2]);
  await page.expect(state, [false, null]);
});

test("useGroup replaces more than 10,000 waiting calls with a resync", async (t) => {
  const { scene, page } = await start(t);
  for (let first = 1; first <= 10_000; first += 100) {
    const values = Array.from({ length: 100 }, (_, index) => first + index);
    await scene.publish(...values);
  }
  await page.receive("too many", "next");
  await page.finishAll();
  await page.expect(called, [RESYNC, RESYNC, "next"]);
});

test("useGroup drops its waiting calls for another group and on unmounting", async (t) => {
  const { scene, page } = await start(t);
  await page.receive(1);
  await page.show("ada", {
    ...hooks("plain"),
    plain: ["messages", "plain", { rewind: 0 }],
  });
  await page.expect(() => results.plain?.isLoading, false);
  await scene.hub.publish("plain", { json: 2 });
  await page.expect(() => results.plain.messages.length, 1);
  await page.expect(called, [RESYNC]);

  // The failure of the previous group's call is neither shown nor retried.
  await page.fail();
  await page.expect(called, [RESYNC, "resync plain"]);
  await page.expect(state, [true, null]);

  await page.show("ada", { room: hooks().room });
  await until("the leave", async () => {
    const { value } = await scene.rest("GET", "groups/plain/connections");
    return value.length === 0;
  });
  await page.finishAll();
  await page.receive(3);
  await page.expect(called, [RESYNC, "resync plain"]);
});

test("useGroup reports a refused join and a lost permission, and makes no more calls", async (t) => {
  const { scene, page } = await start(t);
  await page.receive(1);
  scene.roles = [];
  await scene.hub.revokeTokens("ada");
  await page.expect(state, [false, "Forbidden"]);
  await page.finishAll();
  await page.expect(state, [false, "Forbidden"]);

  await page.show("ada", { group: ["group", undefined] });
  await page.expect(state, [false, null]);
  await page.show("ada", { group: ["group", "secret"] });
  await page.expect(state, [false, "Forbidden"]);
  assert.deepEqual(await page.evaluate(called), [RESYNC]);
});
