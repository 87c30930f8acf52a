"""`Client` with `latest` values, as their publisher and as their reader."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from device import JOIN, joined, read
from oncewire_client import QueueFull, Unauthorized
from oncewire_client._client import inbox
from oncewire_client._client.store import FileStore
from support import PATIENCE_SECONDS, data_in, until


def sent(relay):
    return [(f["data"], f.get("latest")) for f in relay.seen("sendToGroup")]


def test_an_offline_queue_keeps_the_newest_value_also_across_runs(device, relay):
    relay.go_offline()
    with device.start() as client:
        client.enqueue("room.a", 1, latest=True)
        client.enqueue("room.a", "chat")
        client.enqueue("room.b", 2, latest=True)
        client.enqueue("room.a", 3, latest=True)
    client = device.start(queue_max=3)
    client.enqueue("room.a", 4, latest=True)
    with pytest.raises(QueueFull):
        client.enqueue("room.c", 5, latest=True)
    relay.heal()
    client.flush(PATIENCE_SECONDS)
    assert sent(relay) == [("chat", None), (2, True), (4, True)]
    client.close()
    with closing(FileStore(device.store)) as store:
        assert store.load("latest") == {}


def test_one_value_is_in_flight_and_a_replaced_publish_returns_none(
    device, relay, admin
):
    client = device.connect()
    relay.lose("ack")
    client.enqueue("room.a", 1, latest=True)
    until(lambda: relay.seen("ack"))
    with ThreadPoolExecutor() as pool:
        replaced = pool.submit(client.publish, "room.a", 2, latest=True)
        until(lambda: client.queued == 2)
        client.enqueue("room.a", 3, latest=True)
        relay.heal()
        assert replaced.result() is None
    client.flush(PATIENCE_SECONDS)
    assert client.publish("room.a", 4, latest=True, message_id="a") is True
    assert client.publish("room.a", 4, latest=True, message_id="a") is False
    assert data_in(admin, "room.a") == [1, 3, 4]


def test_a_failed_value_is_logged_and_cannot_be_retried(device, caplog):
    device.claims["roles"] = [JOIN]
    client = device.connect(response_seconds=1)
    client.enqueue("room.a", 1, latest=True)
    until(lambda: "A latest value for room.a has failed" in caplog.text)
    assert client.failed() == []
    with pytest.raises(Unauthorized):
        client.publish("room.a", 2, latest=True)


def test_a_slow_reader_of_values_holds_a_bounded_number_and_gets_a_gap(
    device, admin, monkeypatch
):
    monkeypatch.setattr(inbox, "UNREAD_MAX", 3)
    client = device.connect(store=None)
    reader = joined(client.group("plain"))
    for value in range(1, 9):
        admin.publish("plain", value, latest=True)
        device.has_stored(value)
    assert client.publish("other", "The full inbox holds up no ack") is True
    assert (read(reader, 3), reader.gaps) == ([6, 7, 8], 1)
