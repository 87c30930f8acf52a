"""The programs that are timed. Each runs a round between `start` and `finish`."""

import json
import os
import queue
import subprocess
import sys
import threading
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from cases import HISTORY_LENGTH, Side
from servers import GROUP, Centrifugo, Command, Gateway, Redis, Server, tally
from system import (
    HERE,
    PACKAGES,
    ROOT,
    Failed,
    cpu_seconds,
    find_chromium,
    process,
    until,
)


class Program:
    def __init__(self, side: Side, server: Server) -> None:
        self.side = side
        self.server = server
        self.scene = server.scene
        self.pid = server.process.pid
        self.count = 0
        # What a driver has recorded in its last round: `Trace` in driver.js.
        self.trace: dict[str, Any] = {}

    def start(self, count: int) -> None:
        self.count = count

    def finish(self) -> int:
        """Waits for the end of the round, and returns how many calls have failed."""
        raise NotImplementedError

    def cpu_seconds(self) -> float:
        return cpu_seconds(self.pid)


class Rest(Program):
    """The runner makes the requests, and the server's CPU time counts."""

    def finish(self) -> int:
        server, scene = self.server, self.scene
        assert isinstance(server, Gateway | Centrifugo)
        for length in scene.bursts(self.count, scene.case.at_once):
            if self.side.operation == "publish":
                server.publish(length)
            elif self.side.operation == "history":
                if server.history() != [scene.data] * HISTORY_LENGTH:
                    raise Failed("history lacks messages")
            elif server.presence() != scene.case.readers:
                raise Failed("presence lacks members")
        return 0


class Send(Program):
    """Each round is one run of the command, whose input is a file."""

    def __init__(self, side: Side, server: Server) -> None:
        super().__init__(side, server)
        self._cpu_seconds = 0.0
        if isinstance(server, Redis):
            self._command = [*server.cli, "--pipe"]
            line = server.encode(f"XADD {GROUP} * data", self.scene.text)
        else:
            self._command = [self.scene.gateway, "send", GROUP, connect_flag(server)]
            line = self.scene.text + b"\n"
        self._input = self.scene.folder / f"{side.server}.input"
        self._input.write_bytes(line * self.scene.case.count)

    def finish(self) -> int:
        with (
            self._input.open() as lines,
            process(*self._command, stdin=lines, stdout=subprocess.DEVNULL) as child,
        ):
            _, status, usage = os.wait4(child.pid, 0)
        if status != 0:
            raise Failed("the command has failed")
        self._cpu_seconds += usage.ru_utime + usage.ru_stime
        return 0

    def cpu_seconds(self) -> float:
        return self._cpu_seconds


class Listen(Program):
    def __init__(self, side: Side, server: Server) -> None:
        super().__init__(side, server)
        if isinstance(server, Redis):
            command = [*server.cli, "subscribe", GROUP]
        else:
            command = [self.scene.gateway, "listen", GROUP, connect_flag(server)]
        started = process(*command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        child = self.scene.stack.enter_context(started)
        assert child.stdout
        messages = (json.loads(line) for line in child.stdout if line[:1] == b"{")
        self._printed = tally(self.scene, messages)
        self._expected = 0
        self.pid = child.pid

    def finish(self) -> int:
        self._expected += self.count
        until(lambda: self._printed() == self._expected, "all messages are printed")
        return 0


def connect_flag(server: Server) -> str:
    assert isinstance(server, Gateway)
    return f"--connect={server.connection_string}"


class Driver(Program):
    """An application in JavaScript or Python, which asks for its orders over HTTP,
    because a browser can do that too.

    The first order is the task, and each later one is the count of a round. The driver's
    next request reports the result.
    """

    def __init__(self, side: Side, server: Server) -> None:
        super().__init__(side, server)
        self._orders = queue.SimpleQueue[Any]()
        self._results = queue.SimpleQueue[Any]()
        self._page = b""
        command = self._command(self._serve())
        # Chromium complains of each desktop service that it misses.
        log = subprocess.DEVNULL if side.program == "chromium" else sys.stderr
        started = process(*command, cwd=self.scene.folder, stdout=log, stderr=log)
        self._child = self.scene.stack.enter_context(started)
        self.pid = self._child.pid
        self.finish()
        case = self.scene.case
        task: dict[str, Any]
        task = {"operation": side.operation, "group": GROUP, "data": self.scene.data}
        task |= {"atOnce": case.at_once, "transport": case.transport}
        self._orders.put(task | server.access())
        self.finish()

    def _serve(self) -> str:
        driver = self

        class Handler(BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                self.answer(driver._page)

            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"]))
                driver._results.put(json.loads(body))
                self.answer(json.dumps(driver._orders.get()).encode())

            def answer(self, body: bytes) -> None:
                # The last order only ends this thread, after the driver was killed.
                with suppress(ConnectionError):
                    self.send_response_only(200)
                    self.send_header("Content-Type", "text/html; charset=utf-8")
                    self.end_headers()
                    self.wfile.write(body)

        stack = self.scene.stack
        listener = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        threading.Thread(target=listener.serve_forever, args=[0.05]).start()
        stack.callback(listener.shutdown)
        stack.callback(self._orders.put, None)
        return f"http://127.0.0.1:{listener.server_port}/"

    def _command(self, url: str) -> Command:
        is_ours = isinstance(self.server, Gateway)
        name = "ours" if is_ours else "peers"
        if self.side.program == "python":
            python = sys.executable if is_ours else PACKAGES / "venv/bin/python"
            return [python, HERE / f"{name}.py", url]
        # The copies in the folder above find the client and the peers' packages.
        scripts = self.scene.folder.parent
        if self.side.program == "node":
            return ["node", scripts / f"{name}_node.js", url]
        bundle = f'import * as operations from "./{name}.js";'
        bundle += 'import { drive } from "./driver.js"; drive("/", operations);'
        esbuild = ROOT / "clients/typescript/node_modules/.bin/esbuild"
        script = subprocess.check_output(
            [esbuild, "--bundle", "--format=esm"], input=bundle.encode(), cwd=scripts
        )
        self._page = b'<script type="module">%s</script>' % script
        chromium = find_chromium()
        if not chromium:
            raise Failed("Chromium is not installed")
        flags = ["--headless", "--disable-gpu", "--no-first-run"]
        flags += ["--disable-background-networking", "--disable-component-update"]
        flags.append(f"--user-data-dir={name}-profile")
        if os.geteuid() == 0:
            flags.append("--no-sandbox")
        return [chromium, *flags, url]

    def start(self, count: int) -> None:
        self._orders.put(count)

    def finish(self) -> int:
        until(self._has_answered, "the driver answers")
        result = self._results.get()
        if "error" in result:
            raise Failed(result["error"])
        self.trace = result.get("trace", {})
        return int(result["failures"])

    def _has_answered(self) -> bool:
        if self._child.poll() is not None:
            raise Failed("the driver has exited")
        return not self._results.empty()


PROGRAMS: dict[str, type[Program]] = {
    "rest": Rest,
    "send": Send,
    "listen": Listen,
    "node": Driver,
    "chromium": Driver,
    "python": Driver,
}
