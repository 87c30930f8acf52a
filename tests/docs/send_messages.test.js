/**
 * The samples of "Send messages", on one gateway. Each test checks which tabs get a message, and which don't.
 */
import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { test } from "node:test";

import { OncewireClient } from "../../clients/typescript/dist/node.js";
import { Hub } from "../../clients/typescript/dist/server.js";
import { installClient } from "../../clients/typescript/test/support/install.js";
import { publishMalformed } from "../tools/js/malformed.js";
import { page } from "../tools/js/pages.js";
import { python, repositoryFile } from "../tools/js/processes.js";
import { dev, Reader } from "../tools/js/reader.js";
import { until } from "../tools/js/waiting.js";

const PAGE = page("docs/basics/send-messages.md");
const ROLES = ["webpubsub.joinLeaveGroup", "webpubsub.sendToGroup"];
const AsyncFunction = (async () => {}).constructor;

/** Runs a sample for browsers with these variables. */
function evaluate(code, variables) {
  const body = code.replace(/^import .*$/m, "");
  const run = new AsyncFunction(...Object.keys(variables), body);
  return run(...Object.values(variables));
}

/** A client that the page's samples connect and read. Its token endpoint waits while `isOffline` is true. */
class Tab {
  /** The arguments of each `console.log` of the sample. */
  logged = [];
  /** The group of each gap, which is undefined for direct messages. */
  gaps = [];
  isOffline = false;

  static async open(t, getUrl, { joinsLobby = true } = {}) {
    const tab = new Tab();
    const fetch = async () => {
      await until("the tab is online", () => !tab.isOffline);
      return new Response(await getUrl());
    };
    const setup = `${PAGE.block("js", "new OncewireClient")}return client;`;
    tab.client = await evaluate(setup, { OncewireClient, fetch });
    t.after(() => tab.client.close());
    tab.client.on("gap", ({ group }) => tab.gaps.push(group));
    const [join, ...loop] = PAGE.block("js", "console.log").split("\n");
    if (joinsLobby) await tab.run(join);
    tab.run(loop.join("\n"));
    return tab;
  }

  run(code) {
    const console = { log: (...values) => this.logged.push(values) };
    return evaluate(code, { client: this.client, console });
  }

  /** Returns what the tab has got since the last call. A message that follows all others shows that none is under way. */
  async take(hub) {
    const end = randomUUID();
    await hub.sendToConnection(this.client.connectionId, { json: end });
    await until("the last message", () => this.logged.at(-1)?.[2] === end);
    return this.logged.splice(0).slice(0, -1);
  }

  async titles(hub) {
    return (await this.take(hub)).map(([, , json]) => json.title);
  }
}

/** For each kind of server, a function that runs the sample with these words after its setup, and returns the output. */
function servers(reader) {
  const connect = PAGE.block("sh", "export ONCEWIRE_CONNECT");
  return {
    async JavaScript(words, id, more = "") {
      const setup = PAGE.block("js", "new Hub");
      const sample = PAGE.block("js", words);
      const code = `${setup}const connectionId = "${id}";\n${sample}${more}`;
      await reader.paste("sample.mjs", code);
      return reader.run(`${connect}node sample.mjs`).done();
    },
    async Python(words, id, more = "") {
      const setup = PAGE.block("python", "import Hub");
      const sample = PAGE.block("python", words);
      const code = `${setup}connection_id = "${id}"\n${sample}${more}`;
      await reader.paste("sample.py", code);
      const env = { PYTHONPATH: repositoryFile("clients/python") };
      return reader.run(`${connect}"${python()}" sample.py`, { env }).done();
    },
    async curl(words, id) {
      const commands = PAGE.block("sh", "api()") + PAGE.block("sh", words);
      const env = { connection_id: id };
      for (const status of await reader.run(commands, { env }).done())
        assert.match(status, words.startsWith("POST") ? /^202$/ : /^20\d$/);
    },
  };
}

