"""`Hub.publish` with `latest`."""

import asyncio
import contextlib
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx
import pytest
from oncewire_client import AsyncHub, Hub, OutcomeUnknown, Refused, Unavailable
from oncewire_client._hub import latest
from oncewire_client._hub.transport import NoResponse
from support import PATIENCE_SECONDS, data_in, until


class Publisher:
    """Starts calls of one hub, each in its own thread. Under asyncio, each call also has
    its own event loop. `before(request)` runs before each HTTP request.
    """

    def __init__(self, form, connection_string, pool):
        self.form = form
        self.hub = (Hub if form == "blocking" else AsyncHub)(
            "chat", connection_string, retry_seconds=PATIENCE_SECONDS
        )
        self.operations = getattr(self.hub, "_async", self.hub)
        self.before = lambda request: None
        self.released = threading.Event()
        self._pool = pool
        transport = self.hub._rest.transport
        send = transport.request

        async def request(request, timeouts):
            self.before(request)
            return await send(request, timeouts)

        transport.request = request

    def publish(self, value, group="room.a", latest=True, **options):
        result = self.hub.publish(group, value, latest=latest, **options)
        if self.form == "blocking":
            return result

        async def finish():
            async with self.hub:
                return await result

        return asyncio.run(finish())

    def start(self, value):
        """Returns once the call has its place."""
        before = self._turns()
        call = self._pool.submit(self.publish, value)
        until(lambda: call.done() or self._turns() != before)
        return call

    def hold(self, value):
        """Starts a call whose request waits for `released`."""
        is_held = threading.Event()

        def wait(request):
            if request.content == str(value).encode():
                is_held.set()
                self.released.wait(PATIENCE_SECONDS)

        self.before = wait
        call = self._pool.submit(self.publish, value)
        assert is_held.wait(PATIENCE_SECONDS)
        return call

    def time_out(self, value, group="room.a"):
        """Returns the request of a call that has given up, for a late delivery."""
        requests = []

        def lose(request):
            requests.append(request)
            raise NoResponse(TimeoutError(), was_sent=True, is_timeout=True)

        self.before = lose
        self.hub._rest.retry_seconds = 0
        with pytest.raises(OutcomeUnknown):
            self.publish(value, group)
        self.hub._rest.retry_seconds = PATIENCE_SECONDS
        self.before = lambda request: None
        return requests[0]

    @property
    def values(self):
        return self.operations._latest.get(os.getpid())

    def _turns(self):
        return list(self.values._turns.get("room.a", [])) if self.values else []


@pytest.fixture
def publisher(form, gateway):
    with ThreadPoolExecutor(40) as pool:
        publisher = Publisher(form, gateway.connection_string, pool)
        yield publisher
        publisher.released.set()
    if form == "blocking":
        publisher.hub.close()


def deliver(request):
    with httpx.Client(trust_env=False, timeout=PATIENCE_SECONDS) as client:
        url = request.endpoint + request.path
        response = client.post(url, content=request.content, headers=request.headers)
        assert response.is_success


def test_one_value_is_sent_and_only_the_newest_waits(publisher, admin):
    first = publisher.hold(1)
    second, third, fourth = [publisher.start(value) for value in (2, 3, 4)]
    assert (second.result(), third.result()) == (None, None)
    assert publisher.publish(9, "room.b") is True
    assert data_in(admin, "room.a") == []
    publisher.released.set()
    assert (first.result(), fourth.result()) == (True, True)
    assert data_in(admin, "room.a") == [1, 4]
    assert (publisher.values._turns, publisher.values._unanswered) == ({}, {})


def test_a_duplicate_is_false_and_a_refusal_frees_the_turn(publisher):
    assert publisher.publish(1, message_id="a") is True
    assert publisher.publish(1, message_id="a") is False
    with pytest.raises(Refused):
        publisher.publish(2, ttl_seconds=10**6)
    assert publisher.values._unanswered == {}
    assert publisher.publish(3) is True


def test_no_value_goes_backwards_across_a_restart(publisher, gateway, admin):
    publisher.publish(0)
    gateway.crash()
    calls = [publisher.start(value) for value in range(1, 20)]
    gateway.restart()
    assert [call.result() for call in calls] == [True, *[None] * 17, True]
    assert data_in(admin, "room.a") == [0, 1, 19]


def test_a_request_that_timed_out_cannot_arrive_after_a_newer_value(publisher, admin):
    late = publisher.time_out(1)
    assert publisher.publish(2) is True
    deliver(late)
    assert data_in(admin, "room.a") == [1, 2]


def test_a_request_that_timed_out_cannot_arrive_after_an_ordinary_one(publisher, admin):
    late = publisher.time_out(90)
    assert publisher.publish("done", latest=False) is True
    deliver(late)
    publisher.publish(0)
    assert data_in(admin, "room.a") == [90, "done", 0]


