"""Each test gets a real gateway. A test that takes `form` or `hub` runs once for `Hub` and once for `AsyncHub`."""

import asyncio
import functools
import inspect
import os
import socket
from types import SimpleNamespace

import pytest
from device import Device
from oncewire_client import AsyncHub, Hub
from oncewire_client._client import api
from oncewire_client._hub import async_transport, blocking_transport, rest
from support import PATIENCE_SECONDS, Program, Proxy, checked_gateway

RETRY_SECONDS = 60
# `room.*` and `answers` keep their history.
SETTINGS = {
    "hubs": {
        "chat": {
            "history": [
                {"groups": groups, "messages_max": 5000}
                for groups in ("room.*", "answers")
            ]
        }
    }
}


class Awaited:
    """Awaits each call of an AsyncHub, so that one test serves both forms."""

    def __init__(self, hub, runner):
        self._hub = hub
        self._runner = runner

    def __getattr__(self, name):
        async def collect(items):
            return [item async for item in items]

        def call(*args, **kwargs):
            result = getattr(self._hub, name)(*args, **kwargs)
            if inspect.isasyncgen(result):
                result = collect(result)
            return self._runner.run(result) if inspect.iscoroutine(result) else result

        return call


@pytest.fixture
def gateway():
    with checked_gateway(SETTINGS) as gateway:
        yield gateway


@pytest.fixture
def proxy(gateway):
    proxy = Proxy(gateway)
    yield proxy
    proxy.close()


@pytest.fixture(params=["blocking", "async"])
def form(request):
    return request.param


@pytest.fixture
def connect_as_is(form):
    """Makes a hub of the test's form, with the package's own defaults."""
    hubs = []

    def connect(connection_string, **options):
        if form == "blocking":
            hubs.append(Hub("chat", connection_string, **options))
        else:
            hubs.append(Awaited(AsyncHub("chat", connection_string, **options), runner))
        return hubs[-1]

    with asyncio.Runner() as runner:
        yield connect
        for hub in hubs:
            hub.close()


@pytest.fixture
def connect(connect_as_is):
    """Makes a hub of the test's form, which waits for a slow machine."""
    return functools.partial(connect_as_is, retry_seconds=RETRY_SECONDS)


@pytest.fixture
def patient_attempts(monkeypatch):
    """Keeps a pause of the machine from ending an attempt or an idle connection."""
    monkeypatch.setattr(rest, "_attempt_seconds", lambda deadline: PATIENCE_SECONDS)
    monkeypatch.setattr(rest, "CONNECT_SECONDS_MIN", PATIENCE_SECONDS)
    for transport in (async_transport, blocking_transport):
        monkeypatch.setattr(transport, "IDLE_SECONDS_MAX", PATIENCE_SECONDS)


@pytest.fixture
def name_server(monkeypatch):
    """Resolves each name to this machine. A name has an address for each port that
    `name_server.ports(port)` returns.
    """

    def resolve(host, port, *_, **__):
        kind = (socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "")
        return [(*kind, ("127.0.0.1", one)) for one in name_server.ports(port)]

    name_server = SimpleNamespace(ports=lambda port: [port])
    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setenv("no_proxy", "*")
    return name_server


@pytest.fixture
def hub(connect, gateway):
    return connect(gateway.connection_string)


@pytest.fixture
def admin(gateway):
    """A direct connection, from which a test looks on."""
    with Hub("chat", gateway.connection_string, retry_seconds=RETRY_SECONDS) as hub:
        yield hub


@pytest.fixture
def run(tmp_path):
    """Starts a command in an empty folder, and kills it after the test."""
    programs = []

    def run(*command, **variables):
        programs.append(Program(command, tmp_path, os.environ | variables))
        return programs[-1]

    yield run
    for program in programs:
        program.kill()
    for program in programs:
        program.log.check()


@pytest.fixture
def device(gateway, admin, tmp_path, monkeypatch):
    # Many tests close a client that is offline.
    monkeypatch.setattr(api, "CLOSE_FLUSH_SECONDS", 0.01)
    device = Device(gateway, admin, tmp_path / "device.db")
    yield device
    device.close()


@pytest.fixture
def relay(device):
    return device.relay
