/**
 * A worker that answers jobs under their leases: `node worker_process.js rest|websocket PARTS_MAX ENDPOINT...`.
 *
 * Once in each answer, with parts stored and more on their way, it prints `writing` and holds back the end until it reads
 * a line. That is when the campaign kills or freezes it. It prints `complete` if the gateway says so.
 */
import assert from "node:assert/strict";
import { randomInt } from "node:crypto";
import { EventEmitter, on, once } from "node:events";
import readline from "node:readline";

import { groupOf, partOf, sizeOf } from "./answers.js";
import { call, rest, Session, SUBSCRIPTION } from "./connections.js";

const [transport, partsMax, ...endpoints] = process.argv.slice(2);
const BATCH_MAX = Math.ceil(partsMax / 8);

const input = readline
  .createInterface({ input: process.stdin })
  .on("close", () => process.exit());
const tell = (line) => console.log(JSON.stringify(line));

/** `write(from, parts, end)` resolves to true once they are stored, and to false if the lease has ended. */
async function answer(job, attempt, write) {
  const size = sizeOf(job, Number(partsMax));
  let from = 1;
  const writeBatch = (mayEnd) => {
    const parts = [];
    const first = from;
    const last = Math.min(size, from + randomInt(BATCH_MAX));
    while (from <= last)
      parts.push({ dataType: "text", data: partOf(job, attempt, from++) });
    return write(first, parts, mayEnd && last === size);
  };
  const pause = randomInt(size) + 1;
  while (from <= pause) {
    if (!(await writeBatch(false))) return;
  }
  const stored = writeBatch(false);
  tell({ event: "writing", job, attempt });
  await once(input, "line");
  if (!(await stored)) return;
  do {
    if (!(await writeBatch(true))) return;
  } while (from <= size);
  tell({ event: "complete", job, attempt });
}

async function workOverRest() {
  for (;;) {
    const { value } = await call(
      endpoints,
      "POST",
      `subscriptions/${SUBSCRIPTION}/:pull`,
    );
    for (const { data: job, delivery } of value) {
      await answer(job, delivery.attempt, async (from, parts, end) => {
        const request = {
          from,
          parts,
          end,
          subscription: SUBSCRIPTION,
          delivery: delivery.id,
        };
        const { status, body } = await rest(
          endpoints,
          "POST",
          `groups/${groupOf(job)}/streams/${job}/:append`,
          request,
        );
        if (
          status === 409 &&
          (body.code === "Error.Delivery.Stale" || body.error?.name === "Stale")
        )
          return false;
        assert.deepEqual(
          { status, body },
          { status: 200, body: { expected: from + parts.length } },
        );
        return true;
      });
    }
  }
}

async function workOverWebSocket() {
  const events = new EventEmitter();
  const deliveries = on(events, "delivery");
  /** The stream whose start has been acknowledged. Frames for its id before that belong to an earlier attempt. */
  let stream;
  const onFrame = (frame) => {
    if (frame.delivery) return void events.emit("delivery", frame);
    if (!stream || frame.streamId !== stream.streamId) return;
    assert.notEqual(
      frame.type,
      "streamNack",
      `no part was skipped: ${JSON.stringify(frame)}`,
    );
    if (frame.type === "streamClosed")
      stream.end ??= frame.error?.name ?? "complete";
    else
      stream.unconfirmed = stream.unconfirmed.filter(
        (sent) => !(sent.streamSequenceId < frame.expectedSequenceId),
      );
    events.emit("progress");
  };
  const onSocket = () => {
    session.request({ type: "subscribe", subscription: SUBSCRIPTION }, (ack) =>
      assert.ok(ack.success, JSON.stringify(ack)),
    );
    if (stream && !stream.end) session.send(...stream.unconfirmed);
  };
  const session = new Session(endpoints, {
    claims: { role: ["oncewire.subscribe", "webpubsub.sendToGroup"] },
    onFrame,
    onSocket,
  });

  for await (const [{ data: job, delivery }] of deliveries) {
    const streamId = `${job}`;
    stream = undefined;
    const start = {
      type: "sendToGroup",
      group: groupOf(job),
      stream: { streamId, subscription: SUBSCRIPTION, delivery: delivery.id },
    };
    session.request(start, (ack) => {
      stream = {
        streamId,
        unconfirmed: [],
        end: ack.success ? undefined : ack.error.name,
      };
      events.emit("progress");
    });
    await once(events, "progress");
    await answer(job, delivery.attempt, async (from, parts, end) => {
      stream.unconfirmed = parts.map((part, index) => ({
        type: "streamData",
        streamId,
        streamSequenceId: from + index,
        ...part,
      }));
      if (end) stream.unconfirmed.push({ type: "streamEnd", streamId });
      if (!stream.end) session.send(...stream.unconfirmed);
      while (!stream.end && stream.unconfirmed.length > 0)
        await once(events, "progress");
      if (stream.end === "Stale") return false;
      assert.equal(
        stream.end,
        end ? "complete" : undefined,
        `the end of job ${job}, attempt ${delivery.attempt}`,
      );
      return true;
    });
  }
}

await (transport === "rest" ? workOverRest() : workOverWebSocket());
