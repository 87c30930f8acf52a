"""`Client` shares its process with signals, log handlers, tasks and a disk that fills."""

import asyncio
import itertools
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from device import SEND, joined, read
from oncewire_client import AsyncClient, OutcomeUnknown, StoreError
from oncewire_client._client import caller, engine, link
from oncewire_client._client.reader import QUICK_HANDLER_SECONDS
from support import PATIENCE_SECONDS, data_in, until


def test_a_signal_handler_may_call_the_client_at_any_line(run):
    # A trace function runs where a signal handler can, and reaches each line for certain.
    script = """
import contextlib, itertools, sys
from oncewire_client import Client, Closed

def handler(frame, event, argument):
    global lines_left
    lines_left -= event == "line"
    if lines_left == 0:
        client.failed()
        client.close()
        sys.settrace(None)
    return handler

for lines_left in itertools.count(1):
    client = Client(lambda: None)
    reader = client.messages()
    with contextlib.suppress(Closed, TimeoutError):
        sys.settrace(handler)
        client.failed()
        reader.get(0.001)
    sys.settrace(None)
    if lines_left > 0:
        break
"""
    assert run(sys.executable, "-c", script).wait() == 0


def test_a_log_handler_may_publish(device, admin, run):
    script = f"""
import logging, oncewire_client
client = oncewire_client.Client({device.url()!r}, store="device.db")
handler = logging.Handler()
handler.emit = lambda record: client.enqueue("room.a", record.getMessage())
logging.root.addHandler(handler)
client.enqueue("plain", "x" * 2**20)
client.messages().get()
"""
    run(sys.executable, "-c", script)
    [line] = until(lambda: data_in(admin, "room.a"))
    assert "client.failed()" in line


def test_a_log_handler_may_publish_that_a_join_is_refused(device, admin, run):
    device.claims["roles"] = [SEND]
    script = f"""
import logging, time, oncewire_client
client = oncewire_client.Client({device.url()!r})
handler = logging.Handler()
handler.emit = lambda record: client.enqueue("room.a", record.getMessage())
logging.root.addHandler(handler)
client.group("secret")
time.sleep(1000)
"""
    run(sys.executable, "-c", script)
    [line] = until(lambda: data_in(admin, "room.a"))
    assert "can't join secret" in line


def test_no_code_of_the_application_runs_in_the_engines_thread(device, run):
    device.claims |= {"roles": [SEND], "groups": ["named"]}
    script = f"""
import asyncio, contextlib, functools, logging, threading, uuid, oncewire_client

def profile(frame, event, argument):
    # Only the engine's thread has an event loop.
    if frame.f_globals is globals() and asyncio._get_running_loop():
        print("in the engine:", frame.f_code.co_qualname)

class Name(str):
    def __hash__(self):
        return super().__hash__()

class Id(uuid.UUID):
    def __str__(self):
        return "id"

class Offline(Exception):
    def __str__(self):
        return "offline"

    def __del__(self):
        pass

class Denied(oncewire_client.AccessDenied):
    def __init__(self, *arguments):
        super().__init__(*arguments)

    def __repr__(self):
        return "denied"

    __str__ = __repr__

def get_url():
    if next(calls) == 0:
        raise Offline
    return {device.url()!r}

def deny():
    raise Denied

def emit(record):
    lines.append(record.getMessage())
    # A handler that raises must not end the logging.
    if threading.current_thread() is not threading.main_thread():
        raise ValueError

calls = iter(range(1000))
lines = []
handler = logging.Handler()
handler.emit = emit
logging.basicConfig(level="DEBUG", handlers=[handler])
threading.setprofile(profile)

with oncewire_client.Client(get_url, store="device.db") as client:
    client.enqueue("plain", "x" * 2**20)
    with contextlib.suppress(oncewire_client.Refused):
        client.group(Name("secret"), metadata={{"id": Id(int=1)}}).joined()
    client.group("named").leave()
    for name in ("asyncio", "oncewire_client.websockets"):
        client._async._engine.submit(functools.partial(logging.getLogger(name).error, name))
    expected = ["offline", "client.failed()", "can't join", "can't leave", "asyncio", "websockets"]
    while not all(text in str(lines) for text in expected):
        threading.Event().wait(0.05)
with oncewire_client.Client(deny) as client, contextlib.suppress(Denied):
    client.messages().get()
"""
    program = run(sys.executable, "-c", script)
    assert (program.wait(), program.lines) == (0, [])


def test_a_finalizer_in_the_engines_thread_gets_an_error_and_no_deadlock(device):
    client = device.start()
    errors = []

    def finalizer():
        try:
            client.flush()
        except RuntimeError as error:
            errors.append(error)

    client._async._engine.post(finalizer)
    until(lambda: errors)
    assert client.publish("plain", 1)


