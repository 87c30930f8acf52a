"""Runs the chat's processes on loopback, and restarts those that you kill. In
production, your platform does this.
"""

import os
import random
import secrets
import socket
import subprocess
import sys
import time
from pathlib import Path

from sandbox import Sandbox, wait_until

HERE = Path(__file__).resolve().parent
PAGE_PORT = int(os.environ.get("PORT", "5173"))
# Below the ports that the kernel gives to outgoing connections, so none is taken while
# its server restarts.
PORTS = range(20_000, 30_000)


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def free_ports(count):
    candidates = (
        port for port in random.sample(PORTS, len(PORTS)) if not is_listening(port)
    )
    return [next(candidates) for _ in range(count)]


class Service:
    """A process that is started again if a signal ends it. If it fails by itself, the
    chat ends.
    """

    def __init__(self, name, start, process=None):
        self._name = name
        self._start = start
        self._adopt(process or start())

    def _adopt(self, process):
        self._process = process
        print(f"{self._name}: process {process.pid}")

    def keep_running(self):
        status = self._process.poll()
        if status is None:
            return
        if status >= 0:
            sys.exit(f"The {self._name} has ended with status {status}.")
        self._adopt(self._start())


class Chat:
    def __init__(self, sandbox):
        self._sandbox = sandbox
        self._services = [Service("gateway", self._restart_gateway, sandbox.gateway)]

    def _restart_gateway(self):
        self._sandbox.start_gateway()
        return self._sandbox.gateway

    def start(self, name, command, environment):
        self._services.append(
            Service(
                name,
                lambda: self._sandbox.spawn(
                    command, environment, stdin=subprocess.DEVNULL
                ),
            )
        )

    def keep_running(self):
        for service in self._services:
            service.keep_running()

    def wait_for(self, port):
        def is_ready():
            self.keep_running()
            return is_listening(port)

        wait_until(f"port {port}", is_ready)


def uvicorn(module, port):
    return [
        sys.executable,
        "-m",
        "uvicorn",
        f"{module}:app",
        "--host",
        "127.0.0.1",
        "--port",
        str(port),
        "--log-level",
        "warning",
    ]


def start_model(chat, port):
    """Returns the workers' settings. A key that happens to be in the environment is not
    used without OPENAI_MODEL.
    """
    if os.environ.get("OPENAI_MODEL"):
        return {}
    chat.start("scripted model", uvicorn("scripted_model", port), {})
    chat.wait_for(port)
    return {
        "OPENAI_BASE_URL": f"http://127.0.0.1:{port}/v1",
        "OPENAI_API_KEY": "none",
        "OPENAI_MODEL": "scripted",
    }


def main():
    if is_listening(PAGE_PORT):
        sys.exit(f"Port {PAGE_PORT} is in use. Set PORT to another one.")
    gateway_port, server_port, model_port = free_ports(3)
    with Sandbox("--config", HERE / "oncewire.toml", port=gateway_port) as sandbox:
        chat = Chat(sandbox)
        hub = {"ONCEWIRE_CONNECT": sandbox.connection_string}
        vite = [
            "node",
            HERE / "web/node_modules/vite/bin/vite.js",
            HERE / "web",
            "--logLevel",
            "warn",
            "--clearScreen",
            "false",
        ]
        vite += ["--host", "127.0.0.1", "--port", str(PAGE_PORT), "--strictPort"]
        chat.start("page", vite, {"API_URL": f"http://127.0.0.1:{server_port}"})
        chat.start(
            "server",
            uvicorn("server", server_port),
            hub | {"SESSION_SECRET": secrets.token_hex(32)},
        )
        model = start_model(chat, model_port)
        # The server creates the workers' subscription.
        chat.wait_for(server_port)
        for _ in range(2):
            chat.start("worker", [sys.executable, HERE / "worker.py"], hub | model)
        chat.wait_for(PAGE_PORT)
        print(f"\nONCEWIRE_CONNECT='{sandbox.connection_string}'")
        print(
            f"\nOpen http://127.0.0.1:{PAGE_PORT}, and again in a private window as a second user. Ctrl-C ends the chat.\n"
        )
        while True:
            time.sleep(1)
            chat.keep_running()


main()