/** The words that find each server's sample, and the titles that each tab gets. The connection id is that of `ada`. */
const SENDS = {
  "a group": {
    JavaScript: 'hub.publish("lobby", { json: { title: "Hello"',
    Python: '"Hello"',
    curl: "POST groups/lobby/:send",
    gets: { ada: ["Hello"], adaAgain: ["Hello"], bob: ["Hello"] },
  },
  "a user": {
    JavaScript: "sendToUser",
    Python: "send_to_user",
    curl: "POST users/ada/:send",
    gets: { ada: ["Your export is ready"], adaAgain: ["Your export is ready"] },
  },
  "a connection": {
    JavaScript: "sendToConnection",
    Python: "send_to_connection",
    curl: 'POST "connections/',
    gets: { ada: ["Upload done"] },
  },
  "all clients": {
    JavaScript: "Maintenance",
    Python: "Maintenance",
    curl: "POST :send",
    gets: Object.fromEntries(
      ["ada", "adaAgain", "bob", "outsider"].map((name) => [
        name,
        ["Maintenance at noon"],
      ]),
    ),
  },
  "a group and a user at once": {
    JavaScript: "publishMany",
    Python: "publish_many",
    gets: {
      ada: ["Doors open", "First talk", "You are next"],
      adaAgain: ["Doors open", "First talk", "You are next"],
      bob: ["Doors open", "First talk"],
    },
  },
  "everybody else": {
    JavaScript: "excluded",
    Python: "excluded",
    curl: 'POST ":send?excluded',
    gets: {
      adaAgain: ["Edited", "Ada is here"],
      bob: ["Edited", "Ada is here"],
      outsider: ["Ada is here"],
    },
  },
};

const MEMBERSHIPS = {
  JavaScript: ["addUserToGroup", "removeUserFromGroup"],
  Python: ["add_user_to_group", "remove_user_from_group"],
  curl: ["api PUT", "api DELETE"],
};

