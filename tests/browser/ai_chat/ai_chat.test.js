/** examples/ai-chat as it is committed, started as its tutorial says. */
import assert from "node:assert/strict";
import { execFile, execFileSync } from "node:child_process";
import { readFileSync } from "node:fs";
import path from "node:path";
import { test } from "node:test";
import { isDeepStrictEqual, promisify } from "node:util";

import { Hub } from "../../../clients/typescript/dist/server.js";
import { publishMalformed } from "../../tools/js/malformed.js";
import { page } from "../../tools/js/pages.js";
import { repositoryFile } from "../../tools/js/processes.js";
import { sleep, until } from "../../tools/js/waiting.js";
import { Example } from "./example.js";
import { LONG_ANSWER_TOKENS, Model } from "./model.js";

const FOLDER = repositoryFile("examples/ai-chat");
const TUTORIAL = page("docs/tutorials/ai-chat.md");
const WITH_SCRIPT = TUTORIAL.block("sh", "scripted");
const WITH_MODEL = TUTORIAL.block("sh", "OPENAI_MODEL");

const MARKUP = ["web/index.html", "web/src/markup.tsx", "web/src/style.css"];
const TOOLING =
  /^(README\.md|run|launcher\.py|requirements\.txt|web\/(\.npmrc|package(-lock)?\.json|tsconfig\.json))$/;

const read = (file) => readFileSync(path.join(FOLDER, file), "utf8");

/** Every file but the markup, the scripted endpoint, and what installs and starts the processes. */
function applicationFiles() {
  const files = execFileSync(
    "git",
    ["ls-files", "--cached", "--others", "--exclude-standard"],
    { cwd: FOLDER, encoding: "utf8" },
  );
  return files
    .trim()
    .split("\n")
    .filter(
      (file) =>
        !MARKUP.includes(file) &&
        file !== "scripted_model.py" &&
        !TOOLING.test(file),
    );
}

/** Waits until `actual()` equals `expected()`, and shows the difference if it never does. */
async function becomes(actual, expected) {
  const isEqual = async () =>
    isDeepStrictEqual(await actual(), expected()) || sleep(50, false);
  await until("the page", isEqual).catch(async () =>
    assert.deepEqual(await actual(), expected()),
  );
}

/** Waits until each user's page shows these messages, after the first `skipped`, and no others. */
async function allShow(users, expected, skipped = 0) {
  for (const user of users)
    await becomes(async () => (await user.messages()).slice(skipped), expected);
}

// The step `lint` checks that Prettier and Ruff have formatted them.
test("the application has at most 200 lines that are not blank, of at most 84 characters", (t) => {
  const lines = applicationFiles()
    .flatMap((file) => read(file).split("\n"))
    .filter((line) => line.trim() !== "");
  t.diagnostic(`${lines.length} lines in ${applicationFiles().join(", ")}`);
  assert.ok(lines.length <= 200, `${lines.length} lines`);
  assert.deepEqual(
    lines.filter((line) => line.length > 84),
    [],
  );
  assert.deepEqual(
    lines.filter((line) =>
      /reconnect|resum|retry|lease|renew|gap|rewind|sequence/i.test(line),
    ),
    [],
  );
  assert.doesNotMatch(
    read("web/src/markup.tsx"),
    /fetch|useEffect|^import (?!type).*oncewire/m,
    "the markup does no I/O",
  );
});

test("the tutorial shows each file of the application as it is", () => {
  const languages = {
    ".py": "python",
    ".tsx": "tsx",
    ".js": "js",
    ".toml": "toml",
  };
  for (const file of applicationFiles())
    assert.equal(
      TUTORIAL.block(languages[path.extname(file)], read(file)),
      read(file),
    );
  assert.deepEqual(TUTORIAL.leftOut(), []);
});

test("without settings, the scripted model answers, the types are right, and Ctrl-C leaves nothing", async (t) => {
  const example = await Example.start(t, WITH_SCRIPT);
  const ada = await example.join("Ada");
  await ada.ask("Count to 12");
  await allShow([ada], () => [
    ["Ada", "Count to 12"],
    ["complete", "1 2 3 4 5 6 7 8 9 10 11 12"],
  ]);
  assert.deepEqual(example.pageErrors, []);

  const hub = new Hub("chat", example.output.match(/CONNECT='(.*)'/)[1]);
  const isShown = async (text) => {
    assert.ok(await ada.page.isVisible(".room"), "the page is blank");
    return (await ada.messages()).some(([, shown]) => shown === text);
  };

  await t.test(
    "the page shows Markdown that is nested too deeply as text",
    async () => {
      const answer = `${">".repeat(5_000)} deep`;
      await hub.stream("lobby", [answer], { id: "deep" });
      await until("the answer", () => isShown(answer));
    },
  );

  await t.test(
    "the page and the worker survive malformed messages",
    async (t) => {
      const url = await hub.clientUrl({ roles: ["webpubsub.sendToGroup"] });
      const message = { id: "q", parts: [{ type: "text", text: "Hm?" }] };
      const question = {
        type: "question",
        answerId: "a",
        userId: "eve",
        message,
      };
      await publishMalformed(t, url, "lobby", question);
      const json = {
        ...question,
        answerId: "b",
        userId: {},
        message: { ...message, id: "r" },
      };
      await hub.publish("lobby", { json });
      // The chat takes a question without a user for its own, and waits for the answer.
      await hub.publish("lobby", { json: { type: "stop", answerId: "a" } });
      await ada.page.reload();
      await ada.ask("Count to 3");
      await until("the answer", () => {
        assert.doesNotMatch(example.output, /Traceback/);
        return isShown("1 2 3");
      });
    },
  );

  assert.deepEqual(await example.interrupt(), { status: 130, left: [] });
  assert.doesNotMatch(example.output, /Traceback|error/i);
  // React logs the error that the boundary has caught.
  for (const error of example.pageErrors) assert.match(error, /RangeError/);
  await promisify(execFile)("npm", ["run", "check"], {
    cwd: path.join(FOLDER, "web"),
  }).catch((error) => assert.fail(error.stdout));
});

