/** The tutorial "Plain WebSocket without an SDK", with its own code and commands, over wss. */
import assert from "node:assert/strict";
import { createHash, X509Certificate } from "node:crypto";
import { readFile, symlink } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";

import { Hub } from "../../../clients/typescript/dist/server.js";
import { JsonClient } from "../../tools/js/json_client.js";
import { publishMalformed } from "../../tools/js/malformed.js";
import { htmlOf, tutorial } from "../../tools/js/plain_page.js";
import { freePort } from "../../tools/js/ports.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { KEY_OF_DEV, Reader } from "../../tools/js/reader.js";
import { until } from "../../tools/js/waiting.js";
import { Link } from "../order_tracking/link.js";
import { Browser } from "../support/browser.js";

const JOINED = "Joined. Earlier messages are not shown.";

/** Follows the tutorial, and opens its page behind a link that can fail. Bob is another member of the lobby. */
class Scene {
  /** Each socket of the page: its `url`, and the frames that it has `received`. */
  sockets = [];
  /** The lines that the page must have, in order. */
  expected = [];
  #bobsAckId = 0;

  static async start(t, encoding) {
    const scene = new Scene();
    // The browser must end first, so its hook comes before the reader's.
    let closeBrowser;
    t.after(() => closeBrowser?.());
    const reader = await Reader.start(t);
    scene.reader = reader;
    const gateway = reader.run(tutorial.block("sh", "oncewire dev"));
    scene.killCommand = await gateway.printed(/^kill -9 \d+$/);
    scene.hub = new Hub(
      "chat",
      `Endpoint=http://127.0.0.1:${reader.port};AccessKey=${KEY_OF_DEV}`,
    );
    scene.link = await Link.open();
    const browser = await Browser.launch(
      {
        keyHash: await keyHashOf(reader),
        welcome: (leave) => (closeBrowser = leave),
      },
      { breaksConnections: true, refusals: [404], proxy: scene.link.proxy },
    );
    scene.page = await browser.page();
    scene.page.on("websocket", (socket) => scene.#watch(socket));
    await scene.page.goto(await serveSite(reader, encoding));
    scene.expected.push(JOINED);
    await scene.check();
    return scene;
  }

  bobsUrl() {
    return this.hub.clientUrl({
      user: "bob",
      roles: ["webpubsub.sendToGroup"],
    });
  }

  async bobSays(t, text) {
    const bob = await JsonClient.connect(t, await this.bobsUrl());
    const ackId = ++this.#bobsAckId;
    const message = { group: "lobby", dataType: "text", data: text };
    bob.send({ type: "sendToGroup", ackId, ...message });
    assert.equal((await bob.ack(ackId)).error, undefined);
    await bob.close();
    this.expected.push(`bob: ${text}`);
  }

  async type(text) {
    await this.page.getByLabel("Message").fill(text);
    await this.page.getByLabel("Message").press("Enter");
  }

  async adaSays(...texts) {
    for (const text of texts) {
      await this.type(text);
      this.expected.push(`ada: ${text}`);
    }
  }

  status(text) {
    return this.page.getByRole("status").getByText(text).waitFor();
  }

  lines() {
    return this.page.getByRole("listitem").allTextContents();
  }

  /** Waits for as many lines as expected, and compares them. */
  async check() {
    await until(
      `the line ${this.expected.at(-1)}`,
      async () => (await this.lines()).length >= this.expected.length,
    );
    assert.deepEqual(await this.lines(), this.expected);
  }

  /** Waits until the gateway has stored `text`. */
  stored(text) {
    return until(`${text} in the history`, async () => {
      const history = await this.hub.request("GET", "groups/lobby/messages");
      return history.value.some(({ data }) => data === text);
    });
  }

  /** How often the page has received `text`, in either encoding. */
  timesReceived(text) {
    const frames = this.sockets.flatMap(({ received }) => received);
    return frames.filter((frame) => frame.includes(text)).length;
  }

  #watch(socket) {
    const record = { url: socket.url(), received: [] };
    this.sockets.push(record);
    socket.on("framereceived", ({ payload }) => record.received.push(payload));
  }
}

/** Stands in for the user who accepts the browser's warning. */
async function keyHashOf(reader) {
  const file = path.join(
    reader.folder,
    ".oncewire/self-signed-certificate.pem",
  );
  const { publicKey } = new X509Certificate(await readFile(file));
  const key = publicKey.export({ type: "spki", format: "der" });
  return createHash("sha256").update(key).digest("base64");
}

