"""The fixture, its faults with the official SDKs, and its cleanup."""

import asyncio
import contextlib
import json
import os
import signal
import subprocess
import sys
import time
from importlib import metadata

import oncewire
import pytest
import websocket
from azure.messaging.webpubsubclient import WebPubSubClient
from azure.messaging.webpubsubclient.aio import WebPubSubClient as AsyncWebPubSubClient
from azure.messaging.webpubsubclient.models import SendMessageError
from azure.messaging.webpubsubservice import WebPubSubServiceClient

# packages.test.js copies these from tests/tools/python.
from gateway_log import checked
from hang_timeout import hang_timeout_seconds

# This only guards against a hang.
PATIENCE_SECONDS = hang_timeout_seconds(120)


@pytest.fixture
def oncewire_gateway(oncewire_gateway):
    """The package's fixture, with a check of its log."""
    with checked(oncewire_gateway):
        yield oncewire_gateway


def until(condition):
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


class Client(WebPubSubClient):
    """An official client in the group `g` that records what it gets. It can miss a fast open or ack, and then waits for a timeout."""

    def __init__(self, gateway, user):
        super().__init__(
            gateway.client_url(user=user, groups=["g"]),
            message_retry_total=0,
            start_timeout=10,
            ack_timeout=2,
        )
        self.received, self.sessions = [], []
        self.subscribe(
            "connected", lambda event: self.sessions.append(event.connection_id)
        )
        for event in ["group-message", "server-message"]:
            self.subscribe(event, lambda message: self.received.append(message.data))

    def __enter__(self):
        self.open()
        return self


def send(gateway, text):
    with WebPubSubServiceClient.from_connection_string(
        gateway.connection_string, hub="chat"
    ) as service:
        service.send_to_group("g", text, content_type="text/plain")


def test_a_client_resumes_after_a_drop(oncewire_gateway):
    with Client(oncewire_gateway, "ann") as client:
        until(lambda: client.sessions)
        oncewire_gateway.drop_socket(connection_id=client.sessions[0])
        send(oncewire_gateway, "x")
        until(lambda: client.received and 'fault="cut"' in oncewire_gateway.log)
        assert (client.received, len(client.sessions)) == (["x"], 1)


def test_a_publish_is_executed_although_its_ack_is_lost(oncewire_gateway):
    with Client(oncewire_gateway, "ann") as client:
        oncewire_gateway.lose_next_ack(user="ann")
        with pytest.raises(SendMessageError):
            client.send_to_group("g", "x", "text")
        until(lambda: 'fault="lose-next-ack"' in oncewire_gateway.log)
        send(oncewire_gateway, "y")
        until(lambda: len(client.received) == 2 and client.is_connected())
        assert (sorted(client.received), len(client.sessions)) == (["x", "y"], 1)


def test_a_session_survives_a_crash(oncewire_gateway):
    # The synchronous client can stop resuming when its gateway dies.
    async def crash_and_receive():
        sessions, messages = asyncio.Queue(), asyncio.Queue()
        url = oncewire_gateway.client_url(user="ann", groups=["g"])
        client = AsyncWebPubSubClient(url)
        await client.subscribe("connected", sessions.put)
        await client.subscribe("group-message", messages.put)
        async with asyncio.timeout(PATIENCE_SECONDS), client:
            await sessions.get()
            oncewire_gateway.crash()
            with pytest.raises(oncewire.GatewayError, match="restart it first"):
                oncewire_gateway.drop_socket()
            oncewire_gateway.restart()
            send(oncewire_gateway, "x")
            assert (await messages.get()).data == "x"
            assert sessions.empty() and messages.empty()

    asyncio.run(crash_and_receive())


@pytest.mark.parametrize("oncewire_settings", [{"hubs": {"open": {"anonymous": True}}}])
def test_settings_and_client_urls(oncewire_gateway):
    websocket.create_connection(
        oncewire_gateway.endpoint.replace("http", "ws") + "/client/hubs/open"
    ).shutdown()
    url = oncewire_gateway.client_url(hub="other", user="ann", roles=[])
    socket = websocket.create_connection(
        url, subprotocols=["json.webpubsub.azure.v1"], timeout=PATIENCE_SECONDS
    )
    assert json.loads(socket.recv())["userId"] == "ann"
    socket.send(json.dumps({"type": "joinGroup", "group": "g", "ackId": 1}))
    assert json.loads(socket.recv())["error"]["name"] == "Forbidden"
    with pytest.raises(TypeError):
        oncewire_gateway.client_url(groups="lobby")