def test_a_thread_can_connect_after_the_main_thread_has_ended(gateway, admin, run):
    # Only a name needs a lookup, for which asyncio would use an executor.
    endpoint = gateway.endpoint.replace("127.0.0.1", "localhost")
    script = f"""
import threading, oncewire_client

def get_url():
    threading.main_thread().join()
    return {admin.client_url(endpoint=endpoint, roles=[SEND])!r}

client = oncewire_client.Client(get_url, retry_seconds={PATIENCE_SECONDS})
threading.Thread(target=client.publish, args=["room.a", 1]).start()
"""
    run(sys.executable, "-c", script).wait()
    assert data_in(admin, "room.a") == [1]


def test_a_name_lookup_that_hangs_does_not_delay_the_exit(run):
    script = """
import socket, threading, oncewire_client
has_begun = threading.Event()
socket.getaddrinfo = lambda *_: has_begun.set() or threading.Event().wait()
with oncewire_client.Client("ws://gateway.example/client/hubs/chat"):
    has_begun.wait()
"""
    assert run(sys.executable, "-c", script).wait() == 0


def test_a_cancelled_wait_neither_repeats_nor_skips(device, admin, monkeypatch):
    monkeypatch.setattr(caller, "DIRECT_CALLS_MAX", 2)
    for number in range(20):
        admin.publish("room.a", number)

    async def main():
        numbers = []
        async with AsyncClient(device.url, store=device.store) as client:
            messages = aiter(client.group("room.a", rewind=20))
            while len(numbers) < 20:
                try:
                    async with asyncio.timeout(0):
                        message = await anext(messages)
                except TimeoutError:
                    message = await anext(messages)
                numbers.append(message.data)
        return numbers

    assert asyncio.run(asyncio.wait_for(main(), PATIENCE_SECONDS)) == list(range(20))


def test_a_handlers_message_is_synced_before_the_next_one(device, admin, monkeypatch):
    monkeypatch.setattr(engine, "IDLE_SECONDS", PATIENCE_SECONDS)
    client = device.start()
    reader = joined(client.group("plain"))
    for number in range(2):
        client.publish("plain", number)
    device.has_stored(2)
    read(reader, 1)
    time.sleep(2 * QUICK_HANDLER_SECONDS)
    statements = []
    in_store(
        client, lambda store: store._database.set_trace_callback(statements.append)
    )
    statements.clear()
    read(reader, 1)
    verbs = [statement.split()[0] for statement in statements]
    assert "COMMIT" in verbs[verbs.index("DELETE") :]


def test_a_slow_disk_limits_the_frames_that_wait(device, relay, admin, monkeypatch):
    monkeypatch.setattr(link, "BATCH_BYTES_MAX", 5000)
    texts = [str(number).zfill(1000) for number in range(20)]
    client = device.start(response_seconds=PATIENCE_SECONDS)
    reader = joined(client.group("plain"))

    def publish_during_a_step(_):
        until(lambda: client._async._engine.is_stepping)
        for text in texts:
            admin.publish("plain", text)
        until(lambda: len(relay.seen("message")) == len(texts))

    in_store(client, publish_during_a_step)
    device.has_stored(len(texts))
    acks = [0] + [ack["sequenceId"] for ack in relay.seen("sequenceAck")]
    assert max(later - earlier for earlier, later in itertools.pairwise(acks)) <= 5
    assert read(reader, len(texts)) == texts


def test_a_full_disk_is_an_outage(device, relay, admin, caplog):
    def limit_pages(count):
        pragma = f"PRAGMA max_page_count = {count}"
        in_store(client, lambda store: store.execute(pragma).fetchall())

    large = "x" * 50_000
    with ThreadPoolExecutor() as pool, device.start() as client:
        reader = joined(client.group("plain"))
        reading = pool.submit(read, reader, 1)
        relay.lose("ack")
        publishing = pool.submit(client.publish, "room.a", 1)
        until(lambda: relay.seen("sendToGroup"))
        limit_pages(1)
        with pytest.raises(StoreError):
            client.enqueue("room.a", large)
        assert isinstance(publishing.exception(PATIENCE_SECONDS), OutcomeUnknown)

        admin.publish("plain", large)
        relay.heal()
        until(lambda: len(relay.seen("message")) > 1)
        assert relay.seen("sequenceAck") == []

        limit_pages(1_000_000)
        assert (reading.result(), reader.gaps) == ([large], 0)
        client.publish("room.a", 2)
    assert data_in(admin, "room.a") == [1, 2]
    assert {frame["data"] for frame in relay.seen("sendToGroup")} == {1, 2}
    until(lambda: "disk is full" in caplog.text)


def in_store(client, function):
    with client._async._engine.step_lock:
        function(client._async._engine.store)
