"""`Client` publishes each message once and in order, or says that it has not."""

import json
import shutil
import sqlite3
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import date
from decimal import Decimal

import pytest
from device import JOIN, SEND, joined, read
from oncewire_client import (
    Closed,
    OutcomeUnknown,
    PayloadMismatch,
    QueueFull,
    Refused,
    StoreError,
    Unauthorized,
    Unavailable,
)
from oncewire_client._client import api, outbox, wire
from support import PATIENCE_SECONDS, data_in, until


def enqueue(client, items, group="room.a"):
    for item in items:
        client.enqueue(group, item)


def published(client, admin):
    client.flush(PATIENCE_SECONDS)
    return data_in(admin, "room.a")


def test_data_ids_and_metadata_are_those_of_hub(device):
    client = device.start()
    reader = joined(client.group("plain"))
    assert client.publish("plain", "é", message_id="a", metadata={"unit": "c"})
    assert not client.publish("plain", "é", message_id="a", metadata={"unit": "c"})
    with pytest.raises(PayloadMismatch):
        client.publish("plain", "other", message_id="a")
    items = [b"\0\xff", {"a": [None, "\ud800"]}, "", json.loads("[" * 63 + "]" * 63)]
    enqueue(client, items, "plain")
    first = reader.get(PATIENCE_SECONDS)
    assert (first.data, first.group, first.user) == ("é", "plain", "ada")
    assert (first.message_id, first.metadata["unit"]) == ("a", "c")
    assert read(reader, 4) == items
    assert client.failed() == []


def test_a_row_of_a_database_is_encoded_as_hub_does(device, admin):
    client = device.start()
    client.enqueue("room.a", {date(2030, 1, 2): [Decimal("1.50")]})
    assert published(client, admin) == [{"2030-01-02": ["1.50"]}]


def test_what_no_frame_can_carry_is_never_sent(device, relay):
    client = device.start()
    for data in ("\ud800", float("nan"), object()):
        with pytest.raises((TypeError, ValueError)):
            client.enqueue("a", data)
    with pytest.raises(Refused, match="message_bytes_max"):
        client.publish("a", "x" * 2**20)
    assert relay.seen("sendToGroup") == []


def test_an_invalid_message_is_refused_alone_and_keeps_the_session(device, admin):
    client = device.connect()
    session = client.connection_id
    mistakes = [
        ("group", {"group": " "}),
        ("group", {"group": "😀" * 513}),
        ("data", {"data": None}),
        ("nested", {"data": json.loads("[" * 64 + "]" * 64)}),
        ("metadata", {"message_id": "é"}),
        ("metadata", {"metadata": {"a b": "c"}}),
        ("metadata", {"metadata": {"a": 1}}),
        ("metadata", {"metadata": dict.fromkeys("abcdefgh", "x" * 1024)}),
    ]
    for number, (_, mistake) in enumerate(mistakes):
        client.enqueue(**{"group": "room.a", "data": "invalid"} | mistake)
        client.enqueue("room.a", number)
    assert published(client, admin) == list(range(len(mistakes)))
    for (word, _), message in zip(mistakes, client.failed(), strict=True):
        assert message.error.code == "BadRequest"
        assert word in str(message.error)
    assert client.connection_id == session


def test_a_bad_frame_fails_what_its_session_has_not_executed(
    device, relay, admin, monkeypatch
):
    def garble(frame, ack_id):
        return b"garbage" if b"garbled" in frame else wire.with_ack_id(frame, ack_id)

    monkeypatch.setattr(outbox, "with_ack_id", garble)
    client = device.connect()
    relay.lose("ack")
    client.enqueue("room.a", "executed")
    until(lambda: relay.seen("ack"))
    relay.go_offline()
    until(lambda: not client.is_connected)
    enqueue(client, ["garbled", "behind it"])
    relay.heal()
    client.flush(PATIENCE_SECONDS)
    client.enqueue("room.a", "later")
    assert published(client, admin) == ["executed", "later"]
    failed = [(message.data, message.error.code) for message in client.failed()]
    assert failed == [("garbled", "BadRequest"), ("behind it", "BadRequest")]