def test_a_failed_start_says_why_and_neither_it_nor_stop_leaves_anything(
    tmp_path, monkeypatch
):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    with pytest.raises(
        oncewire.GatewayError, match="unknown key hubs.chat.anonymus.*anonymous"
    ):
        oncewire.start_gateway({"hubs": {"chat": {"anonymus": True}}})
    with oncewire.start_gateway() as gateway:
        assert len(os.listdir(tmp_path)) == 1
    gateway.stop()
    assert os.listdir(tmp_path) == []
    with pytest.raises(oncewire.GatewayError, match="the gateway is stopped"):
        gateway.restart()


def test_a_call_after_an_interrupted_one_gets_its_own_answer(oncewire_gateway):
    previous = signal.signal(signal.SIGALRM, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            signal.alarm(1)
            oncewire_gateway.drop_socket()
    finally:
        signal.signal(signal.SIGALRM, previous)
    # The interrupted fault still waits for a socket. This one ends the wait.
    socket = websocket.WebSocket()
    with contextlib.suppress(OSError, websocket.WebSocketException):
        socket.connect(oncewire_gateway.client_url())
    with pytest.raises(oncewire.GatewayError, match="invalid type"):
        oncewire_gateway.drop_socket(user=42)
    socket.shutdown()


def run_pytest(directory, body):
    """Runs a test with this body in a process group of its own. Its temporary files go to `directory`."""
    (directory / "test_inner.py").write_text(
        f"import os, time\ndef test(oncewire_gateway):\n    {body}\n"
    )
    environment = os.environ | {"TMPDIR": str(directory)}
    command = [sys.executable, "-m", "pytest"]
    return subprocess.run(
        command,
        cwd=directory,
        env=environment,
        capture_output=True,
        text=True,
        start_new_session=True,
        check=False,
    )


def test_nothing_is_left_if_pytest_is_killed(tmp_path):
    result = run_pytest(
        tmp_path,
        "assert any(name.startswith('oncewire-') for name in os.listdir()); os.killpg(0, 9)",
    )
    assert result.returncode == -signal.SIGKILL, result.stdout
    # The data is removed only after the gateway's process has ended.
    until(lambda: not list(tmp_path.glob("oncewire-*")))


def test_the_report_of_a_failure_shows_the_log(tmp_path):
    result = run_pytest(
        tmp_path,
        "while 'memory ' + 'budget' not in oncewire_gateway.log: time.sleep(0.01)\n    assert False",
    )
    assert "memory budget" in result.stdout
    assert not list(tmp_path.glob("oncewire-*"))


def test_the_wheel_has_its_licences_and_no_dependencies():
    files = {file.name: file for file in metadata.files("oncewire")}
    assert "Apache License" in files["LICENSE"].read_text()
    assert "==== tokio v" in files["THIRD-PARTY-LICENSES"].read_text()
    assert not metadata.requires("oncewire")


class TestExistingBinary:
    @pytest.fixture
    def oncewire_binary(self, tmp_path):
        wrapper = tmp_path / "wrapper"
        wrapper.write_text(
            f'#!/bin/sh\necho "$1" >> "$0.calls"\nexec "{oncewire.binary_path()}" "$@"\n'
        )
        wrapper.chmod(0o755)
        return wrapper

    def test_the_fixture_runs_it(self, oncewire_gateway, oncewire_binary):
        oncewire_gateway.client_url()
        assert oncewire_binary.with_suffix(".calls").read_text().split() == [
            "fixture",
            "token",
        ]

    def test_the_variable_names_it_and_the_argument_wins(
        self, oncewire_binary, monkeypatch
    ):
        monkeypatch.chdir(oncewire_binary.parent)
        monkeypatch.setenv("ONCEWIRE_BINARY", "wrapper")
        with oncewire.start_gateway() as gateway:
            monkeypatch.chdir("/")
            gateway.client_url()
        assert oncewire_binary.with_suffix(".calls").read_text().split() == [
            "fixture",
            "token",
        ]
        for binary, message in [
            ("/missing", "/missing"),
            ("/bin/echo", "does not answer as oncewire"),
        ]:
            with pytest.raises(oncewire.GatewayError, match=message):
                oncewire.start_gateway(binary=binary)
