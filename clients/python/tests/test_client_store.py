"""`Client` goes on when its store is damaged, or fills its disk."""

import shutil
import sqlite3
import subprocess
import sys
from contextlib import closing
from types import SimpleNamespace

import pytest
from device import joined, read
from oncewire_client import Message, OutcomeUnknown, QueueFull, StoreError
from oncewire_client._client.store import RESERVE_BYTES
from oncewire_client._client.wire import encode_publish
from support import PATIENCE_SECONDS, data_in, until

# It runs a command with a disk of 20 MiB at `disk`, which only that command sees.
ON_SMALL_DISK = [
    *("unshare", "--map-root-user", "--mount", "sh", "-c"),
    'mkdir -p disk && mount -t tmpfs -o size=20m tmpfs disk && exec "$@"',
    "sh",
]


def edit(store, statement, rows=((),)):
    with closing(sqlite3.connect(store)) as database, database:
        database.executemany(statement, rows)


def with_each_bit_flipped(frame):
    for index in range(len(frame)):
        for bit in range(8):
            damaged = bytearray(frame)
            damaged[index] ^= 1 << bit
            yield bytes(damaged)


def test_no_flipped_bit_in_a_queued_message_harms_another(device, admin):
    frames = []
    original = encode_publish(Message("b", b"\xff", metadata={"k": "한"}))
    damaged = [*with_each_bit_flipped(original), b"", None, 7, "text"]
    for number, frame in enumerate(damaged):
        frames.append([frame])
        if number % 50 == 0:
            frames.append([encode_publish(Message("room.a", number))])
    client = device.connect()
    session = client.connection_id
    client.close()
    edit(device.store, "INSERT INTO outbox (frame) VALUES (?)", frames)

    client = device.start()
    client.flush(PATIENCE_SECONDS)
    assert data_in(admin, "room.a") == list(range(0, len(damaged), 50))
    assert client.connection_id == session
    first = client.failed()[0]
    assert (first.group, first.data) == (None, damaged[0])
    assert first.error.code == "BadRequest" and "damaged" in str(first.error)


def test_a_damaged_message_that_was_sent_has_an_unknown_outcome(device, relay, admin):
    relay.lose("sendToGroup")
    with device.connect() as client:
        for number in range(3):
            client.enqueue("room.a", number)
        until(lambda: len(relay.seen("sendToGroup")) >= 3)
    edit(device.store, "UPDATE outbox SET frame = substr(frame, 2) WHERE id = 2")
    relay.heal()
    client = device.start()
    client.flush(PATIENCE_SECONDS)
    assert data_in(admin, "room.a") == [0, 2]
    assert [type(message.error) for message in client.failed()] == [OutcomeUnknown]


@pytest.mark.parametrize("damage", ["substr(frame, 2)", "CAST(x'ff' AS TEXT)", "'{}'"])
def test_a_damaged_unread_message_is_a_gap(device, admin, damage):
    with device.start() as client:
        joined(client.group("plain"))
        for number in range(3):
            admin.publish("plain", number)
        device.has_stored(3)
    edit(device.store, f"UPDATE inbox SET frame = {damage} WHERE number = 2")
    reader = device.start().group("plain")
    assert (read(reader, 2), reader.gaps) == ([0, 2], 1)


@pytest.mark.parametrize("value", ["{", "[]", '{"ack_ie": 1}', None])
def test_a_damaged_session_is_a_store_error(device, value):
    device.connect().close()
    edit(device.store, "UPDATE state SET value = ? WHERE kind = 'session'", [[value]])
    with pytest.raises(StoreError, match="damaged"):
        device.start()


def test_the_queue_leaves_the_reserve(device, relay, monkeypatch):
    relay.go_offline()
    client = device.start()
    disk = SimpleNamespace(total=2**30, free=RESERVE_BYTES + 500_000)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    for call in (client.enqueue, client.publish):
        with pytest.raises(QueueFull, match="disk"):
            call("room.a", "x" * 600_000)
    client.enqueue("room.a", "x" * 400_000)


def test_a_queue_that_has_filled_its_disk_goes_out(device, admin, run, tmp_path):
    probe = subprocess.run([*ON_SMALL_DISK, "true"], cwd=tmp_path, check=False)
    if probe.returncode != 0:
        pytest.skip("this user can't mount a tmpfs")
    script = f"""
import itertools, oncewire_client

def start(get_url):
    return oncewire_client.Client(get_url, store="disk/device.db")

oncewire_client._client.api.CLOSE_FLUSH_SECONDS = 0
with start(lambda: None) as client:
    try:
        for count in itertools.count():
            client.enqueue("plain", "x" * 100_000)
    except oncewire_client.QueueFull:
        assert client.queued == count > 50

with start({admin.client_url(**device.claims)!r}) as client:
    client.flush()
    assert client.failed() == []
    assert client.group("room.a", rewind=1).get().data == "a command"
    # The file has not shrunk, but its pages are free again.
    for _ in range(50):
        client.enqueue("plain", "x" * 100_000)
"""
    admin.publish("room.a", "a command")
    assert run(*ON_SMALL_DISK, sys.executable, "-c", script).wait() == 0
