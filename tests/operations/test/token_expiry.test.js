/**
 * Hubs in which the expiry of an access token acts like its revocation.
 */
import assert from "node:assert/strict";
import { after, describe, test } from "node:test";

import { OncewireClient } from "../../../clients/typescript/dist/node.js";
import { Application } from "../../tools/js/application.js";
import { clientStatus, keysFetched, urlWith } from "../../tools/js/bearer.js";
import { ALL_GROUPS, Client, clientUrl } from "../../tools/js/client.js";
import { Gateway } from "../../tools/js/gateway.js";
import { Issuer, now } from "../../tools/js/issuer.js";
import {
  JSON_SUBPROTOCOL,
  JsonClient,
  RELIABLE_SUBPROTOCOL,
} from "../../tools/js/json_client.js";
import { page } from "../../tools/js/pages.js";
import { serviceOf } from "../../tools/js/service.js";
import { until } from "../../tools/js/waiting.js";
import { AdminGateway } from "../support/admin.js";

const REASON = "The access token has expired.";

const [issuer, application] = await Promise.all([
  Issuer.start(),
  Application.start("chat"),
]);
const setting = page("docs/basics/authentication.md").block(
  "toml",
  "end_session_on_token_expiry",
);
const toml = `session_retention_seconds = 3600
  metrics = true
  ${issuer.toml('for = ["clients"]')}
  ${setting}
  ${application.toml("chat")}`;
const gateway = await Gateway.start({ after }, { toml });
after(() => application.stop());
await keysFetched(gateway, issuer);

/** Runs `prepare` with a short-lived token. On a slow machine, repeats it with longer ones until it finishes before the expiry. */
async function beforeExpiry(prepare) {
  for (let seconds = 3; ; seconds *= 2) {
    const exp = now() + seconds;
    try {
      const result = await prepare(
        await issuer.tokenWith({ exp, role: ALL_GROUPS }),
      );
      if (now() < exp) return result;
    } catch (error) {
      if (now() < exp) throw error;
    }
  }
}

async function connect(t, via, token, offer, hub) {
  const client = await JsonClient.connect(t, urlWith(via, token, hub), offer);
  return Object.assign(client, { id: (await client.connected()).connectionId });
}

async function assertEndedByExpiry(id) {
  const event = await until("the disconnected event", () =>
    application
      .of("chat", "disconnected")
      .find(({ context }) => context.connectionId === id),
  );
  assert.equal(event.reason, REASON);
}

/** The session waits for a renewal, so it ends only at a resume without a token. */
async function assertRefusedAndEnded(client) {
  assert.equal(await client.closed(), 4001);
  await client.recover();
  assert.equal(await client.closed(), 1008);
  await assertEndedByExpiry(client.id);
}

/** A resume that comes just before the expiry still gets a socket. */
async function assertEndsAfterResume(client) {
  await client.recover();
  if ((await client.closed()) === 4001) await client.recover();
  assert.equal(await client.closed(), 1008);
  await assertEndedByExpiry(client.id);
}

describe("end_session_on_token_expiry", { concurrency: true }, () => {
  test("ends simple, reliable, resumed and detached sessions, and no others", async (t) => {
    const lasting = await connect(
      t,
      gateway,
      await issuer.tokenWith({ exp: 1e30 }),
    );
    const { elsewhere, simple, resumed, detached } = await beforeExpiry(
      async (token) => {
        const elsewhere = await connect(
          t,
          gateway,
          token,
          [RELIABLE_SUBPROTOCOL],
          "other",
        );
        const offers = [
          JSON_SUBPROTOCOL,
          RELIABLE_SUBPROTOCOL,
          RELIABLE_SUBPROTOCOL,
        ];
        const [simple, resumed, detached] = await Promise.all(
          offers.map((offer) => connect(t, gateway, token, [offer])),
        );
        await Promise.all([resumed.lose(), detached.lose()]);
        resumed.url = urlWith(gateway, await issuer.token());
        await resumed.recover();
        return { elsewhere, simple, resumed, detached };
      },
    );
    assert.equal(await simple.closed(), 4001);
    await assertEndedByExpiry(simple.id);
    await assertRefusedAndEnded(resumed);
    await assertEndsAfterResume(detached);
    await Promise.all([lasting.ping(), elsewhere.ping()]);
    assert.match(
      await (await fetch(`${gateway.endpoint}/metrics`)).text(),
      /^oncewire_sessions_ended_total\{reason="token_expired"\} [1-9]/m,
    );
  });

  test("ends a raw client's session with a token that an access key has signed", async (t) => {
    const raw = await beforeExpiry(async (token) => {
      const { exp } = JSON.parse(Buffer.from(token.split(".")[1], "base64url"));
      return JsonClient.connect(
        t,
        await clientUrl(gateway.endpoint, {
          expirationTimeInMinutes: Math.max(exp - now() + 1, 1) / 60,
        }),
        [],
      );
    });
    assert.equal(await raw.closed(), 4001);
  });

  test("allows no clock skew", async () => {
    const token = await issuer.tokenWith({ exp: now() - 1 });
    assert.deepEqual(
      [
        await clientStatus(gateway, token),
        await clientStatus(gateway, token, "other"),
      ],
      [401, 101],
    );
  });

  test("makes the official client open a new session and rejoin, while ours renews its session", async (t) => {
    const urls = (first) => {
      const tokens = [first];
      return async () =>
        urlWith(
          gateway,
          tokens.pop() ?? (await issuer.tokenWith({ role: ALL_GROUPS })),
        );
    };
    const { official, own } = await beforeExpiry(async (token) => {
      const [official, own] = [
        await Client.connect(t, gateway, { url: urls(token) }),
        new OncewireClient({ getUrl: urls(token) }),
      ];
      t.after(() => own.close());
      own.ids = [];
      own.on("connected", ({ connectionId }) => own.ids.push(connectionId));
      await own.start();
      await Promise.all([official.sdk.joinGroup("lobby"), own.join("lobby")]);
      return { official, own };
    });
    await assertEndedByExpiry(await official.connected(1));
    const ids = [await official.connected(2), own.ids[0]];
    await own.publish("lobby", { text: "still here" });
    assert.equal(new Set(own.ids).size, 1);
    await until("the rejoins", async () => {
      const members = [];
      for await (const { connectionId } of await serviceOf(gateway)
        .group("lobby")
        .listConnections())
        members.push(connectionId);
      return ids.every((id) => members.includes(id));
    });
  });

  test("holds after a crash, even if the setting is gone", async (t) => {
    const own = await Gateway.start(t, { toml, disk: true });
    const client = await beforeExpiry((token) => connect(t, own, token));
    await own.kill();
    own.toml = toml.replace("end_session_on_token_expiry = true", "");
    await own.launch();
    await assertEndsAfterResume(client);
  });

  test("holds on the gateway that a session moves to", async (t) => {
    const [a, b] = await AdminGateway.cluster(t, ["a", "b"], toml);
    await keysFetched(a.daemon, issuer);
    const client = await beforeExpiry(async (token) => {
      const client = await connect(t, a, token);
      await client.lose();
      client.url = urlWith(b, token);
      await client.recover();
      return client;
    });
    await assertRefusedAndEnded(client);
  });
});