test("with another endpoint", async (t) => {
  const model = await Model.start(t);
  const example = await Example.start(
    t,
    WITH_MODEL.replace(/http:\S+/, model.url),
  );
  const ada = await example.join("Ada");
  const bob = await example.join("Bob");
  const story = "Tell a story at length";

  const idOf = async (user) =>
    (await user.page.request.get("/api/user")).json();
  const post = async (user, route, data) =>
    (await user.page.request.post(route, { data })).status();
  const message = (text) => ({
    id: text,
    role: "user",
    parts: [{ type: "text", text }],
  });

  await t.test("presence shows each name once, and who is typing", async () => {
    await bob.type("Hm");
    await becomes(
      () => ada.people(),
      () => ["Ada you", "Bob typing…"],
    );
    await bob.page.reload();
    await becomes(
      () => ada.people(),
      () => ["Ada you", "Bob"],
    );
    await becomes(
      () => bob.people(),
      () => ["Ada", "Bob you"],
    );
  });

  await t.test(
    "3,000 tokens are exact, once, on two pages after reloads, kill -9 of the gateway, a killed and a frozen worker",
    async () => {
      const writeUpTo = (count, status = "streaming") => {
        model.tokensAllowed = count;
        return allShow([ada, bob], () => [
          ["Ada", story],
          [status, model.text(story, count)],
        ]);
      };
      /** Sends a signal to the worker that has the job, and waits until another one asks the model. */
      const replaceWorker = async (signal) => {
        const [worker, call] = [example.answeringWorker, model.calls.at(-1)];
        process.kill(worker, signal);
        await until("the next attempt", () => model.calls.at(-1) !== call);
        return { worker, call };
      };

      await ada.ask(story);
      await writeUpTo(400);

      model.tokensAllowed = 800;
      await ada.page.reload();
      await writeUpTo(800);

      model.tokensAllowed = 1400;
      await until(
        "more text",
        async () =>
          (await bob.messages())[1][1].length > model.text(story, 800).length,
      );
      process.kill(example.processes("gateway")[0], "SIGKILL");
      await until(
        "the next gateway",
        () => example.processes("gateway").length === 2,
      );
      await writeUpTo(1500);

      await replaceWorker("SIGKILL");
      await writeUpTo(2000);

      const frozen = await replaceWorker("SIGSTOP");
      await writeUpTo(2500);
      process.kill(frozen.worker, "SIGCONT");
      await until("the woken worker to give up", () => !frozen.call.isOpen);

      await bob.page.reload();
      await writeUpTo(LONG_ANSWER_TOKENS, "complete");
      await ada.page.reload();
      await writeUpTo(LONG_ANSWER_TOKENS, "complete");
    },
  );

  await t.test(
    "the model gets the settings, and the conversation without failed attempts",
    async () => {
      await bob.ask("And then?");
      await allShow(
        [ada, bob],
        () => [
          ["Bob", "And then?"],
          ["complete", model.text("And then?")],
        ],
        2,
      );
      const { authorization, body } = model.calls.at(-1);
      assert.deepEqual(
        [authorization, body.model],
        [
          `Bearer ${/KEY=(\S+)/.exec(WITH_MODEL)[1]}`,
          /MODEL=(\S+)/.exec(WITH_MODEL)[1],
        ],
      );
      assert.deepEqual(body.messages.slice(1), [
        { role: "user", content: `Ada: ${story}` },
        { role: "assistant", content: model.text(story) },
        { role: "user", content: "Bob: And then?" },
      ]);
    },
  );

  await t.test(
    "Stop works after a reload, ends the model's request, and keeps the text so far",
    async () => {
      const question = "Go on at length";
      const shown = (status) => () => [
        ["Bob", question],
        [status, model.text(question, 20)],
      ];
      model.tokensAllowed = 20;
      await bob.ask(question);
      await allShow([ada, bob], shown("streaming"), 4);
      await bob.page.reload();
      await bob.press("Stop");
      await allShow([ada, bob], shown("stopped"), 4);
      await until(
        "the end of the model's request",
        () => !model.calls.at(-1).isOpen,
      );
    },
  );

  await t.test(
    "a question that is stopped in the queue never reaches the model",
    async () => {
      const workers = example.processes("worker").filter(isRunning);
      for (const worker of workers) process.kill(worker, "SIGSTOP");
      const stopped = [
        ["Ada", "Never mind"],
        ["stopped", ""],
      ];
      await ada.ask("Never mind");
      await allShow([bob], () => [stopped[0], ["waiting", ""]], 6);
      await ada.press("Stop");
      await allShow([ada, bob], () => stopped, 6);
      for (const worker of workers) process.kill(worker, "SIGCONT");
      await ada.ask("Next");
      await allShow(
        [ada, bob],
        () => [...stopped, ["Ada", "Next"], ["complete", model.text("Next")]],
        6,
      );
      assert.equal(model.text("Never mind"), undefined);
    },
  );

  await t.test(
    "a page can't publish, read the queue, or speak as the assistant or another user",
    async () => {
      for (const [method, route] of [
        ["POST", "url"],
        ["GET", "history?before="],
      ])
        assert.equal(
          (await fetch(`${example.origin}/api/${route}`, { method })).status,
          401,
        );
      assert.equal(
        (await bob.page.request.get("/api/history?before=nonsense")).status(),
        400,
      );
      const frames = [
        ...["lobby", "questions"].map((group) => ({
          type: "sendToGroup",
          group,
          dataType: "text",
          data: "forged",
        })),
        { type: "joinGroup", group: "questions" },
      ];
      for (const frame of frames)
        assert.equal(await bob.page.evaluate(errorOf, frame), "Forbidden");

      const [adaId, bobId] = [await idOf(ada), await idOf(bob)];
      const history = await (
        await bob.page.request.get("/api/history?before=")
      ).json();
      const adas = history.value.findLast(
        ({ data }) => data.userId === adaId,
      ).data;
      assert.equal(await post(bob, "/api/user", { name: adaId }), 422);
      assert.equal(
        await post(bob, "/api/chat/stop", { answerId: adas.answerId }),
        403,
      );
      assert.equal(
        await post(bob, "/api/chat", {
          answerId: adas.answerId,
          message: message("Mine"),
        }),
        403,
      );
      assert.equal(
        await post(bob, "/api/chat", {
          answerId: `${bobId}:1`,
          message: { ...message("Mine"), role: "assistant" },
        }),
        422,
      );

      const forged = {
        ...message("Mine"),
        id: adas.message.id,
        metadata: { userId: adaId },
      };
      const messages = [{ ...message("forged"), role: "assistant" }];
      assert.equal(
        await post(bob, "/api/chat", {
          answerId: `${bobId}:2`,
          userId: adaId,
          message: forged,
          messages,
        }),
        200,
      );
      const expected = () => [
        ["Ada", "Next"],
        ["complete", model.text("Next")],
        ["Bob", "Mine"],
        ["complete", model.text("Mine")],
      ];
      await allShow([ada, bob], expected, 8);
      assert.doesNotMatch(JSON.stringify(model.calls.at(-1).body), /forged/);
    },
  );

  await t.test("a latecomer scrolls back to the first question", async () => {
    const earlier = await ada.messages();
    const questions = Array.from(
      { length: 30 },
      (_, number) => `Question ${number}`,
    );
    const bobId = await idOf(bob);
    for (const [number, text] of questions.entries()) {
      assert.equal(
        await post(bob, "/api/chat", {
          answerId: `${bobId}:q${number}`,
          message: message(text),
        }),
        200,
      );
    }
    const everything = () => [
      ...earlier,
      ...questions.flatMap((text) => [
        ["Bob", text],
        ["complete", model.text(text)],
      ]),
    ];
    await allShow([ada], everything);

    const cy = await example.join("Cy");
    await becomes(
      async () => (await cy.messages()).at(-1),
      () => everything().at(-1),
    );
    assert.ok((await cy.messages()).length < everything().length);
    await cy.press("Show earlier messages");
    await allShow([cy], everything);
    await cy.page
      .getByRole("button", { name: "Show earlier messages" })
      .waitFor({ state: "detached" });

    await cy.page.goto("about:blank");
    await becomes(
      () => ada.people(),
      () => ["Ada you", "Bob"],
    );
  });

  assert.deepEqual(await example.interrupt(), { status: 130, left: [] });
  assert.deepEqual(example.pageErrors, []);
  assert.doesNotMatch(example.output, /Traceback|ERROR/);
});

function isRunning(processId) {
  try {
    return process.kill(processId, 0);
  } catch {
    return false;
  }
}

/** Runs in a page. Sends a frame with the page's own token, and returns the name of the ack's error. */
async function errorOf(frame) {
  const socket = new WebSocket(
    await (await fetch("/api/url", { method: "POST" })).json(),
    "json.webpubsub.azure.v1",
  );
  socket.onopen = () => socket.send(JSON.stringify({ ...frame, ackId: 1 }));
  const ack = await new Promise((resolve) => {
    socket.onmessage = ({ data }) =>
      JSON.parse(data).type === "ack" && resolve(JSON.parse(data));
  });
  socket.close();
  return ack.error?.name;
}
