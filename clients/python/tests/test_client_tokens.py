"""New tokens for a running `Client`, and URLs that are too long."""

import asyncio
import contextlib
import logging
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from device import JOIN, SEND, joined, read
from oncewire_client import AsyncClient, Closed, Unauthorized, Unavailable
from oncewire_client._client import link, renewal
from support import PATIENCE_SECONDS, until

# With this `response_seconds`, a test that meets the link's pause runs out of patience.
ENDLESS = 100 * PATIENCE_SECONDS
MANY_ROLES = [f"{JOIN}.tickets.{number}" for number in range(300)]


class Tokens:
    """A `get_url` that counts its calls, and answers only while `is_open` is set."""

    def __init__(self, device):
        self.calls = 0
        self.is_open = threading.Event()
        self.is_open.set()
        self._device = device

    def __call__(self):
        url = self._device.url()
        self.calls += 1
        self.is_open.wait(PATIENCE_SECONDS)
        return url


def test_a_refresh_applies_the_new_token_to_the_same_session(device, admin):
    device.claims["roles"] = [JOIN]
    client = device.connect(response_seconds=ENDLESS)
    session = client.connection_id
    device.claims |= {"roles": [SEND], "groups": ["plain"]}
    client.refresh_token()
    [member] = admin.request("GET", "groups/plain/connections")["value"]
    assert member["connectionId"] == client.connection_id == session
    assert client.publish("plain", 1)


def test_refreshes_share_a_token_but_never_one_from_before_their_call(device):
    tokens = Tokens(device)
    device.claims["roles"] = [JOIN]

    async def main():
        async with AsyncClient(tokens, response_seconds=ENDLESS) as client:
            await client.group("plain").joined(PATIENCE_SECONDS)
            tokens.is_open.clear()
            early = asyncio.create_task(client.refresh_token())
            await asyncio.to_thread(until, lambda: tokens.calls == 2)
            device.claims["roles"] = [JOIN, SEND]
            late = asyncio.gather(*(client.refresh_token() for _ in range(10)))
            await asyncio.sleep(0)
            await client.failed()
            tokens.is_open.set()
            await asyncio.gather(early, late)
            assert tokens.calls == 3
            assert await client.publish("plain", 1)

    asyncio.run(main())


def test_a_refresh_waits_through_an_outage(device, relay):
    tokens = Tokens(device)
    client = device.connect(tokens)
    relay.go_offline()
    until(lambda: not client.is_connected)
    with ThreadPoolExecutor() as pool:
        refresh = pool.submit(client.refresh_token)
        until(lambda: tokens.calls == 2)
        assert not refresh.done()
        relay.heal()
        refresh.result()
    assert tokens.calls == 2


def test_a_refresh_says_why_it_fails(device, relay):
    answers = []
    client = device.connect(lambda: answers.pop() if answers else device.url())
    answers.append(None)
    with pytest.raises(Unavailable, match="get_url"):
        client.refresh_token()
    answers.append(device.url() + "x")
    with pytest.raises(Unauthorized):
        client.refresh_token()
    assert client.publish("plain", "The session goes on")
    client.close()
    with pytest.raises(Closed):
        client.refresh_token()
    with device.start(device.url()) as client, pytest.raises(RuntimeError):
        client.refresh_token()
    relay.go_offline()
    with pytest.raises(Unavailable):
        device.start(retry_seconds=0).refresh_token()


@pytest.mark.filterwarnings("ignore:The client URL")
@pytest.mark.parametrize("call", ["refresh", "join"])
@pytest.mark.parametrize("flaw", ["length", "signature", "proxy"])
def test_an_unusable_token_fails_only_the_call_that_needs_it(
    device, relay, admin, flaw, call
):
    suffix = ""
    device.claims["roles"] = [SEND, f"{JOIN}.plain"]
    client = device.connect(lambda: device.url() + suffix)
    reader = joined(client.group("plain"))
    session = client.connection_id
    device.claims["roles"] = [SEND, JOIN]
    if flaw == "length":
        device.claims["roles"] += MANY_ROLES * 10
        error, cause = Unavailable, "fewer roles"
    elif flaw == "signature":
        suffix = "x"
        error, cause = Unauthorized, "4001: The access token is not valid"
    else:
        suffix = "&ticket=bad"
        refusal = b"HTTP/1.1 403 No\r\nContent-Length: 0\r\n\r\n"
        relay.answer = lambda line: refusal if "ticket=bad" in line else None
        error, cause = Unavailable, "status 403"
    if call == "refresh":
        with pytest.raises(error, match=cause):
            client.refresh_token()
    else:
        with pytest.raises(Unauthorized, match=cause):
            joined(client.group("tickets.1"))
    admin.publish("plain", 1)
    assert client.publish("plain", 2)
    assert (read(reader, 2), reader.gaps, client.connection_id) == ([1, 2], 0, session)
    suffix = ""
    device.claims["roles"] = [JOIN]
    joined(client.group("tickets.2"))