/** Returns the address of the page. */
async function serveSite(reader, encoding) {
  await reader.run(tutorial.block("sh", "oncewire token")).done();
  await reader.paste("site/index.html", htmlOf(encoding));
  if (encoding === "protobuf") {
    await symlink(repositoryFile("."), path.join(reader.home, "oncewire"));
    await reader.run(tutorial.block("sh", "npm install")).done();
  }
  const port = await freePort();
  const command = tutorial.block("sh", "http.server");
  const env = { PYTHONUNBUFFERED: "1" };
  const server = reader.runPrinted(command.replace("3000", port), { env });
  await server.printed(/^Serving HTTP/);
  return `http://127.0.0.1:${port}/`;
}

const STEPS = {
  async "shows markup as text"(t, scene) {
    await scene.adaSays("grüß dich 👋");
    await scene.check();
    await scene.bobSays(t, "\ufeffafter a byte order mark");
    await scene.bobSays(t, "<img src=x onerror=alert(1)>");
    await scene.check();
    assert.equal(await scene.page.locator("img").count(), 0);
  },

  async "sends and catches up after a cut"(t, scene) {
    scene.link.cut();
    await scene.status("Reconnecting");
    await scene.bobSays(t, "while you were away");
    await scene.adaSays("cut 1", "cut 2", "cut 3");
    scene.link.restore();
    await scene.check();
  },

  async "publishes once although an ack is lost"(t, scene) {
    scene.link.lose("down");
    await scene.adaSays("no ack", "behind it");
    await scene.stored("no ack");
    scene.link.cut();
    scene.link.restore();
    await scene.check();
  },

  async "drops a repeat"(t, scene) {
    // On a slow machine, the page may replace the socket before the message comes.
    await until("a repeat", async () => {
      const text = `repeated (${scene.expected.length})`;
      scene.link.lose("up");
      await scene.bobSays(t, text);
      await scene.check();
      scene.link.cut();
      scene.link.restore();
      await scene.bobSays(t, "after the cut");
      await scene.check();
      return scene.timesReceived(text) > 1;
    });
  },

  async "replaces a silent socket"(t, scene) {
    scene.link.silence();
    await scene.bobSays(t, "into the silence");
    await scene.adaSays("silent 1", "silent 2");
    await scene.status("Reconnecting");
    scene.link.restore();
    await scene.check();
  },

  async "survives a killed gateway"(t, scene) {
    await scene.adaSays("before the kill");
    await scene.reader.runPrinted(scene.killCommand).done();
    await scene.adaSays("killed 1", "killed 2");
    await scene.check();
  },

  async "survives malformed messages"(t, scene) {
    await publishMalformed(t, await scene.bobsUrl(), "lobby", { text: "a" });
    // A stream's part and half a surrogate pair are text.
    scene.expected.push("bob: a", "bob: \ufffd", "bob: hello");
    await scene.adaSays("still here");
    await scene.check();
    // This arrives after Ada's ack, which the next step must not cut off.
    await scene.bobSays(t, "so am I");
    await scene.check();
  },

  async "says that its session is lost"(t, scene) {
    scene.link.cut();
    await scene.status("Reconnecting");
    await scene.type("too late");
    await scene.hub.request("POST", "users/ada/:closeConnections");
    scene.link.restore();
    scene.expected.push(
      "The session was lost.",
      "Not confirmed (unknown): too late",
      JOINED,
    );
    await scene.check();
    await scene.adaSays("in a new session");
    await scene.check();
  },

  async "stops when the server closes it"(t, scene) {
    // A page that is just replacing its socket gets 1008 instead, so repeat the request.
    await until("the stop", async () => {
      await scene.hub.request("POST", "users/ada/:closeConnections");
      return scene.page.getByRole("button").isDisabled();
    });
    await scene.status("The server has ended the session");
  },
};

for (const encoding of ["json", "protobuf"]) {
  test(`the page in ${encoding}`, async (t) => {
    const scene = await Scene.start(t, encoding);
    for (const [name, step] of Object.entries(STEPS)) {
      t.diagnostic(name);
      await step(t, scene);
    }

    assert.ok(scene.sockets.every(({ url }) => url.startsWith("wss://")));
    const frames = scene.sockets.flatMap(({ received }) => received);
    const isBinary = encoding === "protobuf";
    assert.ok(frames.every((frame) => Buffer.isBuffer(frame) === isBinary));
    if (isBinary) assert.deepEqual(tutorial.leftOut(), []);
  });
}
