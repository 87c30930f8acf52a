/** The samples of "A snapshot, plus the changes since", as a shared editor. */
import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { rename, rm } from "node:fs/promises";
import path from "node:path";
import { describe, test } from "node:test";
import { promisify } from "node:util";

import { publishMalformed } from "../../tools/js/malformed.js";
import { binary } from "../../tools/js/processes.js";
import { DOWN, UP } from "../../tools/js/proxy.js";
import { until } from "../../tools/js/waiting.js";
import { Editor, GROUP, guide } from "../support/editor.js";

const LOST_SESSIONS = 20;

/** Both ends notice a cut. Behind a silent link, the page goes on writing into a socket that the gateway has given up. */
const CUT = "cut_rst";
const SILENCE = "server_dies";

/** Yjs can decode this update, but throws when it applies it: its one item follows a later item of the same client. */
const IMPOSSIBLE_UPDATE = Uint8Array.of(1, 1, 2, 0, 132, 2, 5, 1, 122, 0);

const run = promisify(execFile);

/**
 * Breaks a link while its person types: first the acks are lost, and then the publishes too. Returns the session's id.
 */
async function breakLink(person, member, fault) {
  const { link, name } = person;
  const { connectionId } = await person.settled();
  await link.refuse();
  await link.stall(DOWN);
  await person.type(2);
  await person.waitFor(
    "the executed publishes",
    ({ status, unanswered }) =>
      status !== "connected" ||
      unanswered.every((update) => member.from(name).includes(update)),
  );
  await link.stall(UP);
  await person.type(2);
  await link.strike(fault);
  await person.type(5);
  return connectionId;
}

async function mendLink({ link }) {
  await link.resume(UP);
  await link.resume(DOWN);
  await link.refuse(0);
}

/** Cuts a link, and waits until the gateway has ended the session. */
async function goOffline(editor, person) {
  const { connectionId } = await person.settled();
  await person.link.refuse();
  await person.link.strike(CUT);
  await expiry(editor, connectionId);
}

function expiry(editor, connectionId) {
  return until(
    "the session's end",
    async () => !(await editor.hasSession(connectionId)),
  );
}

async function crashGateway({ gateway }) {
  await gateway.kill();
  await gateway.launch();
}

async function crashWorker(editor) {
  await editor.killWorker();
  editor.startWorker();
}

async function typeThroughFaults(t) {
  const editor = await Editor.start(t);
  const member = await editor.addMember();
  const people = [];
  for (const name of ["ada", "bob", "cy"]) people.push(await editor.open(name));
  const all = (action) => Promise.all(people.map(action));

  // Only a session that ends with both kinds of unanswered publish counts. On a busy machine, some don't.
  const losses = { [CUT]: 0, [SILENCE]: 0 };
  for (let round = 0; losses[CUT] + losses[SILENCE] < LOST_SESSIONS; round++) {
    assert.ok(round < 30, `too few such sessions: ${JSON.stringify(losses)}`);
    const faults = people.map((_, index) =>
      (round + index) % 2 ? SILENCE : CUT,
    );
    const sessions = await all((person, index) =>
      breakLink(person, member, faults[index]),
    );
    if (round % 3 === 0) await crashGateway(editor);
    for (const connectionId of sessions) await expiry(editor, connectionId);
    if (round % 3 === 1) await crashGateway(editor);
    // That is more than the client keeps outstanding.
    if (round === 2) await people[0].type(110);
    const executed = people.map(({ name }) => new Set(member.from(name)));

    await all(mendLink);
    const typing = all((person) => person.type(10));
    if (round % 3 === 2) await crashGateway(editor);
    if (round % 2 === 1) await crashWorker(editor);
    await typing;
    await all(async (person, index) => {
      const { lostSessions } = await person.settled();
      const { unanswered } = lostSessions.find(
        ({ connectionId }) => connectionId === sessions[index],
      );
      const outcomes = unanswered.map((update) => executed[index].has(update));
      if (outcomes.includes(true) && outcomes.includes(false))
        losses[faults[index]]++;
    });
  }
  t.diagnostic(`lost sessions: ${JSON.stringify(losses)}`);
  assert.ok(losses[CUT] > 0 && losses[SILENCE] > 0);

  const typing = all((person) => person.type(20));
  await Promise.all([typing, crashGateway(editor), crashWorker(editor)]);
  await all((person) => person.settled());
  await editor.agreeWithDatabase(people);
  // A repeat would arrive before this empty update.
  await editor.hub.publish(GROUP, { binary: Uint8Array.of(0, 0) });
  await until("the last message", () => member.from(undefined).length > 0);
  for (const person of people) {
    const { published, joins } = await person.settled();
    assert.deepEqual(member.from(person.name), published);
    assert.deepEqual(joins, ["complete"], "no retry has mended the document");
  }
  assert.equal((await editor.hub.getSubscription("save")).deadLettered, 0);
}

