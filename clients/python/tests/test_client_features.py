"""`Client` together with the gateway's other features, and behind TLS and a proxy."""

import asyncio
import contextlib
import itertools
import json
import ssl
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from device import JOIN, SEND, joined, read
from oncewire_client import AccessDenied, AsyncClient, Message, Refused
from oncewire_client._client.outbox import Outbox
from oncewire_client._client.store import Store
from oncewire_client._client.wire import encode_publish
from support import PATIENCE_SECONDS, checked_gateway, data_in, until
from websockets.sync.client import connect


class ConnectHandler(BaseHTTPRequestHandler):
    def do_OPTIONS(self):
        self.send_response(200)
        self.send_header("WebHook-Allowed-Origin", "*")
        self.end_headers()

    def do_POST(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.send_response(self.server.status)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(self.server.answer).encode())


@pytest.fixture
def handler():
    with ThreadingHTTPServer(("127.0.0.1", 0), ConnectHandler) as server:
        server.status = 200
        server.answer = {}
        threading.Thread(target=server.serve_forever, args=[0.05]).start()
        yield server
        server.shutdown()


@pytest.fixture
def gateway(handler, request):
    url = f"http://127.0.0.1:{handler.server_port}/"
    hub = {
        "history": [{"groups": "room.*"}],
        "event_handlers": [{"url_template": url, "system_events": ["connect"]}],
    }
    settings = {"compression": True, "hubs": {"chat": hub}}
    settings |= getattr(request, "param", {})
    with checked_gateway(settings) as gateway:
        yield gateway


def test_a_connect_handler_gives_the_groups_and_roles(device, handler, admin):
    device.claims["roles"] = []
    handler.answer = {"groups": ["room.a"], "roles": [SEND]}
    client = device.start(response_seconds=1)
    reader = joined(client.group("room.a", rewind=5))
    client.publish("room.a", 1)
    assert read(reader, 1) == [1]
    admin.revoke_tokens("ada")
    client.publish("room.a", 2)
    assert read(reader, 1) == [2]
    with device.lost_session():
        admin.publish("room.a", "missed")
    client.publish("room.a", 3)
    assert (read(reader, 2), reader.gaps) == (["missed", 3], 0)


def test_a_group_that_only_a_renewals_handler_names_is_continued(
    device, handler, admin
):
    device.claims["roles"] = [SEND]
    client = device.connect()
    handler.answer = {"groups": ["room.a"]}
    admin.revoke_tokens("ada")
    client.publish("plain", "renewed")
    reader = joined(client.group("room.a"))
    with device.lost_session():
        admin.publish("room.a", "missed")
    client.publish("room.a", "back")
    assert (read(reader, 1), reader.gaps) == (["missed"], 0)


def test_a_connect_handler_can_refuse_a_fixed_url(device, handler):
    handler.status = 401
    with pytest.raises(AccessDenied):
        device.start(device.url()).publish("plain", 1)


def test_the_queue_is_never_published_as_another_user(device, handler, admin):
    client = device.connect()
    with device.lost_session():
        client.enqueue("room.a", 1)
        handler.answer = {"userId": "bob"}
    with pytest.raises(AccessDenied):
        client.flush(PATIENCE_SECONDS)
    assert data_in(admin, "room.a") == []


@pytest.mark.parametrize("gateway", [{"messages_per_second": 4}], indirect=True)
def test_a_rate_limit_keeps_the_order(device):
    client = device.start()
    for number in range(26):
        client.enqueue("room.a", number)
    reader = client.group("room.a", rewind=100)
    assert (read(reader, 26), reader.gaps) == (list(range(26)), 0)


def test_no_more_bytes_are_in_flight_than_may_wait_for_a_rate_limit():
    for length, allowed in [(690_000, 3), (1_000_000, 2), (3_000_000, 1)]:
        outbox = Outbox(Store(), 1000, itertools.count(1).__next__)
        for _ in range(5):
            outbox.add(encode_publish(Message("room.a", "x" * length)))
        assert len(outbox.due(2**22)) == allowed
        assert outbox.due(2**22) == []
        outbox.on_ack(1, None, "")
        assert len(outbox.due(2**22)) == 1


