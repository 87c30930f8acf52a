"""Runs the `oncewire fixture` command, and talks to it in lines of JSON.

The protocol is described in src/bin/oncewire/commands/fixture/mod.rs of Oncewire's
repository.
"""

import contextlib
import json
import os
import subprocess
import tempfile
import threading
from collections.abc import Mapping, Sequence
from typing import Any, Self

from ._binary import binary_path

DEFAULT_ROLES = ("webpubsub.joinLeaveGroup", "webpubsub.sendToGroup")
# Only this much of the end of the log is returned.
LOG_BYTES_MAX = 2**20


class GatewayError(Exception):
    """A call failed. The message ends with the gateway's output."""


def start_gateway(
    settings: Mapping[str, Any] | None = None,
    *,
    binary: str | os.PathLike[str] | None = None,
) -> Gateway:
    """Starts a gateway on a free loopback port, with a new access key and a temporary
    data directory, and waits until it is ready.

    `settings` has the keys of the configuration file, such as
    `{"hubs": {"chat": {"anonymous": True}}}`, except for `listen`, `data_dir` and
    `demo`. Raises GatewayError if they are invalid or the gateway can't start.

    `binary` is the path of an `oncewire` program. The default is the variable
    ONCEWIRE_BINARY, or else the one in this package.
    """
    return Gateway(settings or {}, binary or os.environ.get("ONCEWIRE_BINARY"))


class Gateway:
    """A gateway for one test. It stops, and its data is removed, at `stop()`, after a
    `with` block, or when this process ends.

    `drop_socket` and `lose_next_ack` select the open sockets that match `user` and
    `connection_id`, by default all. They block for up to 10 s until one matches, and
    raise GatewayError if none does. If an asyncio client may still be reconnecting, use
    `asyncio.to_thread`.
    """

    endpoint: str
    """Such as `http://127.0.0.1:41234`."""
    connection_string: str
    """For a server SDK."""

    def __init__(
        self, settings: Mapping[str, Any], binary: str | os.PathLike[str] | None = None
    ) -> None:
        request = json.dumps(dict(settings), default=os.fspath)
        self._lock = threading.Lock()
        self._unanswered = 0
        self._final_log: str | None = None
        self._log_file = tempfile.TemporaryFile()  # noqa: SIM115
        try:
            # The test may change its directory later.
            self._binary = os.path.abspath(binary or binary_path())
            # The child gets its own process group, so that it can clean up even if the
            # test's whole group is killed.
            self._process: Any = subprocess.Popen(
                [self._binary, "fixture"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=self._log_file,
                start_new_session=True,
            )
        except OSError as error:
            self._log_file.close()
            raise GatewayError(f"can't run oncewire: {error}") from error
        try:
            answer = self._request("start the gateway", request)
        except BaseException:
            self.stop()
            raise
        self.endpoint = answer["endpoint"]
        self.connection_string = answer["connectionString"]
        self._access_key = answer["accessKey"]

    @property
    def log(self) -> str:
        """The end of the gateway's log so far, up to 1 MiB."""
        if self._final_log is not None:
            return self._final_log
        descriptor = self._log_file.fileno()
        start = max(0, os.fstat(descriptor).st_size - LOG_BYTES_MAX)
        return os.pread(descriptor, LOG_BYTES_MAX, start).decode(errors="replace")

    def client_url(
        self,
        *,
        hub: str = "chat",
        user: str | None = None,
        roles: Sequence[str] = DEFAULT_ROLES,
        groups: Sequence[str] = (),
    ) -> str:
        """Returns a URL for a client SDK, with a token that is valid for an hour.

        By default the client may join and send to every group. It joins `groups` when
        it connects.
        """
        if isinstance(roles, str) or isinstance(groups, str):
            raise TypeError("roles and groups are lists of strings")
        flags = [
            f"--endpoint={self.endpoint}",
            f"--hub={hub}",
            *([] if user is None else [f"--user={user}"]),
        ]
        flags += [f"--role={role}" for role in roles] + [
            f"--group={group}" for group in groups
        ]
        environment = {"ONCEWIRE_ACCESS_KEY": self._access_key}
        result = subprocess.run(
            [self._binary, "token", *flags],
            env=environment,
            capture_output=True,
            check=False,
            encoding="utf-8",
        )
        if result.returncode != 0:
            raise GatewayError(f"can't create a client URL: {result.stderr.strip()}")
        return result.stdout.strip()

    def drop_socket(
        self, *, user: str | None = None, connection_id: str | None = None
    ) -> None:
        """Drops sockets without a close frame. Once it returns, no more bytes pass
        through them.
        """
        self._request(
            "drop a socket",
            json.dumps({"dropSocket": {"user": user, "connectionId": connection_id}}),
        )

    def lose_next_ack(
        self, *, user: str | None = None, connection_id: str | None = None
    ) -> None:
        """Makes sockets lose their next ack: the next successful request is executed,
        and then the socket is dropped instead.

        It skips clients without a subprotocol, which get no acks.
        """
        self._request(
            "lose the next ack",
            json.dumps({"loseNextAck": {"user": user, "connectionId": connection_id}}),
        )

    def crash(self) -> None:
        """Kills the gateway with SIGKILL. It stays down until `restart()`."""
        self._request("crash the gateway", '"crash"')

    def restart(self) -> None:
        """Kills the gateway if it is running, starts it with the same port, key and
        data, and waits until it is ready.
        """
        self._request("restart the gateway", '"restart"')

    def stop(self) -> None:
        """Stops the gateway and removes its data. Calling it again does nothing."""
        # Closing the pipe would not be enough, because a forked process may have a copy
        # of it.
        self._process.terminate()
        self._process.wait()
        with self._lock:
            self._final_log = self.log
            for file in [self._process.stdin, self._process.stdout, self._log_file]:
                with contextlib.suppress(BrokenPipeError):
                    file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def _request(self, action: str, line: str) -> dict[str, str]:
        with self._lock:
            if self._final_log is not None:
                raise GatewayError(f"can't {action}: the gateway is stopped")
            self._unanswered += 1
            # A failed write is reported below, with the exit code.
            with contextlib.suppress(BrokenPipeError):
                self._process.stdin.write(f"{line}\n".encode())
                self._process.stdin.flush()
            # Skips the answers to calls that were interrupted, such as by Ctrl-C or a
            # test's timeout.
            while self._unanswered:
                text = self._process.stdout.readline()
                self._unanswered -= 1
            answer = (
                _parse_answer(text)
                if text
                else {"error": f"oncewire ended with exit code {self._process.wait()}"}
            )
            if "error" in answer:
                raise GatewayError(
                    f"can't {action}: {answer['error']}\n{self.log}".strip()
                )
            return answer


def _parse_answer(line: bytes) -> Any:
    try:
        return json.loads(line)
    except ValueError:
        return {"error": "the program does not answer as oncewire does"}
