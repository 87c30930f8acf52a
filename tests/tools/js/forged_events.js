/**
 * Events that a stranger sends straight to an event handler.
 */
import assert from "node:assert/strict";

const FORGED_HEADERS = {
  "content-type": "text/plain",
  "webhook-request-origin": "127.0.0.1",
  "ce-awpsversion": "1.0",
  "ce-specversion": "1.0",
  "ce-type": "azure.webpubsub.user.say",
  "ce-eventName": "say",
  "ce-hub": "chat",
  "ce-id": "1",
  "ce-connectionId": "forged",
  "ce-userId": "admin",
  "ce-connectionState": btoa(JSON.stringify({ room: "lobby", said: 0 })),
};

/** Expects 401 from the handler at `url` for a user event with anything but `Bearer ${token}`. */
export async function assertRefusesForgeries(url, token) {
  const wrongValues = [
    undefined,
    "Bearer",
    "Bearer undefined",
    `Bearer ${token.slice(0, -1)}`,
    `Bearer ${token.slice(0, -1)}?`,
    `Bearer ${token}x`,
    token,
  ];
  for (const authorization of wrongValues) {
    const headers = { ...FORGED_HEADERS };
    if (authorization) headers.authorization = authorization;
    const response = await fetch(url, {
      method: "POST",
      headers,
      body: "forged",
    });
    assert.equal(response.status, 401, `${url} with ${authorization}`);
  }
}
