"""Waiting, child processes, and a proxy that loses responses."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[1]
REPOSITORY = PACKAGE.parents[1]
BINARY = Path(
    os.environ.get("ONCEWIRE_BIN_DIR", REPOSITORY / "target/debug"), "oncewire"
).resolve()

# Not in pyproject.toml, because the tests' child processes import this module too.
sys.path.append(str(REPOSITORY / "tests/tools/python"))
from gateway_log import GatewayLog, checked
from hang_timeout import hang_timeout_seconds

# Only a hang reaches this.
PATIENCE_SECONDS = hang_timeout_seconds(300)


def checked_gateway(settings=None):
    """Starts a gateway for a `with` block, which fails if the gateway's log has a fault."""
    # Child processes don't have this package on their path.
    from oncewire import start_gateway

    return checked(start_gateway(settings, binary=BINARY))


def until(condition):
    """Returns the condition's first true value."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not (value := condition()):
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.05)
    return value


def data_in(hub, group):
    return [message["data"] for message in hub.history_after(group)]


def attempts_in(hub, group):
    """Returns the text of each stream of a group, and how it ended: `complete`, an error's name, or None."""
    streams = []
    for message in hub.history_after(group):
        stream = message["stream"]
        if stream["streamSequenceId"] == 1:
            streams.append(("", None))
        end = (
            stream.get("error", {"name": "complete"})["name"]
            if stream.get("endOfStream")
            else None
        )
        streams[-1] = (streams[-1][0] + message["data"], end)
    return streams


class Program:
    def __init__(self, command, folder, environment):
        self.process = subprocess.Popen(
            command,
            cwd=folder,
            env=environment | {"PYTHONPATH": str(PACKAGE), "PYTHONUNBUFFERED": "1"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
            # A shell's background job would inherit an ignored SIGINT.
            preexec_fn=lambda: signal.signal(signal.SIGINT, signal.SIG_DFL),  # noqa: PLW1509
        )
        self.lines = []
        # The program may be a gateway.
        self.log = GatewayLog()
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def printed(self, text):
        """Waits for a line with this text."""
        until(
            lambda: (
                not self._reader.is_alive() or any(text in line for line in self.lines)
            )
        )
        assert any(text in line for line in self.lines), self.lines

    def signal(self, number):
        os.killpg(self.process.pid, number)

    def wait(self):
        status = self.process.wait(PATIENCE_SECONDS)
        self._reader.join(PATIENCE_SECONDS)
        return status

    def kill(self):
        # The gateway of `dev` may outlive its supervisor by a moment.
        self.log.allow_error("the supervisor is gone")
        with contextlib.suppress(ProcessLookupError, PermissionError):
            self.signal(signal.SIGKILL)
        self.wait()

    def _read(self):
        with self.process.stdout as output:
            for line in output:
                self.lines.append(line.rstrip("\n"))
                self.log.add(line)
                print(self.process.pid, line, end="")


class Proxy:
    """Passes bytes to a gateway. When a response comes, it calls `loses(request_line)`, and if that is true, drops the connection.

    `blocks(request_line)` does the same before the gateway gets the request.
    """

    def __init__(self, gateway):
        self.loses = lambda request_line: False
        self.blocks = lambda request_line: False
        self.requests = []
        self.lost = 0
        self._gateway_port = int(gateway.endpoint.rpartition(":")[2])
        self._listener = socket.create_server(("127.0.0.1", 0))
        endpoint = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        self.connection_string = gateway.connection_string.replace(
            gateway.endpoint, endpoint
        )
        threading.Thread(target=self._accept, daemon=True).start()

    def lose_every_other_response(self, *operations):
        """Of each operation, such as `:append`, the first response is lost, and then the third."""
        counts = dict.fromkeys(operations, 0)

        def loses(request_line):
            for operation in counts:
                if operation in request_line:
                    counts[operation] += 1
                    return counts[operation] % 2 == 1
            return False

        self.loses = loses

    def close(self):
        _hang_up(self._listener)

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                threading.Thread(target=self._serve, args=[client], daemon=True).start()

    def _serve(self, client):
        unanswered = []

        def pass_requests():
            with contextlib.suppress(OSError):
                while data := client.recv(65536):
                    line = data.partition(b"\r\n")[0]
                    if line.endswith(b" HTTP/1.1"):
                        if self.blocks(line.decode()):
                            break
                        unanswered.append(line.decode())
                        self.requests.append(line.decode())
                    server.sendall(data)
            _hang_up(server)

        with (
            contextlib.suppress(OSError),
            socket.create_connection(("127.0.0.1", self._gateway_port)) as server,
        ):
            for end in (client, server):
                end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=pass_requests, daemon=True).start()
            while data := server.recv(65536):
                if unanswered and self.loses(unanswered.pop()):
                    self.lost += 1
                    break
                client.sendall(data)
        _hang_up(client)


def _hang_up(end):
    with contextlib.suppress(OSError):
        end.shutdown(socket.SHUT_RDWR)
    end.close()
