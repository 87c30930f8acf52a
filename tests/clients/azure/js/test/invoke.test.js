/**
 * `invokeEvent` of the official clients against the official Express middleware. No official client speaks protobuf, so the
 * tests' own client covers that.
 */
import assert from "node:assert/strict";
import { describe, test } from "node:test";

import {
  Application,
  Gate,
  refuse,
  reply,
} from "../../../../tools/js/application.js";
import { Client } from "../../../../tools/js/client.js";
import {
  Deployment,
  DEPLOYMENTS,
  IS_FULL_SIZE,
} from "../../../../tools/js/deployment.js";
import { ProtobufClient } from "../../../../tools/js/protobuf_client.js";
import { DOWN } from "../../../../tools/js/proxy.js";
import { VERSIONS } from "../../../../tools/js/versions.js";
import {
  inParallel,
  sleep,
  until,
  within,
} from "../../../../tools/js/waiting.js";

/** A round must fit into the 256 responses that a session keeps. */
const { KILLS, PER_ROUND } = IS_FULL_SIZE
  ? { KILLS: 20, PER_ROUND: 200 }
  : { KILLS: 2, PER_ROUND: 40 };
const LANES = 4;

/** Starts gateways and a handler whose response differs with each call, so that a replay can be told from a second call. */
async function setUp(t, gatewayCount) {
  const application = await Application.start("chat");
  const toml = `[[hubs."chat".event_handlers]]\nurl_template = "${application.url}"\nuser_event_pattern = "order"`;
  const deployment = await Deployment.start(t, gatewayCount, { toml }).finally(
    () => t.after(() => application.stop()),
  );
  const respond = ({ data, id }) => reply(`${data}, call ${id}`, "text");
  application.answer("chat", "user", respond);
  /** Holds the handler's responses until the returned gate opens. */
  const hold = () => {
    const gate = new Gate();
    application.answer("chat", "user", (event) =>
      gate.pass().then(() => respond(event)),
    );
    return gate;
  };
  const calls = (text) =>
    application.of("chat", "user").filter(({ data }) => data === text);
  return { application, deployment, hold, calls };
}

/** Invokes until there is a response, as an application does: the SDK never repeats an invocation itself. */
async function invoke(client, invocationId, text = invocationId) {
  for (;;) {
    try {
      return (
        await within(
          `invocation ${invocationId}`,
          client.sdk.invokeEvent("order", text, "text", { invocationId }),
        )
      ).data;
    } catch (error) {
      const isFinal = ![undefined, "InternalServerError"].includes(
        error.errorDetail?.name,
      );
      if (error.name !== "InvocationError" || isFinal || client.stopped)
        throw error;
      await sleep(20);
    }
  }
}

const failsWith = (name) => (error) =>
  error.name === "InvocationError" && error.errorDetail?.name === name;
const eventIds = (calls) => new Set(calls.map(({ wire }) => wire["ce-id"]));

