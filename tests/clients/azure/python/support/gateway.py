"""A real gateway process, started and stopped by a test."""

import queue
import random
import re
import socket
from pathlib import Path

from gateway_log import GatewayLog

from .processes import PATIENCE_SECONDS, Process

ACCESS_KEY = "sdk-tests-access-key-0123456789abcdef"

_port_reservations: list[socket.socket] = []


def free_port() -> int:
    """Reserves a loopback port below the kernel's range until this process ends, as tests/tools/js/ports.js does."""
    while True:
        address = ("127.0.0.1", random.SystemRandom().randrange(10_100, 20_000))
        reservation = socket.socket(type=socket.SOCK_DGRAM)
        try:
            reservation.bind(address)
            socket.create_connection(address).close()
        except ConnectionRefusedError:
            _port_reservations.append(reservation)
            return address[1]
        except OSError:
            pass
        reservation.close()


class Gateway:
    """Listens on a free port of loopback, which it keeps over restarts. `toml` is the text of its configuration file,
    `disk` keeps its log over restarts."""

    def __init__(
        self,
        folder: Path,
        toml: str = "",
        environment: dict[str, str] | None = None,
        disk: bool = False,
    ):
        self._config = folder / "oncewire.toml"
        self._config.write_text(toml)
        self._environment = environment
        self._store = (
            ["--data-dir", str(folder / "data")] if disk else ["--store", "memory"]
        )
        self._process: Process | None = None
        self.log = GatewayLog()
        self.port = free_port()
        self.launch()

    def launch(self) -> None:
        """Starts the process and waits until it is ready."""
        ready: queue.Queue[str | None] = queue.Queue()

        def on_line(stream: str, line: str | None) -> None:
            if line is None:
                ready.put(None)
                return
            self.log.add(line)
            found = re.search(r"connection string: (Endpoint=\S+)", line)
            if stream == "stdout" and found:
                ready.put(found[1])

        arguments = [
            "serve",
            "--listen",
            f"127.0.0.1:{self.port}",
            "--access-key",
            ACCESS_KEY,
        ]
        arguments += [
            "--print-connection-string",
            "--config",
            str(self._config),
            *self._store,
        ]
        self._process = Process("oncewire", arguments, on_line, self._environment)
        self.connection_string = ready.get(timeout=PATIENCE_SECONDS)
        assert self.connection_string, (
            f"the gateway ended before it was ready\n{self.log}"
        )
        assert re.match(r"Endpoint=[^;]+;AccessKey=", self.connection_string)
        self.endpoint = f"http://127.0.0.1:{self.port}"

    @property
    def address(self) -> str:
        """`host:port`, for use as a proxy target."""
        return f"127.0.0.1:{self.port}"

    def stop(self) -> None:
        """Ends the gateway gracefully; fails if it ended badly."""
        process, self._process = self._process, None
        if process is None:
            return
        process.terminate()
        code = process.wait()
        assert code == 0, f"the gateway ended with {code}\n{self.log}"

    def close(self) -> None:
        """Ends the gateway after its test, and checks its log, also if it was killed."""
        try:
            self.stop()
        finally:
            self.log.check()
        # pytest shows this only if the test has failed.
        print(self.log)

    def kill(self) -> None:
        """Kills the gateway."""
        process, self._process = self._process, None
        process.kill()
        process.wait()