def test_a_message_that_a_proxy_refuses_does_not_block_the_queue(device, relay, admin):
    relay.frame_bytes_max = 1000
    client = device.start()
    enqueue(client, [1, "x" * 1000, 2])
    assert published(client, admin) == [1, 2]
    assert [message.data for message in client.failed()] == ["x" * 1000]


def test_lost_acks_and_a_killed_gateway_repeat_nothing(device, relay, admin, gateway):
    client = device.connect()
    relay.lose("ack")
    enqueue(client, range(5))
    until(lambda: len(relay.seen("ack")) >= 5)
    gateway.restart()
    relay.heal()
    assert published(client, admin) == list(range(5))
    assert client.failed() == []


def test_a_tombstone_decides_what_a_killed_process_has_left(device, relay, admin, run):
    relay.loses = lambda frame: frame["type"] == "ack" or frame.get("data", 0) >= 3
    script = f"""
import time, oncewire_client
client = oncewire_client.Client({device.url()!r}, store="device.db")
for number in range(6):
    client.enqueue("room.a", number)
time.sleep(1000)
"""
    program = run(sys.executable, "-c", script)
    until(lambda: any(frame.get("data") == 5 for frame in relay.frames))
    until(lambda: len(relay.seen("ack")) >= 3)
    with pytest.raises(StoreError, match="another client"):
        device.start()
    program.kill()
    admin.request("POST", "users/ada/:closeConnections")
    relay.heal()
    client = device.start()
    assert published(client, admin) == list(range(6))
    assert client.failed() == []
    assert any(frame.get("event") == "ended" for frame in relay.frames)


def test_without_a_tombstone_only_the_100_sent_are_unknown(device, relay, admin):
    client = device.connect()
    relay.lose("sendToGroup")
    enqueue(client, range(103))
    with device.lost_session():
        client.close()
    relay.loses = lambda frame: frame.get("event") == "ended"
    client = device.start()
    assert published(client, admin) == [100, 101, 102]
    assert [message.data for message in client.failed()] == list(range(100))
    assert {type(message.error) for message in client.failed()} == {OutcomeUnknown}


def test_the_window_ends_after_2_mib(device, relay):
    client = device.connect(retry_seconds=0)
    relay.lose("sendToGroup")
    enqueue(client, ["x" * 700_000] * 3)
    with pytest.raises(Unavailable):
        client.publish("room.a", 1)


def test_an_old_copy_of_the_store_does_not_publish_again(
    device, relay, admin, tmp_path
):
    client = device.connect()
    relay.lose("sendToGroup")
    enqueue(client, range(5))
    with device.lost_session():
        client.close()
    copy = shutil.copy(device.store, tmp_path / "copy.db")
    assert published(device.start(), admin) == list(range(5))
    old = device.start(store=copy)
    assert published(old, admin) == list(range(5))
    assert len(old.failed()) == 5


@pytest.mark.parametrize("loses_session", [False, True])
def test_a_refused_message_never_follows_a_later_one(
    device, relay, admin, loses_session
):
    device.claims["roles"] = [JOIN]
    client = device.connect()
    relay.lose("ack")
    client.enqueue("room.a", "first")
    until(lambda: relay.seen("ack"))
    admin.request(
        "PUT",
        f"permissions/sendToGroup/connections/{client.connection_id}?targetName=room.a",
    )
    device.claims["roles"] = [SEND]
    client.enqueue("room.a", "second")
    until(lambda: data_in(admin, "room.a"))
    if loses_session:
        admin.request("DELETE", f"connections/{client.connection_id}")
    relay.heal()
    assert published(client, admin) == ["second"]
    assert [message.data for message in client.failed()] == ["first"]


def test_backpressure_keeps_the_order(device, relay, admin):
    admin.put_subscription("jobs", ["room.a"], backlog_max=2)
    client = device.start()
    client.publish("room.a", 0)
    client.publish("room.a", 1)
    enqueue(client, range(2, 10))
    until(lambda: sum("error" in ack for ack in relay.seen("ack")) > 8)
    admin.update_subscription("jobs", backlog_max=None)
    assert published(client, admin) == list(range(10))


