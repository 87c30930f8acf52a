"""How long `Hub` waits for a gateway that is down, frozen or slow, and what it logs."""

import contextlib
import socket
import threading
import time
from types import SimpleNamespace

import pytest
from mock_server import MockServer
from oncewire_client import Hub, OutcomeUnknown, Unavailable
from oncewire_client._hub import rest
from oncewire_client._hub.blocking_transport import BlockingTransport
from oncewire_client._hub.transport import NoResponse
from support import PATIENCE_SECONDS, attempts_in, until

HEAD = b"HTTP/1.1 202 OK\r\napi-supported-versions: 1\r\ncontent-length: %d\r\n\r\n"
# Each takes 20 s, which is less than an attempt may take at most.
SILENCE = [b""] * 400
TRICKLE = [b"x"] * 400
# On a slow machine, even the attempt to connect may time out.
GIVEN_UP = (OutcomeUnknown, Unavailable)


@pytest.fixture
def clock(monkeypatch):
    """The clock by which retries are counted. It moves only if the test sets `now`."""
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(rest, "time", clock)
    return clock


def fail_at(proxy, clock, *times):
    """Drops the next requests, each at one of these times."""
    remaining = list(times)

    def blocks(_):
        if not remaining:
            return False
        clock.now = remaining.pop(0)
        return True

    proxy.blocks = blocks


@contextlib.contextmanager
def slow_gateway(pieces):
    """Responds with one piece every 50 ms. Yields its connection string."""

    def serve():
        with contextlib.suppress(OSError), listener.accept()[0] as client:
            client.recv(65536)
            for piece in pieces:
                time.sleep(0.05)
                client.sendall(piece)
            while client.recv(65536):
                pass

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        port = listener.getsockname()[1]
        yield f"Endpoint=http://127.0.0.1:{port};AccessKey={'k' * 32}"


def test_by_default_a_call_is_retried_for_10_seconds(connect_as_is, proxy, clock):
    hub = connect_as_is(proxy.connection_string)
    fail_at(proxy, clock, 9.9)
    hub.history("room.1")
    clock.now = 0
    fail_at(proxy, clock, 10)
    with pytest.raises(Unavailable):
        hub.history("room.1")


def test_an_open_stream_is_retried_for_60_seconds(proxy, admin, clock):
    def parts():
        fail_at(proxy, clock, 59.9)
        yield "a"

    with Hub("chat", proxy.connection_string) as hub:
        assert hub.stream("room.1", parts())
    assert attempts_in(admin, "room.1") == [("a", "complete")]


@pytest.mark.parametrize(
    "pieces",
    [
        pytest.param(SILENCE + [HEAD % 0], id="frozen"),
        pytest.param(
            [HEAD[:17] + b"x: "] + TRICKLE + [b"\r\n" + HEAD[17:] % 0],
            id="head trickles",
        ),
        pytest.param([HEAD % len(TRICKLE)] + TRICKLE, id="body trickles"),
    ],
)
def test_an_attempt_ends_with_the_time_that_remains(connect, monkeypatch, pieces):
    monkeypatch.setattr(rest, "RESPONSE_SECONDS_MIN", 0.3, raising=False)
    with slow_gateway(pieces) as address, pytest.raises(GIVEN_UP, match="Timeout"):
        connect(address, retry_seconds=0).publish("room.1", 1)


def test_a_large_request_to_a_frozen_gateway_ends_too(connect, monkeypatch):
    monkeypatch.setattr(rest, "RESPONSE_SECONDS_MIN", 0.3)
    monkeypatch.setattr(rest, "RETRY_SECONDS", 0.3)
    # A slow link would need 30 s for the request.
    pieces = SILENCE + [HEAD % 0]
    with slow_gateway(pieces) as address, pytest.raises(GIVEN_UP, match="Timeout"):
        connect(address, retry_seconds=0).publish("room.1", "x" * 300_000)