test("the samples of Send messages reach the clients that the page says", async (t) => {
  const reader = await Reader.start(t);
  await installClient(reader.folder);
  const hub = new Hub("chat", (await dev(reader)).connectionString);
  const from = servers(reader);
  const urlOf = (user) => hub.clientUrl({ user, roles: ROLES });
  const open = (t, user, options) => Tab.open(t, () => urlOf(user), options);

  /** Opens two tabs of Ada and one of Bob in the lobby, and one outside it. */
  async function openTabs(t) {
    const tabs = {
      ada: await open(t, "ada"),
      adaAgain: await open(t, "ada"),
      bob: await open(t, "bob"),
      outsider: await open(t, "cy", { joinsLobby: false }),
    };
    const assertGets = async (expected, message) => {
      const actual = {};
      for (const [name, tab] of Object.entries(tabs)) {
        const titles = await tab.titles(hub);
        if (titles.length > 0) actual[name] = titles;
      }
      assert.deepEqual(actual, expected, message);
    };
    return { ...tabs, assertGets, id: tabs.ada.client.connectionId };
  }

  for (const [target, { gets, ...samples }] of Object.entries(SENDS)) {
    await t.test(`each server sends to ${target}`, async (t) => {
      const { assertGets, id } = await openTabs(t);
      for (const [server, words] of Object.entries(samples)) {
        await from[server](words, id);
        await assertGets(gets, server);
      }
    });
  }

  await t.test("a browser sends to a group, or to its others", async (t) => {
    const { ada, assertGets } = await openTabs(t);
    await ada.run(PAGE.block("js", "client.publish", '"Hello"'));
    await assertGets(SENDS["a group"].gets);
    await ada.run(PAGE.block("js", "Typing"));
    await assertGets({ adaAgain: ["Typing"], bob: ["Typing"] });
    const { value } = await hub.history("lobby", { last: 1 });
    assert.deepEqual(value[0].data, { title: "Typing" });
  });

  await t.test("each server adds and removes a user", async (t) => {
    const { assertGets } = await openTabs(t);
    const publish = () => hub.publish("team.7", { json: { title: "Team" } });
    for (const [server, [add, remove]] of Object.entries(MEMBERSHIPS)) {
      await from[server](add);
      const later = await open(t, "ada");
      await publish();
      await assertGets({ ada: ["Team"], adaAgain: ["Team"] }, server);
      assert.deepEqual(await later.titles(hub), []);
      await from[server](remove);
      await publish();
      await assertGets({}, server);
    }
    await assert.rejects(hub.addUserToGroup("nobody", "team.7"), {
      code: "NotFound",
    });
  });

  await t.test("a removal is a gap, and so is the return", async (t) => {
    const ada = await open(t, "ada");
    const errors = [];
    ada.client.on("gap", ({ error }) => errors.push(error !== undefined));
    const publish = (title) => hub.publish("team.7", { json: { title } });
    const [add, remove] = MEMBERSHIPS.JavaScript;
    await from.JavaScript(add);
    await publish("Before");
    await from.JavaScript(remove);
    await publish("Missed");
    await from.JavaScript(add);
    await publish("After");
    assert.deepEqual(await ada.titles(hub), ["Before", "After"]);
    assert.deepEqual(ada.gaps, ["team.7", "team.7"]);
    assert.deepEqual(errors, [true, false]);
  });

  await t.test("a token puts its sessions into a group", async (t) => {
    for (const [url] of [
      await from.JavaScript("clientUrl", "", "console.log(url);"),
      await from.Python("client_url", "", "print(url)"),
    ]) {
      const tab = await Tab.open(t, () => url, { joinsLobby: false });
      await hub.publish("team.7", { json: 1 });
      assert.deepEqual(await tab.take(hub), [["team.7", undefined, 1]]);
    }
  });

  await t.test("a message waits in a group with history", async (t) => {
    await hub.sendToUser("ada", { json: { title: "Missed" } });
    await from.JavaScript('hub.publish("inbox.ada"');
    const ada = await open(t, "ada");
    await ada.run(PAGE.block("js", "rewind"));
    assert.deepEqual(await ada.titles(hub), ["Your invoice is ready"]);
  });

  await t.test("closed clients come back, and get only history", async (t) => {
    const { ada, adaAgain, bob, id } = await openTabs(t);
    for (const tab of [ada, bob]) tab.isOffline = true;
    await from.JavaScript("closeUserConnections", id);
    await until("the ends", () =>
      [ada, bob].every(({ client }) => client.status !== "connected"),
    );
    const json = (title) => ({ json: { title } });
    await hub.publish("lobby", json("Kept"));
    await hub.publish("lobby", json("Excluded"), { excluded: [id] });
    await hub.sendToUser("bob", json("User"));
    await hub.sendToAll(json("All"));
    for (const tab of [ada, bob]) {
      tab.isOffline = false;
      await until("the catch-up", () => tab.logged[0]);
      assert.deepEqual(await tab.titles(hub), ["Kept"]);
      assert.deepEqual(tab.gaps.toSorted(), ["lobby", undefined]);
    }
    assert.deepEqual(await adaAgain.titles(hub), ["Kept", "Excluded", "All"]);
  });

  await t.test("a receipt comes, also after malformed messages", async (t) => {
    const { ada, bob } = await openTabs(t);
    bob.run(PAGE.block("js", 'publish("receipts"'));
    await publishMalformed(t, await urlOf("eve"), "lobby", { title: "Hi" });
    await ada.take(hub);
    const id = await ada.run(`${PAGE.block("js", "Lunch?")}return id;`);
    await until("the receipt", () => ada.logged[0]);
    assert.deepEqual(await ada.take(hub), [
      ["receipts", "bob", { received: id }],
    ]);
  });

  assert.deepEqual(PAGE.leftOut(), []);
});
