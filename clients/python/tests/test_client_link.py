"""`Client` keeps trying, and stops only if it is denied."""

import itertools
import signal
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from urllib.parse import parse_qs, urlsplit

import pytest
from device import joined, read
from oncewire_client import AccessDenied, OutcomeUnknown
from oncewire_client._client import wire
from support import PATIENCE_SECONDS, data_in, until


@pytest.fixture
def short_backoff(monkeypatch):
    monkeypatch.setattr(wire, "BACKOFF_SECONDS_MAX", 0.01)


def test_the_backoff_grows_to_a_limit_and_has_jitter():
    pauses = {wire.backoff(1_000_000) for _ in range(10)}
    assert len(pauses) > 1
    assert wire.backoff(0) < min(pauses) <= max(pauses) <= 2


def test_failures_of_get_url_are_logged_and_retried(device, caplog, short_backoff):
    caplog.set_level("DEBUG")
    failures = [lambda: None, lambda: 1 / 0, lambda: "<html>", sys.exit]
    client = device.start(lambda: (failures.pop() if failures else device.url)())
    assert client.publish("plain", 1)
    until(lambda: caplog.text.count("get_url has failed") >= 4)
    assert "eyJ" not in caplog.text


def test_an_error_that_repeats_is_logged_once(device, caplog, short_backoff):
    attempts = itertools.count()

    def get_url():
        if (attempt := next(attempts)) < 5:
            raise OSError(f"<Connection at 0x7f{attempt}a> at {datetime.now(UTC)}")
        return device.url()

    device.connect(get_url).close()
    until(lambda: "get_url has failed" in caplog.text)
    assert caplog.text.count("get_url has failed") == 1


def test_the_refusal_of_an_expired_token_has_the_gateways_time(device, caplog):
    device.claims["issued_at"] = datetime(2020, 1, 1, tzinfo=UTC)
    refusal = r"expired. The gateway's time is \d{4}-"
    with (
        device.start(device.url()) as client,
        pytest.raises(AccessDenied, match=refusal),
    ):
        client.publish("plain", 1)
    caplog.clear()
    device.start()
    until(lambda: "try again: status 401: the access token has expired" in caplog.text)


def test_an_address_that_drops_packets_is_passed_over(
    device, relay, admin, monkeypatch
):
    look_up = socket.getaddrinfo
    # Linux drops the packets to a listener whose backlog is full.
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as silent,
        socket.create_connection(silent.getsockname()),
    ):

        def two_addresses(host, port, *options):
            if host != "gateway.test":
                return look_up(host, port, *options)
            first = look_up(*silent.getsockname(), *options)
            return first + look_up("127.0.0.1", port, *options)

        monkeypatch.setattr(socket, "getaddrinfo", two_addresses)
        monkeypatch.setenv("no_proxy", "*")
        endpoint = relay.endpoint.replace("127.0.0.1", "gateway.test")
        client = device.start(admin.client_url(endpoint=endpoint, **device.claims))
        assert client.publish("plain", 1)


def test_a_damaged_token_is_not_taken_for_another_user(device, short_backoff):
    # It must neither become the owner of a new store, nor stop the client of an old one.
    damaged = []
    for _ in range(2):
        damaged.append(device.url().rpartition(".")[0])
        with device.start(lambda: damaged.pop() if damaged else device.url()) as client:
            assert client.publish("plain", 1)


def test_a_get_url_that_hangs_is_called_again(device, short_backoff):
    end = threading.Event()
    calls = [end.wait] * 40
    device.start(
        lambda: (calls.pop() if calls else device.url)(), response_seconds=0.001
    )
    until(lambda: not calls)
    end.set()


def test_any_error_of_the_library_is_retried(device, caplog, monkeypatch):
    # websockets raises ImportError, because it needs another package for SOCKS.
    with monkeypatch.context() as patch:
        patch.setattr("oncewire_client._client.socket.is_loopback", lambda host: False)
        patch.setenv("ws_proxy", "socks5://127.0.0.1:1")
        patch.setenv("no_proxy", "")
        client = device.start()
        until(lambda: "socks" in caplog.text)
    assert client.publish("plain", 1)


def test_a_proxy_that_refuses_the_url_gets_a_new_one(device, relay, short_backoff):
    ticket = "ticket=old"
    client = device.connect(lambda: f"{device.url()}&{ticket}")
    ticket = "ticket=new"
    refusal = b"HTTP/1.1 403 No\r\nContent-Length: 0\r\n\r\n"
    relay.answer = lambda request_line: None if ticket in request_line else refusal
    relay.cut()
    assert client.publish("plain", 1)


def test_a_proxys_errors_do_not_refuse_a_fixed_url(device, relay, short_backoff):
    answers = [
        b"HTTP/1.1 %d No\r\nContent-Length: 0\r\n\r\n" % status
        for status in (200, 302, 403, 404, 502)
    ]
    answers += [b"", b"no HTTP\r\n"]
    relay.answer = lambda _: answers.pop() if answers else None
    assert device.start(device.url()).publish("plain", 1)


def test_each_session_of_a_store_has_the_same_client_id(device, relay):
    client = device.connect()
    with device.lost_session():
        client.close()
    device.connect()
    device.connect(store=None)
    queries = [parse_qs(urlsplit(line.split()[1]).query) for line in relay.requests]
    opening = [query for query in queries if "access_token" in query]
    assert {tuple(sorted(query)) for query in opening} == {
        ("access_token", "oncewire_client")
    }
    first, second, other = [query["oncewire_client"] for query in opening]
    assert first == second != other