def test_a_join_survives_a_failed_handshake_with_its_new_token(device, relay):
    device.claims["roles"] = [SEND]
    client = device.connect()
    device.claims["roles"] = [JOIN]
    answers = [b""]
    relay.answer = lambda line: answers.pop() if answers else None
    joined(client.group("tickets.1"))


def test_a_join_survives_a_failure_of_get_url(device):
    answers = []
    device.claims["roles"] = [SEND]
    client = device.connect(lambda: answers.pop() if answers else device.url())
    device.claims["roles"] = [JOIN]
    answers.append(None)
    joined(client.group("tickets.1"))


def test_a_get_url_that_stays_down_fails_only_the_join(device):
    answers = []
    device.claims["roles"] = [SEND]
    client = device.connect(lambda: answers.pop() if answers else device.url())
    answers += [None] * 10
    with pytest.raises(Unauthorized, match="get_url has failed"):
        joined(client.group("tickets.1"))
    assert client.publish("plain", 1)
    assert len(answers) == 7


def test_first_openings_meet_no_pause_and_no_backoff(device, monkeypatch):
    device.claims["roles"] = [SEND]
    client = device.connect(response_seconds=ENDLESS)
    monkeypatch.setattr(link, "backoff", lambda failures: ENDLESS)
    for number in range(5):
        device.claims["roles"].append(f"{JOIN}.tickets.{number}")
        assert joined(client.group(f"tickets.{number}")).gaps == 0


def test_a_repeated_refusal_pauses_until_another_group_is_opened(
    device, relay, monkeypatch
):
    monkeypatch.setattr(renewal, "REPEAT_SECONDS", ENDLESS)
    tokens = Tokens(device)
    device.claims["roles"] = [SEND]
    client = device.connect(tokens, response_seconds=ENDLESS)
    with pytest.raises(Unauthorized):
        joined(client.group("secret"))
    again = client.group("secret")
    until(lambda: len(relay.seen("ack")) == 3)
    with pytest.raises(TimeoutError):
        again.joined(0.5)
    assert tokens.calls == 2
    device.claims["roles"] = [f"{JOIN}.tickets.1"]
    joined(client.group("tickets.1"))


def test_a_new_token_waits_for_the_acks_that_are_on_their_way(device, relay):
    tokens = Tokens(device)
    client = device.connect(tokens, response_seconds=ENDLESS)
    released = threading.Event()
    relay.loses = lambda frame: frame["type"] == "ack" and not released.wait()
    client.enqueue("plain", 1)
    with ThreadPoolExecutor() as pool:
        refresh = pool.submit(client.refresh_token)
        until(lambda: tokens.calls == 2)
        with contextlib.suppress(TimeoutError):
            refresh.result(0.5)
        released.set()
        refresh.result()
    assert len(relay.seen("sendToGroup")) == 1


def test_the_pace_bounds_the_client_and_its_table(monkeypatch):
    clock = SimpleNamespace(monotonic=lambda: 100.0)
    monkeypatch.setattr(renewal, "time", clock)
    pace = renewal.Pace()
    assert sum(pace.take_credit() for _ in range(100)) == 20
    for number in range(renewal.REFUSED_GROUPS_MAX + 1):
        pace.note_refused({str(number)})
    assert (pace.has_new_group({"0"}), pace.has_new_group({"1"})) == (True, False)
    clock.monotonic = lambda: 105.0
    assert sum(pace.take_credit() for _ in range(100)) == 10
    assert pace.has_new_group({"1"})


def test_a_hub_warns_once_of_a_long_url(hub, recwarn):
    hub.client_url(user="ada", roles=MANY_ROLES[:10])
    assert len(recwarn) == 0
    url = hub.client_url(user="ada", roles=MANY_ROLES)
    hub.client_url(user="bob", roles=MANY_ROLES * 2)
    [warning] = recwarn
    assert f"has {len(url)} bytes" in str(warning.message)
    assert "oncewire_client" not in warning.filename


@pytest.mark.filterwarnings("ignore:The client URL")
def test_a_long_url_that_keeps_failing_is_reported_once_and_replaced(
    device, relay, caplog
):
    too_long = b"HTTP/1.1 414 Too Long\r\nContent-Length: 0\r\n\r\n"
    relay.answer = lambda line: too_long if len(line) > 8192 else None
    device.connect().close()
    device.claims["roles"] = MANY_ROLES
    client = device.start()
    until(lambda: len(relay.requests) > link.LONG_URL_FAILURES + 2)
    device.claims["roles"] = [SEND]
    assert client.publish("plain", 1)
    client.close()
    [error] = [r.getMessage() for r in caplog.records if r.levelno == logging.ERROR]
    assert "bytes" in error
    assert "fewer roles" in error
    assert "eyJ" not in error


def test_a_short_url_is_not_blamed_for_an_outage(device, relay, caplog):
    relay.go_offline()
    with device.start():
        until(lambda: len(relay.requests) > link.LONG_URL_FAILURES)
    assert "fewer roles" not in caplog.text