def test_the_queue_fills_offline_and_is_kept_for_the_next_run(device, relay, admin):
    relay.go_offline()
    with device.start(queue_max=3) as client:
        enqueue(client, range(3))
        for call in (client.enqueue, client.publish):
            with pytest.raises(QueueFull):
                call("room.a", 3)
        with pytest.raises(TimeoutError):
            client.flush(0.01)
    with pytest.raises(Closed):
        client.enqueue("room.a", 3)
    relay.heal()
    with device.start() as client:
        assert published(client, admin) == [0, 1, 2]
    assert device.connect().connection_id == client.connection_id


def test_publish_withdraws_only_what_was_never_sent(device, relay, admin):
    relay.go_offline()
    client = device.start(retry_seconds=0.05)
    with pytest.raises(Unavailable):
        client.publish("room.a", "withdrawn")
    client.enqueue("room.a", "enqueued")
    relay.heal()
    client.flush(PATIENCE_SECONDS)
    relay.lose("sendToGroup")
    with pytest.raises(OutcomeUnknown):
        client.publish("room.a", "sent")
    relay.heal()
    assert published(client, admin) == ["enqueued", "sent"]


def test_any_thread_may_publish(device, admin):
    client = device.start()
    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(lambda number: client.publish("room.a", number), range(40)))
    assert sorted(data_in(admin, "room.a")) == list(range(40))


def test_a_wrong_token_leaves_the_messages_in_the_store(device, admin, caplog):
    device.claims["roles"] = [JOIN]
    with device.start() as client:
        enqueue(client, range(3))
        assert published(client, admin) == []
    until(lambda: caplog.text.count("client.failed()") == 3)
    client = device.connect(queue_max=3)
    with pytest.raises(QueueFull):
        client.enqueue("room.a", 3)
    first, second, third = client.failed()
    assert isinstance(first.error, Unauthorized)
    device.claims["roles"] = [SEND]
    first.retry()
    first.retry()
    second.discard()
    third.retry()
    client.enqueue("room.a", 3)
    assert published(client, admin) == [0, 2, 3]
    assert client.failed() == []


def test_without_a_store_closing_flushes_or_raises(device, relay, admin, monkeypatch):
    monkeypatch.setattr(api, "CLOSE_FLUSH_SECONDS", PATIENCE_SECONDS)
    with device.start(store=None) as client:
        enqueue(client, range(3))
    assert data_in(admin, "room.a") == [0, 1, 2]
    with pytest.raises(Refused), device.start(store=None) as client:
        client.enqueue("room.a", "x" * 2**20)

    monkeypatch.setattr(api, "CLOSE_FLUSH_SECONDS", 0.01)
    relay.lose("ack")
    with pytest.raises(OutcomeUnknown), device.connect(store=None) as client:
        client.enqueue("room.a", 3)
    relay.go_offline()
    with pytest.raises(Unavailable), device.start(store=None) as client:
        client.enqueue("room.a", 4)
    with pytest.raises(KeyboardInterrupt), device.start(store=None) as client:
        client.enqueue("room.a", 5)
        raise KeyboardInterrupt


def test_sqlites_name_for_memory_is_no_store(device, relay, tmp_path, monkeypatch):
    monkeypatch.setattr(api, "CLOSE_FLUSH_SECONDS", 0.01)
    monkeypatch.chdir(tmp_path)
    relay.go_offline()
    with pytest.raises(Unavailable), device.start(store=":memory:") as client:
        client.enqueue("room.a", 1)
    assert list(tmp_path.iterdir()) == []


def test_a_store_of_an_earlier_version_is_refused_unchanged(device):
    device.start().close()
    with closing(sqlite3.connect(device.store)) as database:
        database.execute("PRAGMA user_version = 4")
    content = device.store.read_bytes()
    with pytest.raises(StoreError, match="version"):
        device.start()
    assert device.store.read_bytes() == content


def test_another_programs_file_is_refused_unchanged(device):
    with closing(sqlite3.connect(device.store)) as database:
        database.execute("CREATE TABLE orders (id)")
    for content in (device.store.read_bytes(), b"no database" * 100):
        device.store.write_bytes(content)
        with pytest.raises(StoreError):
            device.start()
        assert device.store.read_bytes() == content
