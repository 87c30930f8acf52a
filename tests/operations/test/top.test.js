/**
 * `oncewire top`, in a pipe and in a real terminal.
 */
import assert from "node:assert/strict";
import path from "node:path";
import { test } from "node:test";

import { binary } from "../../sdk/js/support/processes.js";
import { until } from "../../sdk/js/support/waiting.js";
import { ADMIN_KEY, AdminGateway, HOSTILE, publish } from "../support/admin.js";
import { Daemon, needs, run, temporaryFolder } from "../support/programs.js";

const top = (args, key = ADMIN_KEY) => run(binary("oncewire"), ["top", ...args], { env: { ONCEWIRE_ADMIN_KEY: key }, check: false });

test("without a terminal, top prints once and emits no control characters from names", async (t) => {
  const gateway = await AdminGateway.start(t, { toml: "outbox_messages_max = 10" });
  const ada = await gateway.client("ada\u202e", ["lobby", HOSTILE, "\x1b[2J\x9b\n"]);
  await gateway.client("zoe", [], "other");
  await publish(ada, "lobby", 3);
  const { code, stdout } = await top(["--url", `${gateway.admin}/admin/`, "--hub", "chat"]);
  assert.equal(code, 0);
  assert.match(stdout, new RegExp(String.raw`^ada\\u202e +chat +connected +3 +30.0% +${ada.id}$`, "m"));
  assert.ok(stdout.includes(String.raw`\u001b[2J\u009b`), stdout);
  assert.doesNotMatch(stdout, /zoe|(?!\n)[\p{Cc}\p{Cf}]/u);
});

test("top's error messages say how to fix the problem", async (t) => {
  const [gateway, off] = [await AdminGateway.start(t), await AdminGateway.start(t, { key: null })];
  for (const [url, key, code, said] of [
    [gateway.admin, "", 2, /set ONCEWIRE_ADMIN_KEY/],
    [gateway.admin, "{file:/nowhere}", 2, /\/nowhere/],
    [gateway.endpoint, ADMIN_KEY, 1, /address of admin_listen/],
    [off.admin, ADMIN_KEY, 1, /Set admin_key/],
    ["http://127.0.0.1:1", ADMIN_KEY, 1, /Start the gateway/],
  ]) {
    const ended = await top(["--url", url], key);
    assert.match(ended.stderr, said);
    assert.equal(ended.code, code, url);
  }
});

test("in a terminal, top updates live and restores the terminal however it exits", needs("tmux"), async (t) => {
  const gateway = await AdminGateway.start(t);
  const server = ["-u", "-f", "/dev/null", "-S", path.join(await temporaryFolder(t), "tmux")];
  const daemon = new Daemon(t, "tmux", [...server, "-D"]);
  await daemon.until("its socket", async () => (await run("tmux", [...server, "-N", "list-sessions"], { check: false })).code === 0);
  const tmux = async (...args) => (await run("tmux", [...server, ...args])).stdout;
  const shows = (pattern) => until(`a screen like ${pattern}`, async () => pattern.exec(await tmux("capture-pane", "-p")));
  const ends = {
    q: async () => {
      await gateway.client("ada", ["lobby"]);
      await shows(/^ada +chat +connected[^]*^lobby/m);
      await tmux("send-keys", "g");
      await shows(/Messages out.*\n\nGROUPS \(1\)/);
      await tmux("resize-window", "-x", "3", "-y", "2");
      await shows(/^onc\n\[o\]/);
      await tmux("resize-window", "-x", "80", "-y", "24");
      await shows(/\[q\]uit/);
      await tmux("send-keys", "q");
    },
    SIGTERM: async () => process.kill(Number(/process (\d+)/.exec(await tmux("capture-pane", "-pa"))[1]), "SIGTERM"),
    "Ctrl-C": async () => {
      await gateway.daemon.stop();
      await shows(/Out of date/);
      await tmux("send-keys", "C-c");
    },
  };
  const script = `modes=$(stty -g); sh -c 'echo process $$; exec "$@"' sh "$@"; echo "code $? $([ "$(stty -g)" = "$modes" ] && echo restored)"; read _`;
  for (const [name, end] of Object.entries(ends)) {
    await tmux("new-session", "-d", "sh", "-c", script, "sh", binary("oncewire"), "top", "--url", gateway.admin, "--config", gateway.config);
    await shows(/\[q\]uit/);
    await end();
    assert.equal((await shows(/code \d.*/))[0], "code 0 restored", name);
    assert.equal(await tmux("display-message", "-p", "#{alternate_on} #{cursor_flag} #{wrap_flag}"), "0 1 1\n", name);
    await tmux("kill-session");
  }
});
