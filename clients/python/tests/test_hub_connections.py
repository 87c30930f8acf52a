"""Many calls at once share a limited number of connections."""

import asyncio
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from mock_server import MockServer
from oncewire_client import AsyncHub, Hub, OutcomeUnknown, Unavailable
from oncewire_client._hub import (
    async_transport,
    blocking_transport,
    connection_limit,
    rest,
)
from support import PATIENCE_SECONDS, until


@pytest.fixture
def server():
    with MockServer() as server:
        yield server


@pytest.fixture
def one_connection(monkeypatch):
    monkeypatch.setattr(connection_limit, "CONNECTIONS_MAX", 1)


def publish_at_once(form, server, count, retry_seconds):
    """Returns each call's result or error."""
    kind = Hub if form == "blocking" else AsyncHub
    hub = kind("chat", server.connection_string, retry_seconds=retry_seconds)
    if form == "blocking":
        with hub, ThreadPoolExecutor(count) as threads:
            calls = [threads.submit(hub.publish, "a", 1) for _ in range(count)]
        return [call.exception() or call.result() for call in calls]

    async def main():
        async with hub:
            calls = [hub.publish("a", 1) for _ in range(count)]
            return await asyncio.gather(*calls, return_exceptions=True)

    return asyncio.run(main())


def test_3000_calls_at_once_use_100_connections(server, patient_attempts):
    assert publish_at_once("async", server, 3000, PATIENCE_SECONDS) == [True] * 3000
    assert len(server.connections) == 100


def test_a_call_waits_for_as_long_as_others_succeed(
    form, server, one_connection, patient_attempts, monkeypatch
):
    def answer_slowly(path):
        time.sleep(0.05)
        # The last call must still have the time for a retry.
        return len(server.requests) != 80

    # Only the answers take time, so a pause can't look like a silent gateway.
    start = time.monotonic()
    clock = SimpleNamespace(monotonic=lambda: start + 0.05 * len(server.requests))
    monkeypatch.setattr(rest, "time", clock)
    monkeypatch.setattr(rest, "RESPONSE_SECONDS_MIN", 2)
    server.answers = answer_slowly
    assert publish_at_once(form, server, 80, retry_seconds=2) == [True] * 80
    assert len(server.connections) == 2


def test_waiting_calls_give_up_on_a_frozen_gateway(
    form, server, one_connection, monkeypatch
):
    thawed = threading.Event()
    monkeypatch.setattr(rest, "RESPONSE_SECONDS_MIN", 1)
    server.answers = lambda path: thawed.wait(PATIENCE_SECONDS)
    errors = publish_at_once(form, server, 50, retry_seconds=0)
    thawed.set()
    assert {type(error) for error in errors} == {OutcomeUnknown, Unavailable}
    unknown = [error for error in errors if isinstance(error, OutcomeUnknown)]
    assert len(server.requests) <= len(unknown) < 25


def test_cancelled_calls_pass_the_connection_on(
    server, one_connection, patient_attempts
):
    async def main():
        address = server.connection_string
        async with AsyncHub("chat", address, retry_seconds=PATIENCE_SECONDS) as hub:
            calls = [asyncio.create_task(hub.publish(name, 1)) for name in "abcd"]
            await asyncio.sleep(0)
            calls[0].cancel()
            calls[1].cancel()
            assert await asyncio.gather(*calls[2:]) == [True, True]

    asyncio.run(main())
    assert [path.split("/")[-2] for path, _ in server.requests] == ["c", "d"]


def test_a_hub_that_is_dropped_closes_its_connection(server, monkeypatch):
    monkeypatch.setattr(async_transport, "IDLE_SECONDS_MAX", 3600)

    def is_closed():
        return server.connections[0].fileno() == -1

    async def main():
        await AsyncHub("chat", server.connection_string).publish("a", 1)
        await asyncio.to_thread(until, is_closed)

    asyncio.run(main())


def test_a_connection_that_a_router_may_have_forgotten_is_not_used_again(
    server, patient_attempts, monkeypatch
):
    with Hub("chat", server.connection_string) as hub:
        assert hub.publish("a", 1) and hub.publish("a", 2)
        assert len(server.connections) == 1
        monkeypatch.setattr(blocking_transport, "IDLE_SECONDS_MAX", 0)
        assert hub.publish("a", 3)
        assert len(server.connections) == 2


def test_a_signal_handler_may_publish_while_a_call_takes_a_connection(server, run):
    program = """
import signal, sys
from oncewire_client import Hub

def interrupt(frame, event, function):
    if event == "c_call" and function.__name__ == "pop":
        signal.raise_signal(signal.SIGTERM)

hub = Hub("chat", retry_seconds=300)
hub.publish("a", "first")
signal.signal(signal.SIGTERM, lambda *_: hub.publish("handler", 1))
sys.setprofile(interrupt)
hub.publish("a", "interrupted")
sys.setprofile(None)
"""
    address = server.connection_string
    assert run(sys.executable, "-c", program, ONCEWIRE_CONNECT=address).wait() == 0
    assert any("/handler/" in path for path, _ in server.requests)


def test_jobs_do_not_wait_behind_the_applications_calls(
    admin, proxy, one_connection, monkeypatch
):
    # The publish keeps the only connection until the jobs are completed.
    monkeypatch.setattr(rest, "_attempt_seconds", lambda deadline: 3600)
    thawed = threading.Event()
    proxy.blocks = lambda line: ":send" in line and not thawed.wait()
    admin.put_subscription("jobs", ["jobs"], ack_wait_seconds=3600)
    admin.publish("jobs", "explicit")
    admin.publish("jobs", "implicit")

    async def handle(job):
        if job.data == "explicit":
            await job.complete()

    def are_completed():
        return admin.get_subscription("jobs")["completed"] == 2

    async def main():
        address = proxy.connection_string
        async with AsyncHub("chat", address, retry_seconds=PATIENCE_SECONDS) as hub:
            held = asyncio.create_task(hub.publish("room.1", 1))
            working = asyncio.create_task(hub.work("jobs", handle))
            try:
                await asyncio.to_thread(until, are_completed)
            finally:
                thawed.set()
            await held
        await working

    asyncio.run(main())
