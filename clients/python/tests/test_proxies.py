"""The proxies in the environment are for other machines, and never for this one."""

import socket

import pytest
from oncewire_client import Unavailable

VARIABLES = {"http_proxy": "http://127.0.0.1:1", "all_proxy": "socks5://127.0.0.1:1"}


@pytest.fixture(autouse=True)
def without_exceptions(monkeypatch):
    monkeypatch.setenv("no_proxy", "")


@pytest.mark.parametrize("variable", VARIABLES)
def test_a_hub_reaches_a_local_gateway_directly(hub, monkeypatch, variable):
    monkeypatch.setenv(variable, VARIABLES[variable])
    assert hub.publish("room.1", 1)


def test_a_client_reaches_a_local_gateway_directly(device, monkeypatch):
    monkeypatch.setenv("http_proxy", VARIABLES["http_proxy"])
    assert device.start().publish("plain", 1)


@pytest.mark.parametrize(
    "host, is_direct",
    [
        ("127.8.9.10", True),
        ("[::1]", True),
        ("[::ffff:127.0.0.1]", True),
        ("LocalHost", True),
        ("localhost.", True),
        ("app.localhost", True),
        ("128.0.0.1", False),
        ("127.0.0.1.example", False),
        ("localhost.example", False),
        ("notlocalhost", False),
    ],
)
def test_only_other_hosts_go_through_the_proxy(connect, monkeypatch, host, is_direct):
    with socket.create_server(("127.0.0.1", 0)) as proxy:
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{proxy.getsockname()[1]}")
        monkeypatch.setattr("oncewire_client._hub.rest.RESPONSE_SECONDS_MIN", 0.2)
        hub = connect(f"Endpoint=http://{host}:1;AccessKey={'k' * 32}", retry_seconds=0)
        with pytest.raises(Unavailable):
            hub.history("room.1")
        proxy.setblocking(False)
        if is_direct:
            pytest.raises(BlockingIOError, proxy.accept)
        else:
            proxy.accept()[0].close()
