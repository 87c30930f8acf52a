"""The three servers, and what the runner does to them around a timed program."""

import base64
import hmac
import http.client
import json
import socket
import subprocess
import threading
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any
from urllib.parse import quote, urlsplit

from cases import HISTORY_LENGTH, Case
from oncewire_client import Hub, Message, NotFound
from system import PEERS, Failed, free_port, process, until

KEY = "a-key-for-benchmarks-on-loopback-only"
GROUP = "bench"
Command = list[str | Path]


def compact_json(value: object) -> bytes:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode()


@dataclass(frozen=True)
class Scene:
    """What the two sides of a row share. Leaving `stack` stops all their processes."""

    case: Case
    data: dict[str, Any]
    gateway: Path
    folder: Path
    stack: ExitStack

    @cached_property
    def text(self) -> bytes:
        """The data as a line or as bytes. They are JSON, so SSE can carry them too."""
        return compact_json(self.data)

    @property
    def message_bytes_max(self) -> int:
        """The gateway's default, unless escapes or base64 may make a message larger."""
        return max(2**20, 4 * len(self.text))

    def bursts(self, count: int, length: int) -> Iterator[int]:
        length = max(1, min(length, 300_000 // len(self.text)))
        for first in range(0, count, length):
            yield min(length, count - first)


def tally(scene: Scene, messages: Iterable[Any]) -> Callable[[], int]:
    """Reads messages in a thread. The function that it returns counts the intact ones."""
    count = 0
    damaged = False

    def read() -> None:
        nonlocal count, damaged
        # The end of a row cuts the connection.
        with suppress(OSError, ValueError, http.client.HTTPException):
            for data in messages:
                damaged |= data != scene.data
                count += 1

    def counted() -> int:
        if damaged:
            raise Failed("a message has arrived with other data")
        return count

    threading.Thread(target=read, daemon=True).start()
    return counted


class Server:
    def __init__(self, scene: Scene) -> None:
        self.scene = scene
        self.port = free_port()
        self.address = f"127.0.0.1:{self.port}"
        started = process(*self.command(), cwd=scene.folder, stdout=subprocess.DEVNULL)
        self.process = scene.stack.enter_context(started)
        until(self._listens, "the server listens")

    def _listens(self) -> bool:
        if self.process.poll() is not None:
            raise Failed("the server did not start")
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def _get(self, path: str) -> http.client.HTTPResponse:
        connection = http.client.HTTPConnection(self.address)
        self.scene.stack.callback(lambda: connection.sock and connection.sock.close())
        connection.request("GET", path)
        return connection.getresponse()

    def _events(self, path: str) -> Iterator[Any]:
        """Opens an SSE connection, and returns once it is in the group."""
        lines = self._get(path)
        events = (json.loads(line[5:]) for line in lines if line.startswith(b"data:"))
        if next(events, None) is None:
            raise Failed(f"SSE has answered with {lines.status}")
        return events

    def command(self) -> Command:
        raise NotImplementedError

    def access(self) -> dict[str, str]:
        """What a driver needs to connect."""
        raise NotImplementedError

    def publish(self, count: int = 1) -> None:
        """Publishes this many messages in one request."""
        raise NotImplementedError

    def add_reader(self) -> Callable[[], int]:
        """Returns a function that counts the messages that have arrived from now on."""
        raise NotImplementedError

    def has_member(self) -> bool:
        raise NotImplementedError


class Gateway(Server):
    def command(self) -> Command:
        Path(self.scene.folder, "oncewire.toml").write_text(f"""
            listen = "{self.address}"
            access_key = "{KEY}"
            store = "{"disk" if self.scene.case.disk else "memory"}"
            log = "error"
            metrics = true
            allowed_origins = ["*"]
            message_bytes_max = {self.scene.message_bytes_max}
            # A reader in the runner may fall a whole round behind.
            outbox_messages_max = 1_000_000
            outbox_bytes_max = {2**30}
            [hubs.chat]
            history = [{{ groups = "{GROUP}", messages_max = 100 }}]
            presence = [{{ groups = "{GROUP}" }}]
        """)
        return [self.scene.gateway, "serve", "--config=oncewire.toml"]

    @property
    def connection_string(self) -> str:
        return f"Endpoint=http://{self.address};AccessKey={KEY};"

    @cached_property
    def hub(self) -> Hub:
        return self.scene.stack.enter_context(Hub("chat", self.connection_string))

    def access(self) -> dict[str, str]:
        roles = ["webpubsub.joinLeaveGroup", "webpubsub.sendToGroup"]
        url = self.hub.client_url(user="ada", roles=[*roles, "oncewire.subscribe"])
        return {"url": url, "connectionString": self.connection_string}

    def publish(self, count: int = 1) -> None:
        wants_bytes = self.scene.case.ours.operation == "receiveBytes"
        data = self.scene.text if wants_bytes else self.scene.data
        if count == 1:
            self.hub.publish(GROUP, data)
        else:
            self.hub.transaction([Message(GROUP, data)] * count)

    def add_reader(self) -> Callable[[], int]:
        def data_of(event: dict[str, Any]) -> Any:
            if event["dataType"] == "binary":
                return json.loads(base64.b64decode(event["data"]))
            if event["dataType"] == "text":
                return json.loads(event["data"])
            return event["data"]

        query = urlsplit(self.access()["url"]).query
        events = self._events(f"/client/hubs/chat/groups/{GROUP}/events?{query}")
        return tally(self.scene, map(data_of, events))

    def has_member(self) -> bool:
        try:
            self.hub.request("HEAD", f"groups/{GROUP}")
        except NotFound:
            return False
        return True

    def history(self) -> list[Any]:
        messages = self.hub.history(GROUP, last=HISTORY_LENGTH)["value"]
        return [message["data"] for message in messages]

    def presence(self) -> int:
        return len(self.hub.presence(GROUP))

    def has_jobs(self) -> bool:
        queue = self.hub.get_subscription(GROUP)
        return any(queue[state] for state in ["waiting", "leased", "delayed", "dead"])

    def syncs(self) -> int:
        name = b"oncewire_sync_duration_seconds_count"
        lines = [line for line in self._get("/metrics") if line.startswith(name)]
        return int(lines[0].split()[1])


class Centrifugo(Server):
    def command(self) -> Command:
        channel = {
            "allow_subscribe_for_client": True,
            "allow_publish_for_client": True,
            "presence": True,
            "history_size": 100,
            "history_ttl": "1h",
            # Our clients also get what they have missed after a reconnect.
            "force_recovery": True,
        }
        config = {
            "http_server": {"address": "127.0.0.1", "port": self.port},
            "log": {"level": "error"},
            "usage_stats": {"disabled": True},
            "http_api": {"key": KEY},
            "uni_sse": {"enabled": True},
            "http_stream": {"enabled": True},
            "emulation": {"max_request_body_size": self.scene.message_bytes_max},
            "websocket": {"message_size_limit": self.scene.message_bytes_max},
            "client": {
                "token": {"hmac_secret_key": KEY},
                "allowed_origins": ["*"],
                "queue_max_size": 2**30,
            },
            "channel": {"without_namespace": channel},
        }
        Path(self.scene.folder, "centrifugo.json").write_text(json.dumps(config))
        return [PEERS / "centrifugo", "--config=centrifugo.json"]

    @cached_property
    def _connection(self) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection(self.address)
        return self.scene.stack.enter_context(closing(connection))

    def _call(self, method: str, **body: Any) -> Any:
        content = compact_json(body)
        self._connection.request("POST", f"/api/{method}", content, {"X-API-Key": KEY})
        return json.load(self._connection.getresponse())

    def _token(self, **claims: Any) -> str:
        def encode(part: bytes) -> bytes:
            return base64.urlsafe_b64encode(part).rstrip(b"=")

        parts = [{"alg": "HS256"}, {"sub": "ada", **claims}]
        signed = b".".join(encode(json.dumps(part).encode()) for part in parts)
        signature = hmac.digest(KEY.encode(), signed, "sha256")
        return (signed + b"." + encode(signature)).decode()

    def access(self) -> dict[str, str]:
        url = f"ws://{self.address}/connection/websocket"
        if self.scene.case.transport == "http":
            url = f"http://{self.address}/connection/http_stream"
        api = f"http://{self.address}/api"
        return {"url": url, "token": self._token(), "api": api, "key": KEY}

    def publish(self, count: int = 1) -> None:
        message = {"channel": GROUP, "data": self.scene.data}
        if count == 1:
            self._call("publish", **message, idempotency_key=uuid.uuid4().hex)
        else:
            self._call("batch", commands=[{"publish": message}] * count)

    def add_reader(self) -> Callable[[], int]:
        connect = quote(json.dumps({"token": self._token(channels=[GROUP])}))
        events = self._events(f"/connection/uni_sse?cf_connect={connect}")
        messages = (event["pub"]["data"] for event in events if "pub" in (event or {}))
        return tally(self.scene, messages)

    def has_member(self) -> bool:
        return self.presence() > 0

    def history(self) -> list[Any]:
        page = self._call("history", channel=GROUP, limit=HISTORY_LENGTH, reverse=True)
        return [message["data"] for message in page["result"]["publications"]]

    def presence(self) -> int:
        return len(self._call("presence", channel=GROUP)["result"]["presence"])


class Redis(Server):
    def command(self) -> Command:
        command: Command = [PEERS / "redis/bin/redis-server", "--bind", "127.0.0.1"]
        command += ["--port", str(self.port), "--save", ""]
        command += ["--client-output-buffer-limit", "pubsub 0 0 0"]
        if self.scene.case.disk:
            command += ["--appendonly", "yes", "--appendfsync", "always"]
        return command

    @property
    def cli(self) -> Command:
        return [PEERS / "redis/bin/redis-cli", "-p", str(self.port)]

    def encode(self, command: str, *more: bytes) -> bytes:
        words = [*command.encode().split(), *more]
        parts = [b"$%d\r\n%s\r\n" % (len(word), word) for word in words]
        return b"*%d\r\n%s" % (len(words), b"".join(parts))

    def _number(self, command: str) -> int:
        return int(subprocess.check_output(self.cli + command.split()).split()[-1])

    def access(self) -> dict[str, str]:
        return {"url": f"redis://{self.address}"}

    def publish(self, count: int = 1) -> None:
        commands = self.encode(f"PUBLISH {GROUP}", self.scene.text) * count
        subprocess.check_output([*self.cli, "--pipe"], input=commands)

    def add_reader(self) -> Callable[[], int]:
        return lambda: self._number(f"XLEN {GROUP}")

    def has_member(self) -> bool:
        return self._number(f"PUBSUB NUMSUB {GROUP}") > 0

    def has_jobs(self) -> bool:
        keys = [f"bull:{GROUP}:{state}" for state in ["wait", "active", "failed"]]
        return self._number(f"EXISTS {' '.join(keys)}") > 0


SERVERS = {"gateway": Gateway, "centrifugo": Centrifugo, "redis": Redis}