def test_a_large_response_gets_the_time_that_a_slow_link_needs(connect, monkeypatch):
    monkeypatch.setattr(rest, "RESPONSE_SECONDS_MIN", 3, raising=False)
    piece = b" " * 50_000
    with slow_gateway([HEAD % (70 * len(piece))] + [piece] * 70) as address:
        assert connect(address, retry_seconds=0).publish("room.1", 1)


@pytest.fixture
def short_attempts(monkeypatch):
    """Connecting and responding each get 0.2 s, as they get 5 s by default."""
    monkeypatch.setattr(rest, "_attempt_seconds", lambda deadline: 0.2)
    monkeypatch.setattr(rest, "CONNECT_SECONDS_MIN", 0.2)


@pytest.fixture
def silent_port():
    """Its backlog is full, so the kernel ignores each attempt to connect."""
    listener = socket.create_server(("127.0.0.1", 0), backlog=0)
    with listener, socket.socket() as filler:
        filler.connect(listener.getsockname())
        yield listener.getsockname()[1]


def publish_by_name(connect, retry_seconds=PATIENCE_SECONDS):
    with MockServer() as server:
        address = server.connection_string.replace("127.0.0.1", "gateway.test")
        return connect(address, retry_seconds=retry_seconds).publish("a", 1)


def test_a_name_server_may_take_longer_than_a_response(
    connect, short_attempts, name_server
):
    name_server.ports = lambda port: time.sleep(0.3) or [port]
    assert publish_by_name(connect)


def test_the_first_address_of_a_name_may_be_silent(
    connect, short_attempts, name_server, silent_port
):
    name_server.ports = lambda port: [silent_port, port]
    assert publish_by_name(connect)


def test_a_call_to_a_silent_address_ends_and_is_known_not_to_have_run(
    connect, short_attempts, name_server, silent_port
):
    name_server.ports = lambda port: [silent_port]
    with pytest.raises(Unavailable, match="Timeout"):
        publish_by_name(connect, retry_seconds=0)


def test_only_a_timeout_while_connecting_gives_later_attempts_more_time(monkeypatch):
    def failure(was_sent, is_timeout):
        return NoResponse(OSError(), was_sent=was_sent, is_timeout=is_timeout)

    async def fail(transport, request, timeouts):
        limits.append(timeouts.connect_seconds)
        raise failures.pop(0)

    limits = []
    refused, frozen = failure(False, False), failure(True, True)
    failures = [refused, frozen, *[failure(False, True)] * 3, EOFError()]
    monkeypatch.setattr(BlockingTransport, "request", fail)
    monkeypatch.setattr(rest, "BACKOFF_SECONDS_MIN", 0)
    with MockServer() as server, pytest.raises(EOFError):
        Hub("chat", server.connection_string, retry_seconds=3600).publish("a", 1)
    assert limits == [5, 5, 5, 10, 20, 20]


def test_a_workers_pull_outlasts_the_attempt_of_a_call(admin, proxy, monkeypatch):
    admin.put_subscription("jobs", ["jobs"], ack_wait_seconds=3600)
    admin.publish("jobs", 1)
    monkeypatch.setattr(rest, "RESPONSE_SECONDS_MIN", 0.01, raising=False)
    monkeypatch.setattr("oncewire_client._hub.worker.OUTAGE_WARNING_SECONDS", 0.01)
    monkeypatch.setattr("oncewire_client._hub.worker.PULL_SECONDS", 1)
    proxy.loses = lambda _: time.sleep(0.2)
    with Hub("chat", proxy.connection_string, retry_seconds=0) as hub:
        threading.Thread(target=hub.work, args=["jobs", lambda job: None]).start()
        until(lambda: admin.get_subscription("jobs")["completed"] == 1)


def test_a_hub_warns_when_retries_begin_at_most_every_30_seconds(
    connect, proxy, clock, caplog
):
    hub = connect(proxy.connection_string)
    hub.publish("room.1", 1)
    assert caplog.messages == []
    for now, warnings in [(0, 1), (29.9, 1), (30, 2)]:
        fail_at(proxy, clock, now, now)
        hub.publish("room.1", 1)
        assert len(caplog.messages) == warnings
    assert "http://127.0.0.1" in caplog.messages[0]