async function openThroughFaults(t) {
  const editor = await Editor.start(t, { historyMax: 20 });
  const { gateway, hub } = editor;
  await editor.killWorker();
  const ada = await editor.open("ada");
  const authors = [ada];
  const joinsOf = async (person) => (await person.report()).joins;
  const allSaved = () =>
    until("an empty queue", async () => {
      const { waiting, outstanding } = await hub.getSubscription("save");
      return waiting + outstanding === 0;
    });

  await t.test("before the first snapshot", async () => {
    await ada.type(10);
    await ada.settled();
    const early = await editor.open("early");
    await editor.agree([ada, early], authors);
    assert.deepEqual(await joinsOf(early), ["complete"]);
    assert.deepEqual(await editor.saved(), { text: "", position: null });
    await early.page.close();

    await ada.type(15);
    await ada.settled();
    const late = await editor.open("late");
    assert.equal((await joinsOf(late))[0], "incomplete");
    editor.startWorker();
    await late.waitFor("a join", ({ joins }) => joins.includes("complete"));
    await editor.agreeWithDatabase([ada, late], authors);
    await late.page.close();
  });

  await t.test("while the worker is dead", async () => {
    await allSaved();
    await editor.killWorker();
    await ada.type(10);
    await ada.settled();
    const reader = await editor.open("reader");
    const text = await editor.agree([ada, reader], authors);
    assert.deepEqual(await joinsOf(reader), ["complete"]);
    assert.notEqual((await editor.saved()).text, text);
    await reader.page.close();
  });

  await t.test("after Compacted, once the worker has caught up", async () => {
    await ada.type(15);
    await ada.settled();
    const reader = await editor.open("reader");
    assert.equal((await joinsOf(reader))[0], "Compacted");
    assert.equal(await reader.text(), (await editor.saved()).text);
    editor.startWorker();
    await reader.waitFor("a join", ({ joins }) => joins.includes("complete"));
    await ada.type(3);
    await editor.agreeWithDatabase([ada, reader], authors);
    await reader.page.close();
  });

  await t.test("after it was away for longer than history", async () => {
    const bob = await editor.open("bob");
    authors.push(bob);
    await goOffline(editor, bob);
    await Promise.all([ada.type(25), bob.type(3)]);
    await ada.settled();
    await mendLink(bob);
    await editor.agreeWithDatabase([ada, bob]);
    await bob.waitFor("a second join", ({ joins }) => joins.length > 1);
    await bob.settled();
    await bob.page.close();
  });

  await t.test("although the publish of its retry is refused", async () => {
    const viewer = await editor.open("viewer");
    await goOffline(editor, viewer);
    await ada.type(25);
    await ada.settled();
    await allSaved();
    await mendLink(viewer);
    await viewer.waitFor("a second join", ({ joins }) => joins.length > 1);
    await ada.type(3);
    await editor.agreeWithDatabase([ada, viewer], authors);
    await viewer.page.close();
    const shown = editor.browser.errors.splice(0);
    assert.ok(shown.length > 0);
    for (const error of shown) assert.match(error, /RefusedError/);
  });

  await t.test("although the database fails for a while", async () => {
    await allSaved();
    const lock = `import Database from "libsql";
      const database = new Database("documents.db", { timeout: 60000 });
      database.exec("BEGIN IMMEDIATE");
      console.log("locked");
      setInterval(() => database, 1000);`;
    const lines = [];
    const unlock = editor.run(["--input-type=module", "-e", lock], (line) =>
      lines.push(line),
    );
    await until("the lock", () => lines.includes("locked"));
    await ada.type(3);
    await until("the worker's failure", () =>
      editor.workerErrors.some((line) => line.includes("SQLITE_BUSY")),
    );
    await unlock();
    await editor.agreeWithDatabase([ada], authors);
    assert.equal((await hub.getSubscription("save")).deadLettered, 0);
  });

  await t.test("although a message is no update", async () => {
    const { errors } = editor.browser;
    const joins = await joinsOf(ada);
    const url = await hub.clientUrl({ roles: ["webpubsub.sendToGroup"] });
    await hub.publish(GROUP, { binary: IMPOSSIBLE_UPDATE });
    await publishMalformed(t, url, GROUP, {});
    await ada.type(3);
    await editor.agreeWithDatabase([ada], authors);
    assert.deepEqual(
      await joinsOf(ada),
      joins,
      "the page has not loaded again",
    );
    const cy = await editor.open("cy");
    authors.push(cy);
    await cy.type(3);
    await editor.agreeWithDatabase([ada, cy], authors);
    await cy.page.close();
    assert.equal((await hub.getSubscription("save")).deadLettered, 0);
    await until("the worker's warning", () =>
      editor.workerErrors.some((line) => line.includes("not a Yjs update")),
    );
    for (const warning of errors.splice(0))
      assert.match(warning, /not a Yjs update/);
  });

  await t.test("in a new epoch, with what the backup lacked", async () => {
    await allSaved();
    await editor.killWorker();
    const before = await editor.saved();
    await ada.type(3);
    await ada.settled();
    const backup = path.join(gateway.folder, "backup");
    const folders = ["--data-dir", gateway.dataFolder, "--to", backup];
    await run(binary("oncewire"), ["log", "backup", ...folders]);
    await ada.type(3);
    await ada.settled();
    await ada.link.refuse();
    await ada.link.stall(UP);
    await ada.type(2);
    const { unanswered } = await ada.report();
    await ada.link.strike(CUT);
    await gateway.kill();
    await rm(gateway.dataFolder, { recursive: true });
    await rename(backup, gateway.dataFolder);
    await gateway.launch();

    // The backup's jobs have no position, so the snapshot keeps that of the old epoch.
    editor.startWorker();
    await allSaved();
    const restored = await editor.saved();
    assert.equal(restored.text.length, before.text.length + 3);
    assert.equal(restored.position, before.position);

    const reader = await editor.open("reader");
    assert.equal((await joinsOf(reader))[0], "Compacted");
    await reader.waitFor("a join", ({ joins }) => joins.includes("complete"));
    await mendLink(ada);
    await editor.agreeWithDatabase([ada, reader], authors);

    // A new epoch has no tombstones. The sample shows such rejections.
    const { rejected } = await ada.report();
    assert.deepEqual(
      rejected,
      unanswered.map(() => "SessionLostError"),
    );
    assert.equal(editor.browser.errors.splice(0).length, rejected.length);
  });

  // react_docs.test.js has the first pattern.
  guide.block("jsx", "useGroup");
  assert.deepEqual(guide.leftOut(), []);
}

// Both spend most of their time waiting.
describe("the guide's editor", { concurrency: true }, () => {
  test(
    "three people type through lost sessions and crashes, and each publish takes effect once and in order",
    typeThroughFaults,
  );
  test(
    "a page gets the whole document",
    { concurrency: false },
    openThroughFaults,
  );
});
