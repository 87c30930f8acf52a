"""`Client` names a proxy that blocks WebSockets, and blames none for an outage."""

import re
import socket
import threading

import pytest
from oncewire_client._client import wire
from support import until

MAY_BLOCK = "a proxy may block WebSockets"


@pytest.fixture(autouse=True)
def short_backoff(monkeypatch):
    monkeypatch.setattr(wire, "BACKOFF_SECONDS_MAX", 0.01)


@pytest.fixture
def report(caplog):
    """Waits for a warning that contains a text, and returns it."""

    def report(text):
        pattern = f"will try again: (.*{re.escape(text)}.*)"
        return until(lambda: re.search(pattern, caplog.text))[1]

    yield report
    assert not any(
        "eyJ" in record.getMessage() for record in caplog.get_records("call")
    )


def page(status, request_line):
    """Quotes the URL, as the error pages of some proxies do."""
    head = f"HTTP/1.1 {status} No\r\nContent-Length: {len(request_line)}\r\n\r\n"
    return (head + request_line).encode()


@pytest.mark.parametrize("is_fixed", [True, False])
def test_a_proxy_that_strips_the_upgrade_is_named(device, relay, report, is_fixed):
    relay.rewrite = lambda head: re.sub(rb"(Upgrade|Connection): .*\n", b"", head)
    client = device.start(device.url() if is_fixed else device.url)
    report("a proxy blocks WebSockets")
    relay.heal()
    assert client.publish("plain", 1)


def test_only_some_statuses_suggest_a_block(device, relay, report):
    blocks = [200, 400, 403, 405, 426, 501]
    others = [401, 404, 429, 502, 503, 504]
    statuses = blocks + others
    relay.answer = lambda line: page(statuses.pop(), line) if statuses else None
    assert device.start().publish("plain", 1)
    for status in blocks + others:
        assert (MAY_BLOCK in report(f"status {status}")) is (status in blocks)


def test_an_upgrade_that_hangs_suggests_a_block(device, relay, report):
    end = threading.Event()
    relay.answer = lambda request_line: end.wait() and b""
    device.start(response_seconds=0.05)
    try:
        report(MAY_BLOCK)
    finally:
        end.set()


def test_an_unreachable_gateway_suggests_no_block(device, relay, report, caplog):
    # Linux drops the packets to a listener whose backlog is full.
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as silent,
        socket.create_connection(silent.getsockname()),
    ):
        relay.endpoint = f"http://127.0.0.1:{silent.getsockname()[1]}"
        device.start(response_seconds=0.05)
        report("TimeoutError")
    report("ConnectionRefusedError")
    assert "WebSockets" not in caplog.text


def test_an_outbound_proxy_that_refuses_the_tunnel_is_named(
    device, relay, report, monkeypatch
):
    monkeypatch.setattr("oncewire_client._client.socket.is_loopback", lambda _: False)
    monkeypatch.setenv("ws_proxy", relay.endpoint)
    monkeypatch.setenv("no_proxy", "")
    relay.answer = lambda line: page(403, line)
    device.start()
    assert MAY_BLOCK in report("status 403")
    assert relay.requests[0].startswith("CONNECT")