describe("invoke", { concurrency: 3 }, () => {
  for (const [where, gatewayCount] of Object.entries(DEPLOYMENTS)) {
    test(`each id has one response under cuts and kills, ${where}`, async (t) => {
      const { application, deployment, calls } = await setUp(t, gatewayCount);
      const runs = [];
      for (const version of Object.keys(VERSIONS)) {
        const route = await deployment.route();
        runs.push({
          version,
          route,
          client: await Client.connect(t, route, { Sdk: VERSIONS[version] }),
          repeats: 0,
          ids: [],
        });
        await route.proxy.faultAfter(DOWN, 1, "cut_rst");
        await route.cutAtRandom(runs.length, 8_000);
      }
      for (let round = 0; round <= KILLS; round++) {
        const play = async (run, index) => {
          const ids = Array.from(
            { length: PER_ROUND },
            (_, number) => `${run.version}/${round}/${number}`,
          );
          const first = new Map();
          await inParallel(ids, LANES, async (id) => {
            first.set(id, {
              response: await invoke(run.client, id),
              callCount: calls(id).length,
            });
            if (
              round > 0 &&
              index === round % runs.length &&
              first.size === PER_ROUND / 2
            )
              await deployment.crash(run.route.gateway);
          });
          await inParallel(ids, LANES, async (id) => {
            assert.deepEqual(
              {
                response: await invoke(run.client, id),
                callCount: calls(id).length,
              },
              first.get(id),
            );
            assert.ok(
              calls(id).some(
                (call) => first.get(id).response === `${id}, call ${call.id}`,
              ),
            );
            assert.equal(eventIds(calls(id)).size, 1, `the ce-id of ${id}`);
            run.repeats += calls(id).length - 1;
          });
          run.ids.push(...ids);
        };
        await Promise.all(runs.map(play));
        if (round === 0 && gatewayCount === 1)
          assert.deepEqual(
            runs.map(({ repeats }) => repeats),
            [0, 0],
            "cuts alone repeat no call",
          );
      }
      for (const { version, route, client, repeats, ids } of runs) {
        const cuts = await route.cuts();
        t.diagnostic(
          `${version}: ${ids.length} invocations, ${cuts} cuts, ${KILLS} kills: ${repeats} calls repeated`,
        );
        // Only the calls in flight at a kill or a move may be repeated. In a cluster, each cut is a move.
        assert.ok(
          repeats <= LANES * (KILLS + (gatewayCount > 1 ? cuts : 0)),
          `${repeats} repeated calls`,
        );
        assert.equal(client.connections.length, 1, "the session was replaced");
      }
      assert.equal(
        eventIds(application.of("chat", "user")).size,
        runs.flatMap(({ ids }) => ids).length,
      );
    });

    test(`a kill repeats only the call in flight, under its ce-id, ${where}`, async (t) => {
      const { deployment, hold, calls } = await setUp(t, gatewayCount);
      const route = await deployment.route();
      const client = await Client.connect(t, route, { Sdk: VERSIONS["1.1.0"] });
      const stored = await invoke(client, "stored");
      const gate = hold();
      const response = invoke(client, "in flight");
      await until("the first call", () => gate.waiting === 1);
      await deployment.crash(route.gateway);
      await until("the second call", () => gate.waiting === 2);
      gate.open();
      assert.equal(
        await response,
        `in flight, call ${calls("in flight")[1].id}`,
      );
      assert.equal(eventIds(calls("in flight")).size, 1);
      assert.equal(await invoke(client, "stored"), stored);
      await assert.rejects(
        invoke(client, "stored", "other"),
        failsWith("PayloadMismatch"),
      );
      assert.deepEqual(
        ["stored", "in flight", "other"].map((text) => calls(text).length),
        [1, 2, 0],
      );
    });

    test(`a protobuf client gets the stored response after a kill, ${where}`, async (t) => {
      const { deployment, calls } = await setUp(t, gatewayCount);
      const route = await deployment.route();
      const client = await ProtobufClient.connect(t, route, { reliable: true });
      const first = await client.invoke("order", "7", "tea");
      assert.equal(String(first.data.text), `tea, call ${calls("tea")[0].id}`);
      assert.ok(first.success && !first.duplicate);
      await client.lose();
      await deployment.crash(route.gateway);
      await until("the resume", () =>
        client.recover().then(
          () => true,
          () => false,
        ),
      );
      assert.deepEqual(await client.invoke("order", "7", "tea"), {
        ...first,
        duplicate: true,
      });
      assert.equal(
        (await client.invoke("order", "7", "coffee")).error.name,
        "PayloadMismatch",
      );
      assert.deepEqual([calls("tea").length, calls("coffee").length], [1, 0]);
    });
  }

  for (const version of Object.keys(VERSIONS)) {
    test(`data types, failures, a cut during the call and an abort, with client ${version}`, async (t) => {
      const { application, deployment, hold, calls } = await setUp(t, 1);
      const route = await deployment.route();
      const client = await Client.connect(t, route, { Sdk: VERSIONS[version] });

      application.answer("chat", "user", ({ data }) =>
        reply(JSON.stringify({ got: data }), "json"),
      );
      assert.deepEqual(
        (await client.sdk.invokeEvent("order", { tea: 2 }, "json")).data,
        { got: { tea: 2 } },
      );
      application.answer("chat", "user", ({ data }) =>
        reply(Buffer.from(data.base64, "base64").reverse(), "binary"),
      );
      const { data: bytes } = await client.sdk.invokeEvent(
        "order",
        Uint8Array.of(0, 1, 255).buffer,
        "binary",
      );
      assert.deepEqual([...new Uint8Array(bytes)], [255, 1, 0]);
      application.answer("chat", "user", reply());
      assert.equal(
        (await client.sdk.invokeEvent("order", "no response", "text")).data,
        undefined,
      );
      await assert.rejects(
        client.sdk.invokeEvent("unhandled", "x", "text"),
        failsWith("BadRequest"),
      );

      application.answer("chat", "user", refuse(400, "a secret"));
      const refused = client.sdk.invokeEvent("order", "refused", "text", {
        invocationId: "refused",
      });
      await assert.rejects(
        refused,
        (error) =>
          failsWith("InternalServerError")(error) &&
          !error.message.includes("secret"),
      );

      const gate = hold();
      const controller = new AbortController();
      const aborted = client.sdk.invokeEvent("order", "aborted", "text", {
        invocationId: "aborted",
        abortSignal: controller.signal,
      });
      const cut = invoke(client, "cut");
      await until("both calls", () => gate.waiting === 2);
      controller.abort();
      await assert.rejects(aborted, failsWith(undefined));
      // The ack shows that the gateway has the cancel, which the SDK would not send again after the cut.
      await client.join("cancelled");
      await route.proxy.strike("cut_rst");
      // The ack shows that the session has resumed while the handler still works.
      await client.join("g");
      gate.open();
      assert.equal(await cut, `cut, call ${calls("cut")[0].id}`);
      assert.equal(calls("cut").length, 1);

      // Neither stored anything, so their ids can be used again.
      for (const id of ["refused", "aborted"]) {
        assert.equal(
          await invoke(client, id),
          `${id}, call ${calls(id)[1].id}`,
        );
        assert.equal(eventIds(calls(id)).size, 1);
      }
      assert.deepEqual(
        client.serverMessages,
        [],
        "a response is not also a message",
      );
    });
  }
});
