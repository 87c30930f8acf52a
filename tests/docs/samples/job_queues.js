/**
 * The samples of the guides to job queues.
 */
import assert from "node:assert/strict";
import { test } from "node:test";

import { page } from "../../tools/js/pages.js";
import { dev } from "../../tools/js/reader.js";
import { until, within } from "../../tools/js/waiting.js";
import { withOurClients } from "./setup.js";

test("the samples for durable subscriptions do what the page says", async (t) => {
  const [{ reader }, guide] = [
    await withOurClients(t),
    page("docs/guides/subscriptions.md"),
  ];
  await reader.paste("worker.py", guide.block("python", "resize"));
  await reader.run(guide.block("sh", "create resize")).done();
  const worker = reader.run(guide.block("sh", "worker.py"));
  await until("the dead letter", async () =>
    (await reader.run("oncewire subscription show resize --json").done()).some(
      (line) => /"dead": ?1/.test(line),
    ),
  );
  assert.deepEqual(worker.lines, guide.block("text").trim().split("\n"));
  const replay = await reader
    .run(guide.block("sh", "subscription replay"))
    .done();
  assert.match(replay.at(-2), /not an image +jobs.images +"notes.txt"/);
  assert.equal(replay.at(-1), "replayed dead letters: 1");
  await until("two new attempts", () => worker.lines.length === 5);
  assert.deepEqual(worker.lines.slice(3), worker.lines.slice(1, 3));
  assert.deepEqual(
    await reader.run("oncewire listen thumbnails --rewind 10 --count 1").done(),
    ["small-cat.png"],
  );
});

test("the samples for ordered, delayed and rate-limited jobs do what the page says", async (t) => {
  const [{ reader, env }, guide] = [
    await withOurClients(t),
    page("docs/guides/subscriptions.md"),
  ];
  const show = async (name) =>
    JSON.parse(
      await reader.run(`oncewire subscription show ${name} --json`).done(),
    );
  const timing = page("docs/guides/job-timing.md");
  await reader.run(timing.block("sh", "create summarize")).done();
  assert.equal((await show("summarize")).deliveriesPerSecond, 9);
  await reader.run(timing.block("sh", "create unpaid")).done();
  await reader.paste("events.py", guide.block("python", "ordered"));
  const worker = reader.run("python events.py", { env });
  // Two threads that print at once can share a line.
  const eventsOf = (order) =>
    worker.lines
      .join()
      .match(new RegExp(`(?<=order.${order} )(placed|paid|shipped)`, "g"));
  for (const order of [1, 2]) {
    await until("an order's events", () => eventsOf(order)?.length === 3);
    assert.deepEqual(eventsOf(order), ["placed", "paid", "shipped"]);
  }
  assert.equal((await show("events")).ordered, true);
  const { delaySeconds, waiting } = await show("unpaid");
  assert.deepEqual([delaySeconds, waiting], [900, 6]);
});

test("the sample for scheduled jobs runs a job that is due, and puts off a later one", async (t) => {
  const { reader, env } = await withOurClients(t);
  const guide = page("docs/guides/job-timing.md");
  await reader.paste("reminders.py", guide.block("python", "job.release"));
  const worker = reader.run("python reminders.py", { env });
  await worker.printed(/^tea is ready$/);

  // Further away than one release can delay a job.
  const due = Date.now() / 1000 + 2 * 86400;
  const job = JSON.stringify({ text: "too early", due });
  await reader.run(`oncewire send reminders --type json '${job}'`).done();
  await until("the release", async () => {
    const status = await reader
      .run("oncewire subscription show reminders --json")
      .done();
    return JSON.parse(status).delayed === 1;
  });
  assert.deepEqual(worker.lines, ["tea is ready"]);
  // A refused release would have been logged as a failed attempt.
  assert.deepEqual(worker.errors, []);
});

test("two replicas of the sample for a repeated job queue each tick once", async (t) => {
  const { reader, env } = await withOurClients(t);
  const guide = page("docs/guides/job-timing.md");
  await reader.paste("ticks.py", guide.block("python", "PERIOD_SECONDS"));
  const replicas = [1, 2].map(() => reader.run("python ticks.py", { env }));
  const duplicates = () =>
    replicas
      .flatMap(({ lines }) => lines)
      .filter((line) => line.endsWith("duplicate"));
  await until("two ticks from both replicas", () => duplicates().length >= 2);
  const shared = duplicates().map((line) => parseInt(line));
  const waiting = await reader
    .run("oncewire subscription messages cleanup --state waiting")
    .done();
  for (const tick of shared) {
    const jobs = waiting.filter((line) => line.includes(`${tick}}`));
    assert.equal(jobs.length, 1, waiting.join("\n"));
  }
});

test("the sample for a repeated job outlasts an outage that its publish does not", async (t) => {
  const { reader, gateway, env } = await withOurClients(t);
  const sample = page("docs/guides/job-timing.md")
    .block("python", "PERIOD_SECONDS")
    .replace(
      "while True:",
      'hub = Hub("chat", retry_seconds=0)\nprint("ready")\n$&',
    );
  await reader.paste("ticks.py", sample);
  const ticks = reader.run("python ticks.py", { env });
  await ticks.printed(/^ready$/);
  gateway.stop();
  await within("its end", gateway.ended);
  await ticks.printed(/^\d+ failed/);
  ticks.lines.length = 0;
  await dev(reader);
  await ticks.printed(/^\d+ queued$/);
});

test("the sample's trace continues in its worker", async (t) => {
  const { reader, env } = await withOurClients(t);
  const guide = page("docs/operations/traces.md");
  // A web framework's instrumentation does this for a request with these headers.
  const request = `from opentelemetry import context, propagate
context.attach(propagate.extract({
    "traceparent": "00-${"1".repeat(32)}-${"2".repeat(16)}-01",
    "tracestate": "a=1,b=2",
    "baggage": "a=1,b=2",
}))
`;
  await reader.paste("shop.py", request + guide.block("python"));
  const shop = reader.run("python shop.py", { env });
  await shop.printed(/^worker/);
  assert.match(shop.lines.join(), /^publisher (?!0{32})(\w{32}),worker \1$/);
});
