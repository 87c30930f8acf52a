/**
 * The specification for clients has numbered rules, and a real gateway answers its examples as they say.
 */
import assert from "node:assert/strict";
import { test } from "node:test";

import { clientUrl } from "../tools/js/client.js";
import { Gateway } from "../tools/js/gateway.js";
import { JsonClient } from "../tools/js/json_client.js";
import { page } from "../tools/js/pages.js";
import { callRest, serviceOf } from "../tools/js/service.js";
import { until } from "../tools/js/waiting.js";

const SPECIFICATION = page("docs/reference/client-specification.md");
const SENTENCES_MAX = 4;

const RULE = /^- \*\*(\d+)\.(\d+)\*\* (.*)$/gm;
/** The epoch and the revision of a position in the examples. */
const POSITION = /[0-9a-f]{16}\.(\d+)/g;
/** The break in a long line of an example. */
const WRAP = /\n {4}/g;
const HISTORY = '[[hubs."chat".history]]\ngroups = "news"';

/** Plays the client and the server of one example. Its names and numbers stand for those that the gateway chooses. */
class Example {
  #test;
  #gateway;
  #client;
  #readCount = 0;
  #connected;
  #epoch;
  #secrets = new Map();
  #revisions = new Map();

  constructor(t, gateway) {
    this.#test = t;
    this.#gateway = gateway;
  }

  async play(line) {
    const [, mark, text] = line.match(/^(.) (.*)$/);
    if (mark === " ") return this.#act(text);
    if (mark === "←") return this.#expect(text);
    if (text.startsWith("connect ")) return this.#connect(text.split(" ")[1]);
    const real = (_, revision) =>
      `${this.#epoch}.${this.#revisions.get(Number(revision))}`;
    this.#client.socket.send(text.replace(POSITION, real));
  }

  async #connect(query) {
    const url = new URL(await clientUrl(this.#gateway.endpoint));
    url.search = "";
    for (const [name, value] of new URLSearchParams(query)) {
      url.searchParams.set(name, await this.#realValueOf(value));
    }
    await until("the handshake", async () => {
      try {
        this.#client = await JsonClient.connect(this.#test, url);
        return true;
      } catch (error) {
        assert.match(error.message, /503/);
        return false;
      }
    });
    this.#readCount = 0;
  }

  async #realValueOf(value) {
    if (!value.startsWith("TOKEN")) return this.#secrets.get(value) ?? value;
    const claims = { userId: "ada", roles: [], groups: ["news"] };
    if (value !== "TOKEN_WITH_NEWS") {
      claims.groups = [];
      claims.roles = [
        "webpubsub.joinLeaveGroup.lobby",
        "webpubsub.sendToGroup.lobby",
      ];
    }
    const url = new URL(await clientUrl(this.#gateway.endpoint, claims));
    return url.searchParams.get("access_token");
  }

  async #act(direction) {
    const service = serviceOf(this.#gateway);
    const send = direction.match(/^\(your server sends "(\w+)" to (\w+)\)$/);
    if (send) {
      const options = { contentType: "text/plain" };
      return service.group(send[2]).sendToAll(send[1], options);
    }
    switch (direction) {
      case "(the socket drops before the ack arrives)":
        assert.equal((await this.#nextFrame()).success, true);
        return this.#client.lose();
      case "(the socket drops)":
        return this.#client.lose();
      case "(the session is lost)":
      case "(your server closes the connection)":
        return service.closeConnection(this.#connected.connectionId);
      case "(your server revokes the user's tokens)":
        return this.#revoke();
      default:
        assert.fail(`nothing plays ${direction}`);
    }
  }

  /** The SDK writes `iat` in whole seconds, so later tokens are valid only from the next second on. */
  async #revoke() {
    await callRest(this.#gateway, "POST", "chat/users/ada/:revokeTokens");
    const nextSecond = Math.floor(Date.now() / 1000) * 1000 + 1000;
    await until("the next second", () => Date.now() > nextSecond);
  }

  async #expect(text) {
    if (text.startsWith("close ")) {
      assert.equal(`close ${await this.#client.closed()}`, text);
      assert.deepEqual(this.#client.frames.slice(this.#readCount), []);
      return;
    }
    const frame = await this.#nextFrame();
    if (frame.event === "connected") this.#connected = frame;
    assert.deepEqual(frame, this.#realFrameOf(JSON.parse(text), frame));
  }

  async #nextFrame() {
    const index = this.#readCount++;
    return until("a frame", () => this.#client.frames[index]);
  }

  /** Returns the example's frame with the values that the gateway has chosen in `real`, and remembers those. */
  #realFrameOf(shown, real) {
    const frame = { ...shown };
    for (const [key, value] of Object.entries(shown)) {
      if (real[key] === undefined) continue;
      if (value === "…") {
        frame[key] = String(real[key]);
      } else if (key === "error") {
        frame[key] = this.#realFrameOf(value, real[key]);
      } else if (key === "connectionId" || key === "reconnectionToken") {
        this.#secrets.set(value, real[key]);
        frame[key] = real[key];
      } else if (key === "revision") {
        frame[key] = this.#realRevisionOf(value, real[key]);
      } else if (key === "position") {
        const [epoch, revision] = real[key].split(".");
        const shownRevision = Number(value.split(".")[1]);
        this.#epoch ??= epoch;
        frame[key] =
          `${this.#epoch}.${this.#realRevisionOf(shownRevision, Number(revision))}`;
      }
    }
    return frame;
  }

  #realRevisionOf(shown, real) {
    if (!this.#revisions.has(shown)) this.#revisions.set(shown, real);
    return this.#revisions.get(shown);
  }
}

test("each rule has the next number of its level, an anchor, and at most four sentences", () => {
  const counts = new Map();
  for (const [, level, number, text] of SPECIFICATION.prose.matchAll(RULE)) {
    const rule = `rule ${level}.${number}`;
    counts.set(level, (counts.get(level) ?? 0) + 1);
    assert.equal(Number(number), counts.get(level), rule);
    assert.ok(text.startsWith(`<a id="rule-${level}-${number}"></a>`), rule);
    assert.ok(text.match(/\.( |$)/g).length <= SENTENCES_MAX, rule);
  }
  assert.deepEqual([...counts.keys()], ["1", "2", "3", "4"]);
});

for (const [index, { text }] of SPECIFICATION.blocks.entries()) {
  test(`a gateway sends the frames of example ${index + 1}`, async (t) => {
    const example = new Example(t, await Gateway.start(t, { toml: HISTORY }));
    const lines = text.replace(WRAP, "").trimEnd().split("\n");
    for (const line of lines) await example.play(line);
  });
}
