/**
 * A chat server without any sockets. The gateway calls it to authorize clients,
 * to report connects and disconnects, and to pass on their messages.
 */
import { AsyncLocalStorage } from "node:async_hooks";

import { WebPubSubServiceClient } from "@azure/web-pubsub";
import { WebPubSubEventHandler } from "@azure/web-pubsub-express";
import express from "express";

import { requireToken } from "./require-token.mjs";

const HUB = "chat";
const PORT = Number(process.env.PORT ?? 3000);
const DEVELOPMENT_KEY = "oncewire-development-key-for-loopback-only";
const CONNECTION_STRING =
  process.env.ONCEWIRE_CONNECTION_STRING ??
  `Endpoint=http://127.0.0.1:7080;AccessKey=${DEVELOPMENT_KEY};Version=1.0;`;

/**
 * The `bearer_token` in oncewire.toml. Everybody knows the default, so it
 * applies only with the development key, which no public gateway accepts.
 */
const HOOK_TOKEN =
  process.env.HOOK_TOKEN ??
  (CONNECTION_STRING.includes(DEVELOPMENT_KEY) ? DEVELOPMENT_KEY : undefined);

/** The pattern for user names and room names. */
const NAME = /^[a-z]{2,20}$/;
const RESERVED_NAMES = ["admin", "system"];
const TEXT_CHARACTERS_MAX = 500;

const gateway = new WebPubSubServiceClient(CONNECTION_STRING, HUB, {
  allowInsecureConnection: true,
});

/**
 * The id of the event being handled. It stays the same when the gateway retries
 * the event. It is used as the request id of the resulting publish, so the
 * gateway publishes the message only once.
 */
const eventId = new AsyncLocalStorage();

const handler = new WebPubSubEventHandler(HUB, {
  path: "/eventhandler",

  handleConnect({ context, queries }, response) {
    // This comes first, so that a renewal also checks the user.
    const name = context.userId ?? "";
    if (!mayEnter(name)) {
      console.log(`${JSON.stringify(name)} may not come in`);
      return response.fail(403, "choose another name");
    }
    // A routine renewal keeps the room and the count. A revocation clears them.
    if (context.states.room) {
      return response.success({ groups: [context.states.room], roles: [] });
    }
    const room = queries.room?.at(-1) ?? "lobby";
    if (!NAME.test(room)) {
      return response.fail(403, "choose another room");
    }
    response.setState("room", room);
    response.setState("said", 0);
    // The client receives the room's messages, but has no role to publish: its
    // messages must go through this server.
    response.success({ groups: [room], roles: [] });
  },

  onConnected({ context }) {
    console.log(`${context.userId} is in ${context.states.room}`);
  },

  async handleUserEvent({ context, dataType, data }, response) {
    if (dataType !== "text" || data.length > TEXT_CHARACTERS_MAX) {
      return response.fail(
        400,
        `a text of up to ${TEXT_CHARACTERS_MAX} characters, please`,
      );
    }
    const { userId, states } = context;
    try {
      await gateway
        .group(states.room)
        .sendToAll({ from: userId, text: data }, once());
    } catch (error) {
      console.error(`what ${userId} said was not published: ${error.message}`);
      return response.fail(503, "not now");
    }
    const said = states.said + 1;
    response.setState("said", said);
    response.success(JSON.stringify({ said }), "json");
  },

  onDisconnected({ context }) {
    console.log(
      `${context.userId} has left after saying ${context.states.said} things`,
    );
  },
});

function mayEnter(name) {
  return NAME.test(name) && !RESERVED_NAMES.includes(name);
}

function once() {
  return {
    requestOptions: {
      customHeaders: { "x-ms-client-request-id": eventId.getStore() },
    },
  };
}

const app = express();
app.use((request, _response, next) => {
  const id = `${request.get("ce-connectionId")}/${request.get("ce-id")}`;
  eventId.run(id, next);
});
app.use(handler.path, requireToken(HOOK_TOKEN), handler.getMiddleware());

/**
 * Issues a client URL. A real application would authenticate the user here;
 * this example trusts the given name.
 */
app.post("/negotiate", async (request, response) => {
  const { name = "", room = "lobby" } = request.query;
  const { url } = await gateway.getClientAccessToken({ userId: `${name}` });
  const clientUrl = new URL(url);
  clientUrl.searchParams.set("room", `${room}`);
  response.set("Cache-Control", "no-store");
  response.json({ url: clientUrl });
});

const server = app.listen(PORT, "127.0.0.1", () => {
  console.log(
    `the chat server is ready on http://127.0.0.1:${server.address().port}`,
  );
});