def test_a_resume_is_confirmed_only_by_renewed(device, relay):
    client = device.connect(response_seconds=0.2)
    relay.go_offline()
    until(lambda: not client.is_connected)
    client.enqueue("plain", 1)
    relay.frames.clear()
    relay.lose("system")
    relay.answer = lambda request_line: None
    until(lambda: len(relay.seen("pong")) > 1)
    assert (client.is_connected, relay.seen("sendToGroup")) == (False, [])
    relay.heal()
    client.flush(PATIENCE_SECONDS)


def test_a_resume_needs_no_get_url(device, relay):
    client = device.connect()
    device.claims["user"] = ""
    with pytest.raises(ValueError, match="user"):
        device.url()
    relay.cut()
    assert client.publish("plain", 1)


def test_a_gateway_that_has_moved_is_found(device, relay, gateway, short_backoff):
    client = device.connect()
    relay.go_offline()
    relay.endpoint = gateway.endpoint
    assert client.publish("plain", 1)


@pytest.mark.parametrize("lost", ["ping", "ack"])
def test_a_silent_link_is_replaced(device, relay, admin, lost):
    client = device.connect(response_seconds=0.2)
    dials = len(relay.requests)
    relay.loses = lambda frame: frame["type"] == lost and len(relay.requests) == dials
    assert client.publish("room.a", 1)
    until(lambda: len(relay.requests) > dials)
    assert data_in(admin, "room.a") == [1]


def test_a_message_may_take_many_timeouts_on_a_slow_link(device, relay):
    client = device.start(response_seconds=0.2)
    reader = joined(client.group("plain"))
    relay.bytes_per_second = 20_000
    client.publish("plain", "x" * 20_000)
    assert read(reader, 1) == ["x" * 20_000]


def test_a_revoked_token_is_renewed_in_the_same_session(device, admin):
    client = device.start()
    reader = joined(client.group("plain"))
    session = client.connection_id
    admin.revoke_tokens("ada")
    admin.publish("plain", 1)
    client.publish("plain", 2)
    assert (read(reader, 2), reader.gaps, client.connection_id) == ([1, 2], 0, session)


@pytest.mark.parametrize("is_fixed", [True, False])
def test_a_token_that_a_revocation_spares_renews_its_session_unchanged(
    device, relay, admin, is_fixed
):
    device.connect().close()
    # The next process has another token, and so renews the stored session.
    device.claims["minutes"] = 7
    url = device.url()
    client = device.connect(url if is_fixed else lambda: url)
    reader = joined(client.group("plain"))
    session = client.connection_id
    for number in (1, 3):
        dials = len(relay.requests)
        admin.revoke_tokens("ada", datetime.now(UTC) - timedelta(hours=1))
        admin.publish("plain", number)
        client.publish("plain", number + 1)
        assert read(reader, 2) == [number, number + 1]
        assert len(relay.requests) > dials
    assert (reader.gaps, client.connection_id) == (0, session)


@pytest.mark.parametrize("cause", ["denied", "fixed", "user", "hub"])
def test_a_stop_raises_in_every_call_and_keeps_the_queue(
    device, relay, admin, gateway, cause
):
    def get_url():
        if not is_changed:
            return device.url()
        if cause == "user":
            return gateway.client_url(user="bob")
        if cause == "hub":
            return gateway.client_url(user="ada", hub="other")
        raise AccessDenied

    is_changed = False
    client = device.connect(device.url() if cause == "fixed" else get_url)
    relay.lose("sendToGroup")
    client.enqueue("room.a", 1)
    with ThreadPoolExecutor() as pool:
        calls = [
            pool.submit(client.flush),
            pool.submit(list, client.group("plain")),
            pool.submit(client.publish, "room.a", 2),
        ]
        until(lambda: any(frame.get("data") == 2 for frame in relay.frames))
        is_changed = True
        admin.revoke_tokens("ada")
        for call in calls:
            assert isinstance(call.exception(PATIENCE_SECONDS), AccessDenied)
        # The next run sends that message, so its caller must not repeat it.
        assert isinstance(calls[-1].exception(), OutcomeUnknown)
    client.close()
    relay.heal()
    device.start().flush(PATIENCE_SECONDS)
    assert data_in(admin, "room.a") == [1, 2]


def test_a_refused_handshake_stops_only_a_fixed_url(device):
    urls = [device.url() + "x"] * 2
    with device.start(urls[0]) as client, pytest.raises(AccessDenied, match="401"):
        read(client.messages(), 1)
    client = device.start(lambda: urls.pop() if urls else device.url())
    assert client.publish("plain", 1)


def test_ctrl_c_works_in_every_call_without_modules_of_unix(run):
    script = """
import asyncio, sys, httpx
for name in ("fcntl", "grp", "pwd", "resource", "termios"):
    sys.modules[name] = None
from oncewire_client import Client, _client
_client.api.CLOSE_FLUSH_SECONDS = 1000
client = Client(lambda: None, retry_seconds=1000)
client.enqueue("a", 1)
reader = client.group("a")
calls = [lambda: client.publish("a", 2), client.flush, reader.joined, reader.get, client.close]
for number, call in enumerate(calls):
    try:
        print(f"call {number}")
        call()
        sys.exit(1)
    except KeyboardInterrupt:
        pass
"""
    program = run(sys.executable, "-c", script)
    for number in range(5):
        program.printed(f"call {number}")
        program.signal(signal.SIGINT)
    assert program.wait() == 0