def test_an_ordinary_publish_follows_the_groups_earlier_values(gateway, admin):
    async def main():
        async with AsyncHub(
            "chat", gateway.connection_string, retry_seconds=PATIENCE_SECONDS
        ) as hub:
            send = hub._rest.transport.request
            released = asyncio.Event()

            async def request(request, timeouts):
                if request.content == b"10":
                    await released.wait()
                return await send(request, timeouts)

            hub._rest.transport.request = request
            calls = asyncio.gather(
                hub.publish("room.a", 10, latest=True),
                hub.publish("room.a", 90, latest=True),
                hub.publish("room.a", "done"),
            )
            await hub.publish("room.b", "is not held up")
            released.set()
            assert await calls == [True, True, True]

    asyncio.run(main())
    assert data_in(admin, "room.a") == [10, 90, "done"]


def test_a_value_follows_an_earlier_ordinary_publish(gateway, admin):
    async def main():
        async with AsyncHub(
            "chat", gateway.connection_string, retry_seconds=PATIENCE_SECONDS
        ) as hub:
            send = hub._rest.transport.request
            released = asyncio.Event()

            async def request(request, timeouts):
                if request.content == b"100":
                    await released.wait()
                return await send(request, timeouts)

            hub._rest.transport.request = request
            calls = asyncio.gather(
                hub.publish("room.a", 90, latest=True),
                hub.publish("room.a", 100),
                hub.publish("room.a", 0, latest=True),
            )
            for value in range(5):
                await hub.publish("room.b", value, latest=True)
            released.set()
            assert await calls == [True, True, True]

    asyncio.run(main())
    assert data_in(admin, "room.a") == [90, 100, 0]


def test_a_value_is_not_sent_while_the_previous_one_has_no_answer(publisher, admin):
    publisher.time_out(1)

    def lose_the_first(request):
        if request.content == b"1":
            raise NoResponse(TimeoutError(), was_sent=True, is_timeout=True)

    publisher.before = lose_the_first
    publisher.hub._rest.retry_seconds = 0
    with pytest.raises(Unavailable):
        publisher.publish(2)
    assert data_in(admin, "room.a") == []


def test_a_request_that_is_too_old_to_repeat_holds_nothing_up(publisher, admin):
    publisher.time_out(1)
    identity = publisher.values._unanswered["room.a"].identity
    identity["repeatability-first-sent"] = "Sat, 01 Jan 2000 00:00:00 GMT"
    assert publisher.publish(2) is True
    assert data_in(admin, "room.a") == [2]


def test_only_the_newest_unanswered_requests_are_kept(publisher, monkeypatch):
    monkeypatch.setattr(latest, "UNANSWERED_MAX", 2)
    for group in "abc":
        publisher.time_out(1, group)
    assert list(publisher.values._unanswered) == ["b", "c"]


def test_a_call_does_not_wait_forever_for_its_turn(publisher, monkeypatch):
    publisher.hold(1)
    monkeypatch.setattr(latest, "RESPONSE_SECONDS_MAX", 0.01)
    publisher.hub._rest.retry_seconds = 0
    with pytest.raises(Unavailable):
        publisher.publish(2)


def test_a_forked_child_does_not_wait_for_its_parents_call(publisher, monkeypatch):
    first = publisher.hold(1)
    with monkeypatch.context() as child:
        child.setattr(os, "getpid", lambda: -1)
        assert publisher.publish(2) is True
    assert not first.done()


def test_cancelled_tasks_pass_the_turn_on_and_keep_the_order(gateway, admin):
    late = []

    async def main():
        async with AsyncHub(
            "chat", gateway.connection_string, retry_seconds=PATIENCE_SECONDS
        ) as hub:
            transport = hub._rest.transport

            async def hang(request, timeouts):
                del transport.request
                late.append(request)
                await asyncio.Event().wait()

            async def start(value):
                task = asyncio.create_task(hub.publish("room.a", value, latest=True))
                await asyncio.sleep(0)
                return task

            transport.request = hang
            sending, waiting = await start(1), await start(2)
            waiting.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await waiting
            replaced, newest = await start(3), await start(4)
            sending.cancel()
            assert (await replaced, await newest) == (None, True)

    asyncio.run(main())
    deliver(*late)
    assert data_in(admin, "room.a") == [1, 4]


def test_a_member_that_was_away_gets_only_the_newest_value(hub, device, relay):
    reader = device.connect().group("plain")
    reader.joined(PATIENCE_SECONDS)
    relay.go_offline()
    for value in range(5):
        hub.publish("plain", value, latest=True)
    hub.publish("plain", "chat")
    relay.heal()
    assert [reader.get(PATIENCE_SECONDS).data for _ in range(2)] == [4, "chat"]
    assert reader.gaps == 0