@pytest.mark.parametrize("gateway", [{"outbox_messages_max": 600}], indirect=True)
def test_100_groups_that_have_missed_more_than_the_outbox_keep_their_session(
    device, relay, admin
):
    names = [f"room.{number}" for number in range(100)]
    device.claims |= {"roles": [], "groups": names}
    client = device.start()
    readers = [client.group(name) for name in names]
    for reader in readers:
        joined(reader)
    sessions = {client.connection_id}
    with device.lost_session():
        for number in range(90):
            admin.transaction(Message(name, number) for name in names)
    until(lambda: client.connection_id not in sessions)
    sessions.add(client.connection_id)
    for reader in readers:
        joined(reader)
    admin.transaction(Message(name, "end") for name in names)
    for reader in readers:
        numbers = list(iter(lambda: read(reader, 1)[0], "end"))  # noqa: B023
        assert numbers == list(range(90 - len(numbers), 90))
        assert reader.gaps == (len(numbers) < 90)
    assert any(reader.gaps for reader in readers)
    assert client.connection_id in sessions


@pytest.mark.parametrize(
    "gateway", [{"messages_per_second": 5, "compression": False}], indirect=True
)
def test_100_groups_are_joined_under_a_rate_limit_in_one_session(device, relay):
    names = [f"room.{number}" for number in range(100)]
    device.claims["groups"] = names
    client = device.connect()
    client.publish("other", 1)
    events = [frame.get("event") for frame in relay.frames]
    assert events.count("connected") == 1 and "ended" not in events
    requests = [frame["group"] for frame in relay.frames if "group" in frame]
    assert requests[-101:] == [*sorted(names), "other"]


@pytest.mark.parametrize("gateway", [{"message_bytes_max": 4096}], indirect=True)
def test_an_oversized_join_is_refused(device):
    client = device.start()
    refused = client.group("plain", metadata={"state": "x" * 5000})
    with pytest.raises(Refused, match="message_bytes_max"):
        joined(refused)
    # The refused reader still exists, and must not keep the group from the next one.
    joined(client.group("plain"))


def test_no_message_of_another_client_stops_a_reader(device, gateway):
    reader = joined(device.start().group("room.a"))
    for fields, data in [
        ('"metadata":{"only":"metadata"}', ""),
        ('"dataType":"binary","data":""', b""),
        ('"dataType":"json","data":' + "9" * 5000, float("inf")),
        ('"dataType":"text","data":"soon gone","ttlSeconds":300', "soon gone"),
    ]:
        url = gateway.client_url(user="bob")
        with connect(url, subprotocols=["json.webpubsub.azure.v1"]) as other:
            other.send(f'{{"type":"sendToGroup","group":"room.a",{fields}}}')
            assert read(reader, 1) == [data]


@pytest.mark.parametrize("host", ["gateway.example", "gateway.example."])
def test_tls_through_a_proxy(gateway, admin, tmp_path, monkeypatch, host):
    command = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key"
        " -out cert -subj /CN=test -addext subjectAltName=DNS:gateway.example"
    )
    subprocess.run(command.split(), cwd=tmp_path, check=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "cert", tmp_path / "key")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "cert"))
    url = admin.client_url(endpoint=f"https://{host}", roles=[JOIN, SEND])
    tunnels = []

    async def copy(source, target):
        with contextlib.suppress(OSError), contextlib.closing(target):
            while data := await source.read(65536):
                target.write(data)

    async def tunnel(from_client, to_client):
        await from_client.readuntil(b"\r\n\r\n")
        to_client.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await to_client.start_tls(context)
        tunnels.append(to_client.transport)
        port = gateway.endpoint.rpartition(":")[2]
        from_gateway, to_gateway = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(
            copy(from_client, to_gateway), copy(from_gateway, to_client)
        )

    async def main():
        proxy = await asyncio.start_server(tunnel, "127.0.0.1", 0)
        port = proxy.sockets[0].getsockname()[1]
        monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{port}")
        async with proxy, AsyncClient(url, retry_seconds=PATIENCE_SECONDS) as client:
            reader = client.group("room.a")
            await reader.joined()
            faults = [
                lambda: tunnels[-1].abort(),
                lambda: tunnels[-1].close(),
                lambda: admin.request("DELETE", f"connections/{client.connection_id}"),
            ]
            for number, fault in enumerate(faults):
                large = str(number) * 300_000
                fault()
                await client.publish("room.a", large)
                assert ((await reader.get()).data, reader.gaps) == (large, 0)

    asyncio.run(asyncio.wait_for(main(), PATIENCE_SECONDS))
