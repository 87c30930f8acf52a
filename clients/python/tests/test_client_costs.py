"""`Client` does no needless work for a message."""

import sqlite3

import pytest
from device import joined, read
from oncewire_client._client import engine, link, session, wire
from support import PATIENCE_SECONDS

LARGE = "x" * 2000


def record_calls(monkeypatch, owner, name):
    calls = []
    function = getattr(owner, name)

    def record(*arguments, **options):
        calls.append(arguments)
        return function(*arguments, **options)

    monkeypatch.setattr(owner, name, record)
    return calls


def test_a_client_without_a_file_opens_no_database(device, monkeypatch):
    databases = record_calls(monkeypatch, sqlite3, "connect")
    client = device.start(store=None)
    reader = joined(client.group("plain"))
    client.publish("plain", 1)
    assert (read(reader, 1), databases) == ([1], [])


def test_a_large_echo_is_parsed_once_without_a_file(device, monkeypatch):
    parsed = [record_calls(monkeypatch, module, "from_json") for module in (link, wire)]
    client = device.start(store=None)
    reader = joined(client.group("plain"))
    client.publish("plain", LARGE)
    assert read(reader, 1) == [LARGE]
    frames = [frame for calls in parsed for (frame,) in calls]
    assert sum(LARGE.encode() in frame for frame in frames) == 1


@pytest.mark.parametrize("has_file", [False, True])
def test_a_message_that_comes_again_is_unchanged(device, admin, has_file):
    client = device.start(store=device.store if has_file else None)
    joined(client.group("plain")).close()
    admin.publish("plain", [LARGE])
    for _ in range(3):
        with client.group("plain") as reader:
            [data] = read(reader, 1)
        assert data == [LARGE]
        data.append(2)


def test_a_frame_needs_no_call_to_wake_the_engine(device, admin, monkeypatch):
    client = device.start(store=None)
    joined(client.group("plain"))
    wakes = record_calls(monkeypatch, engine.EventLoop, "call_soon_threadsafe")
    admin.publish("plain", 1)
    device.has_stored(1)
    assert wakes == []


def test_without_a_file_messages_share_a_sequence_ack(device, relay, monkeypatch):
    monkeypatch.setattr(session, "SEQUENCE_ACK_SECONDS", PATIENCE_SECONDS)
    # A slow answer must cause no ping, which would be among the last frames.
    client = device.start(store=None, response_seconds=PATIENCE_SECONDS)
    reader = joined(client.group("plain"))
    for number in range(5):
        client.publish("plain", number)
        assert read(reader, 1) == [number]
    joined(client.group("other"))
    assert [ack["sequenceId"] for ack in relay.seen("sequenceAck")] == [1, 5]
    kinds = [frame["type"] for frame in relay.frames]
    assert kinds[-3:] == ["sequenceAck", "joinGroup", "ack"]


def test_a_sequence_ack_that_has_waited_needs_no_idle_step(device, monkeypatch):
    monkeypatch.setattr(engine, "IDLE_SECONDS", 10 * PATIENCE_SECONDS)
    monkeypatch.setattr(session, "SEQUENCE_ACK_SECONDS", 1)
    client = device.start(store=None)
    reader = joined(client.group("plain"))
    for number in range(2):
        client.publish("plain", number)
        read(reader, 1)
    device.has_stored(2)
