/**
 * `log backup` and `log restore` move hubs between disks and clusters, under load, and when they are killed.
 * `tests/operations/run move` runs this at full size: on three NATS servers, with larger backlogs, at every step and at random moments.
 */
import assert from "node:assert/strict";
import { existsSync, readdirSync } from "node:fs";
import { test } from "node:test";

import { IS_FULL_SIZE } from "../../tools/js/deployment.js";
import { sleep } from "../../tools/js/waiting.js";
import { temporaryFolder } from "../support/programs.js";
import { outputOf, Site, startNats } from "../support/sites.js";
import { RULES, Workload } from "../support/workload.js";

/** For each busy queue of each hub and site. */
const LARGE_JOBS = IS_FULL_SIZE ? 600 : 100;
const STEPS_PER_KILL = IS_FULL_SIZE ? 1 : 10;
const RANDOM_KILLS = IS_FULL_SIZE ? 4 : 0;

/** Starts a gateway on disk with two hubs. `each` calls a function with the workload of each. */
async function firstSite(t) {
  const site = await Site.create(t, RULES);
  await site.start();
  const hubs = ["shop", "mail"].map((hub) => new Workload(hub, site));
  const each = (action) => Promise.all(hubs.map(action));
  await each((hub) => hub.setUp());
  return { site, each };
}

test("hubs move from a disk through two clusters and back, under load", async (t) => {
  const clusters = [await startNats(t), await startNats(t)];
  const { site, each } = await firstSite(t);
  let source = site;
  for (const toml of [...clusters, ""]) {
    await each((hub) => hub.add(LARGE_JOBS));
    await each((hub) => hub.work("plain"));
    const backup = `${source.folder}/backup`;
    const backingUp = source.log(["backup", "--to", backup]);
    await each((hub) => hub.during(() => backingUp));
    await source.stop();

    const target = await Site.create(t, toml);
    await target.log(["restore", "--create", "--from", backup]);
    await target.start(toml ? 2 : 1);
    await each((hub) => hub.moveTo(t, target));
    source = target;
  }
  await each((hub) => hub.drain());
});

/**
 * Calls `attempt(t, kill)` with one way after another to kill a command: at its steps, and then at random moments.
 * `kill(site, args)` runs the command, and returns false if it has finished all the same.
 */
async function withEachKill(t, attempt) {
  let durationMs;
  async function run(site, args, env, killAfterMs) {
    const began = Date.now();
    const command = site.startLog(args, env);
    if (killAfterMs !== undefined)
      void sleep(killAfterMs).then(() => command.child.kill("SIGKILL"));
    const { code, signal } = await command.ended;
    if (signal) return true;
    durationMs ??= Date.now() - began;
    assert.equal(code, 0, outputOf(command));
    return false;
  }

  for (let step = 1; durationMs === undefined; step += STEPS_PER_KILL) {
    const env = { ONCEWIRE_ABORT_AT_STEP: step };
    let hasRun = false;
    await t.test(`at step ${step}`, (t) =>
      attempt(t, async (site, args) => {
        const isKilled = await run(site, args, env);
        assert.ok(isKilled || step > 1, "only a debug build has steps");
        hasRun = true;
        return isKilled;
      }),
    );
    if (!hasRun) return;
  }
  for (let count = 0; count < RANDOM_KILLS; count++) {
    const delayMs = Math.round(Math.random() * durationMs);
    await t.test(`after ${delayMs} ms`, (t) =>
      attempt(t, (site, args) => run(site, args, {}, delayMs)),
    );
  }
}

test("a killed command leaves no hub that opens empty", async (t) => {
  const nats = await startNats(t);
  const { site: disk, each } = await firstSite(t);
  await each((hub) => hub.add(20));
  const backup = `${disk.folder}/backup`;
  await disk.log(["backup", "--to", backup]);
  await each((hub) => hub.during(async () => {}));
  await disk.stop();
  const restore = ["restore", "--create", "--from", backup];

  let prefixes = 0;
  const stores = {
    disk: () => "",
    NATS: () => `${nats}nats_prefix = "site${++prefixes}"\n`,
  };

  /** Starts a gateway, and returns the state of each hub. One that has data must have all of it. */
  async function statesAt(t, site) {
    await site.tryStart();
    const states = await each(async (hub) => {
      const state = await hub.stateAt(site);
      if (state === "has data") await hub.check(t, site);
      return state;
    });
    if (states.includes("out of service"))
      site.allowError(/a hub can't be started/);
    await site.stop();
    return states;
  }

  async function assertWhole(t, site) {
    assert.deepEqual(await statesAt(t, site), ["has data", "has data"]);
  }

  for (const [store, toml] of Object.entries(stores)) {
    await t.test(`restore to ${store}`, (t) =>
      withEachKill(t, async (t, kill) => {
        const site = await Site.create(t, toml());
        if (await kill(site, restore)) {
          const states = await statesAt(t, site);
          const hasNotBegun = states.every((state) => state === "empty");
          assert.ok(hasNotBegun || !states.includes("empty"), states.join());
          if (states.some((state) => state !== "has data"))
            await site.log(restore);
        }
        await assertWhole(t, site);
      }),
    );

    const site = await Site.create(t, toml());
    await site.log(restore);
    /** The site is whole before and after each attempt. `again` finishes what `args` has begun. */
    const overwrite = (args, again) => async (t, kill) => {
      if (await kill(site, args)) {
        const states = await statesAt(t, site);
        assert.ok(!states.includes("empty"), states.join());
        if (!states.includes("out of service")) return;
        await site.log(again);
      }
      await assertWhole(t, site);
    };
    await t.test(`restore --replace on ${store}`, (t) =>
      withEachKill(t, overwrite([...restore, "--replace"], restore)),
    );
    if (store === "NATS") {
      const repair = ["repair", "--restored"];
      await t.test("repair --restored on NATS", (t) =>
        withEachKill(t, overwrite(repair, repair)),
      );
    }

    await t.test(`backup of ${store}`, (t) =>
      withEachKill(t, async (t, kill) => {
        const copy = `${await temporaryFolder(t)}/copy`;
        const isKilled = await kill(site, ["backup", "--to", copy]);
        if (!existsSync(copy) || readdirSync(copy).length === 0)
          return assert.ok(isKilled);
        const states = await statesAt(t, await Site.create(t, "", copy));
        if (!isKilled || states.includes("has data"))
          return assert.deepEqual(states, ["has data", "has data"]);
        assert.deepEqual(states, ["out of service", "out of service"]);
        const other = await Site.create(t);
        const { code } = await other.startLog([
          "restore",
          "--create",
          "--from",
          copy,
        ]).ended;
        assert.ok(code > 0, "restore refuses an unfinished backup");
      }),
    );
    await t.test(`${store} is whole after its backups`, (t) =>
      assertWhole(t, site),
    );
  }
});
