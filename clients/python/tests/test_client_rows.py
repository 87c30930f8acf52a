"""The inbox and the outbox behave the same in memory as in a file."""

import itertools
import random
from contextlib import closing

import pytest
from oncewire_client import Message
from oncewire_client._client import inbox as inbox_module
from oncewire_client._client import outbox as outbox_module
from oncewire_client._client.answer import Answer
from oncewire_client._client.inbox import Inbox
from oncewire_client._client.outbox import Outbox
from oncewire_client._client.store import FileStore, Store
from oncewire_client._client.wire import encode_publish


@pytest.fixture
def file_store(tmp_path):
    with closing(FileStore(tmp_path / "store.db")) as store, store.transaction():
        yield store


@pytest.fixture(params=["memory", "file"])
def store(request, file_store):
    return file_store if request.param == "file" else Store()


@pytest.mark.parametrize(("size", "held"), [(1, 100), (2**15, 2), (2**17, 1)])
def test_reading_ahead_is_limited_and_keeps_the_order(file_store, size, held):
    inbox = Inbox(file_store)
    keys = [str(number) for number in range(201)]
    for key in keys:
        inbox.add("a", key, bytes(size))
    inbox.save()
    inbox.first("a")
    assert len(inbox._rows._read_ahead["a"]) == held
    for key in keys:
        entry = inbox.first("a")
        assert entry.key == key
        inbox.remove(entry)
    assert inbox.first("a") is None


def test_clearing_drops_what_was_read_ahead(store):
    inbox = Inbox(store)
    inbox.add("a", "old", b"x")
    inbox.save()
    assert inbox.first("a").key == "old"
    inbox.clear("a")
    assert inbox.first("a") is None


@pytest.mark.parametrize(("count", "size"), [(30_000, 1), (32, 2**20)])
def test_too_much_unread_turns_the_oldest_into_a_gap(store, count, size):
    inbox = Inbox(store)
    for number in range(count):
        inbox.add("a", str(number), bytes(size))
    inbox.save()
    in_hand = inbox.first("a")
    assert in_hand.key == "0"
    inbox.add("a", "last", b"x")
    inbox.save()
    inbox.remove(in_hand)
    gap = inbox.first("a")
    assert gap.frame is None
    inbox.remove(gap)
    assert inbox.first("a").key == "1"


def test_processing_a_message_again_neither_repeats_nor_skips_another(store):
    inbox = Inbox(store)
    inbox.add("a", "first", b"x")
    inbox.add("a", "second", b"x")
    inbox.save()
    first = inbox.first("a")
    inbox.remove(first)
    inbox.remove(inbox.first("a"))
    inbox.remove(first)
    assert inbox.first("a") is None
    inbox.add("a", "third", b"x")
    inbox.save()
    inbox.remove(first)
    assert inbox.first("a").key == "third"


@pytest.mark.parametrize(
    ("size", "kept"), [(1023, 0), (1024, 2048), (2**20, 2), (2**21 + 1, 0)]
)
def test_only_the_newest_large_messages_stay_parsed(size, kept):
    inbox = Inbox(Store())
    keys = [str(number) for number in range(3000)]
    for key in keys:
        inbox.keep_parsed(key, {}, size)
    assert list(inbox._parsed) == keys[len(keys) - kept :]


def use_inbox(store, seed):
    """Makes random calls, and yields what a reader would see after each."""
    dice = random.Random(seed)
    inbox = Inbox(store)
    taken = []
    for number in range(2000):
        name = dice.choice("ab")
        match dice.choice(
            ["add"] * 6 + ["gap", "clear", "again"] + ["save", "read"] * 4
        ):
            case "add":
                inbox.add(name, str(number), bytes(dice.choice([1, 1, 40, 200])))
            case "gap":
                inbox.add_removal(name, "removal")
            case "clear":
                inbox.clear(name)
                # The client clears an inbox only in a step, which saves it.
                inbox.save()
            case "save":
                inbox.save()
            case "read" if entry := inbox.first(name):
                taken.append(entry)
                inbox.remove(entry)
            case "again" if taken:
                inbox.remove(dice.choice(taken[-5:]))
        entry = inbox.first(name)
        yield entry and (entry.is_removal, entry.frame, entry.frame and entry.key)


def use_outbox(store, seed):
    """Makes random calls, and yields the frames, answers and counts after each."""
    dice = random.Random(seed)
    outbox = Outbox(store, 10_000, itertools.count(1).__next__)
    answers = [Answer()]
    calls = ["enqueue", "publish", "give up", "flush", "retry", "discard", "lose"]
    for number in range(2000):
        frame = encode_publish(Message("a", number))
        latest_of = dice.choice([None, "a"])
        match dice.choice(calls + ["ack"] * 3):
            case "enqueue":
                outbox.add(frame, latest_of=latest_of)
            case "publish":
                answers.append(Answer())
                outbox.add(frame, answers[-1], latest_of)
            case "give up":
                outbox.give_up(dice.choice(answers[-5:]))
            case "flush":
                answers.append(Answer())
                outbox.flush(answers[-1])
            case "retry":
                outbox.retry(dice.choice([0, *(row[0] for row in outbox.failed())]))
            case "discard":
                outbox.discard(dice.choice([0, *(row[0] for row in outbox.failed())]))
            case "lose" if dice.random() < 0.2:
                outbox.on_socket_end(is_for_bad_frame=False)
                outbox.on_session_lost(dice.choice([None, {"knownFrom": 1}]))
                outbox.on_new_session()
            case "ack" if outbox.in_flight:
                error = dice.choice([None, "BadRequest"])
                outbox.on_ack(min(outbox.in_flight), error, "")
        frames = outbox.due(1000) if dice.random() < 0.5 else []
        outbox.save()
        store.release_answers()
        results = [answer.is_given and repr(answer._result) for answer in answers[-20:]]
        yield frames, results, outbox.queued, outbox.failures, outbox.failed()


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("use", [use_inbox, use_outbox])
def test_random_calls_have_the_same_results(file_store, monkeypatch, use, seed):
    monkeypatch.setattr(inbox_module, "UNREAD_MAX", 4)
    monkeypatch.setattr(inbox_module, "UNREAD_BYTES_MAX", 100)
    monkeypatch.setattr(outbox_module, "WINDOW_MAX", 3)
    for in_memory, in_file in zip(use(Store(), seed), use(file_store, seed)):
        assert in_memory == in_file
