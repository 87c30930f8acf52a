/**
 * An event handler for any hub, which records what it gets.
 */
import { once } from "node:events";
import http from "node:http";

/**
 * Starts a handler that allows every gateway, and answers events with its `status`, which a test can change.
 * `events` has the path of each event.
 */
export async function recordingHandler(t) {
  const handler = { status: 204, events: [] };
  const server = http.createServer((request, response) => {
    request.resume();
    if (request.method === "OPTIONS") {
      response.writeHead(200, { "WebHook-Allowed-Origin": "*" }).end();
      return;
    }
    handler.events.push(request.url);
    response.writeHead(handler.status).end();
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  t.after(() => server.close().closeAllConnections());
  handler.origin = `http://127.0.0.1:${server.address().port}`;
  return handler;
}
