"""`Hub` takes an application's own types, and costs it little CPU time and few log lines."""

import asyncio
import contextlib
import ssl
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from uuid import UUID

import certifi
import pytest
from oncewire_client import AsyncHub, Hub, Message, Unauthorized, Unavailable
from oncewire_client._hub import rest, worker
from support import data_in, until

ID = "12345678-1234-5678-1234-567812345678"


def test_ids_decimals_and_dates_are_sent_as_strings(hub):
    row = {
        "id": UUID(ID),
        "prices": (Decimal("1.50"), 2),
        "at": {"created": datetime(2030, 1, 2, 3, 4, 5, 6, UTC), "opens": time(9)},
        date(2030, 1, 2): {UUID(ID): None},
    }
    expected = {
        "id": ID,
        "prices": ["1.50", 2],
        "at": {"created": "2030-01-02T03:04:05.000006+00:00", "opens": "09:00:00"},
        "2030-01-02": {ID: None},
    }
    hub.publish("room.1", row)
    hub.transaction([Message("room.1", row)])
    hub.stream("room.1", [row])
    assert data_in(hub, "room.1")[:3] == [expected] * 3
    with pytest.raises(TypeError):
        hub.publish("room.1", [UUID(ID), {1}])


def test_certificates_are_loaded_once_and_only_for_https(
    gateway, monkeypatch, tmp_path
):
    def call_often(connection_string):
        shared = AsyncHub("chat", connection_string, retry_seconds=0)

        async def call():
            async with shared:
                await shared.history("room.1")

        for _ in range(2):
            hub = Hub("chat", connection_string, retry_seconds=0)
            with contextlib.suppress(Unavailable), hub:
                hub.history("room.1")
            # Like Django's `async_to_sync`, this makes an event loop for each call.
            with contextlib.suppress(Unavailable):
                asyncio.run(call())

    loads = []
    monkeypatch.setattr(
        ssl.SSLContext, "load_verify_locations", lambda *_: loads.append(1)
    )
    # No other test has made a context with this file.
    (tmp_path / "authorities.pem").symlink_to(certifi.where())
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "authorities.pem"))
    call_often(gateway.connection_string)
    assert loads == []
    call_often(gateway.connection_string.replace("http:", "https:"))
    assert loads == [1]


def test_a_request_is_not_logged(hub, caplog):
    caplog.set_level("INFO")
    hub.publish("room.1", 1)
    assert caplog.messages == []


def test_only_an_async_hub_imports_aiohttp(gateway, run):
    script = """
import sys, oncewire_client
oncewire_client.Hub("chat", retry_seconds=60).publish("room.1", 1)
assert "aiohttp" not in sys.modules
"""
    connect = gateway.connection_string
    assert run(sys.executable, "-c", script, ONCEWIRE_CONNECT=connect).wait() == 0


def test_an_async_hub_that_is_never_closed_prints_nothing(gateway, run):
    script = """
import asyncio, functools, gc
import oncewire_client

# By default, an attempt ends after 5 s, and the retry prints a warning.
AsyncHub = functools.partial(oncewire_client.AsyncHub, retry_seconds=60)

async def main():
    await AsyncHub("chat").publish("room.1", "dropped")
    gc.collect()
    await hub.publish("room.1", "global")
    await AsyncHub("chat").publish("room.1", "dropped at the end")

hub = AsyncHub("chat")
asyncio.run(main())
asyncio.run(main())
asyncio.new_event_loop().run_until_complete(main())
"""
    connect = gateway.connection_string
    program = run(sys.executable, "-c", script, ONCEWIRE_CONNECT=connect)
    assert (program.wait(), program.lines) == (0, [])


def test_a_worker_warns_once_of_each_outage(admin, proxy, caplog, monkeypatch):
    def block(request_line):
        blocked.append(request_line)
        return True

    monkeypatch.setattr(worker, "OUTAGE_WARNING_SECONDS", 0.01)
    admin.put_subscription("jobs", ["jobs"])
    blocked = []
    with ThreadPoolExecutor() as threads, Hub("chat", proxy.connection_string) as hub:
        threads.submit(hub.work, "jobs", lambda job: None)
        until(lambda: any(":pull" in line for line in proxy.requests))
        for outage in (1, 2):
            blocked.clear()
            proxy.blocks = block
            until(lambda: len(blocked) >= 8)
            assert caplog.text.count("waits for the gateway") == outage
            proxy.blocks = lambda request_line: False
            admin.publish("jobs", outage)
            until(
                lambda count=outage: (
                    admin.get_subscription("jobs")["completed"] == count
                )
            )


def test_a_wrong_clock_gets_the_gateways_time(hub, monkeypatch):
    class Yesterday(datetime):
        @classmethod
        def now(cls, zone):
            return super().now(zone) - timedelta(days=1)

    monkeypatch.setattr(rest, "datetime", Yesterday)
    with pytest.raises(Unauthorized, match=r"The gateway's time is \d{4}-"):
        hub.publish("room.1", 1)
