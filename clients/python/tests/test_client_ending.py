"""A client that closes, stops or exits loses nothing silently, and says what may be sent."""

import asyncio
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
from device import SEND
from oncewire_client import AccessDenied, AsyncClient, Closed, OutcomeUnknown
from oncewire_client._client import api
from support import PATIENCE_SECONDS, data_in, until

# Python may refuse a new thread during the exit. This hook runs first.
REFUSE_THREADS = """
def refuse(thread):
    raise RuntimeError("can't create new thread at interpreter shutdown")
atexit.register(setattr, threading.Thread, "start", refuse)
"""
LEFT_AT_EXIT = "The program exits with 2 messages left in a client without a store"


def script(flush_seconds, body):
    return f"""
import asyncio, atexit, os, socket, threading
from oncewire_client import AsyncClient, Client
from oncewire_client._client import api
api.CLOSE_FLUSH_SECONDS = {flush_seconds}
{body}"""


def test_a_short_run_publishes_what_it_enqueues(device, admin, form, monkeypatch):
    monkeypatch.setattr(api, "CLOSE_FLUSH_SECONDS", PATIENCE_SECONDS)

    async def main(number):
        async with AsyncClient(device.url, store=device.store) as client:
            await client.enqueue("room.a", number)

    for number in range(3):
        if form == "async":
            asyncio.run(main(number))
        else:
            with device.start() as client:
                client.enqueue("room.a", number)
        assert data_in(admin, "room.a") == list(range(number + 1))


def test_a_close_waits_while_slow_connections_make_progress(
    device, relay, admin, monkeypatch
):
    client = device.connect()
    relay.lose("sendToGroup")
    client.enqueue("room.a", 1)
    until(lambda: relay.seen("sendToGroup"))
    with device.lost_session():
        client.close()

    # It reads the tombstone, opens a session, and has the tombstone forgotten.
    relay.answer = lambda request_line: time.sleep(2)
    monkeypatch.setattr(api, "CLOSE_FLUSH_SECONDS", 5)
    with device.start() as client:
        client.enqueue("room.a", 2)
    assert data_in(admin, "room.a") == [1, 2]


def test_a_close_ends_although_progress_does_not(device, relay, monkeypatch):
    client = device.connect()
    relay.lose("sendToGroup")
    client.enqueue("room.a", 1)
    monkeypatch.setattr(api, "CLOSE_FLUSH_SECONDS", 0.5)
    with ThreadPoolExecutor() as pool:
        closing = pool.submit(client.close)
        # Each cut is followed by a new connection.
        until(lambda: relay.cut() or closing.done())
    assert client.queued == 1


def test_the_exit_flushes_a_store_and_logs_what_it_leaves(admin, run):
    def exit_with(url, flush_seconds, numbers):
        body = f"""
client = Client({url}, store="device.db", response_seconds=1000)
for number in {numbers}:
    client.enqueue("room.a", number)
"""
        program = run(sys.executable, "-c", script(flush_seconds, body))
        assert program.wait() == 0
        return program.lines

    lines = exit_with("threading.Event().wait", 0.01, [1, 2])
    assert "The program exits with 2 messages left in the store" in lines
    exit_with(repr(admin.client_url(roles=[SEND])), PATIENCE_SECONDS, [3])
    assert data_in(admin, "room.a") == [1, 2, 3]


def test_queued_counts_what_close_leaves_and_logs(device, relay, caplog):
    with device.start() as client:
        client.enqueue("room.a", "x" * 2**20)
        client.flush(PATIENCE_SECONDS)
        assert client.queued == 0
        relay.go_offline()
        client.enqueue("room.a", 1)
        client.enqueue("room.a", 2)
        assert client.queued == 2
    until(lambda: "keeps 2 queued and 1 failed messages" in caplog.text)
    client = device.start()
    client.failed()[0].retry()
    assert client.queued == 3
    relay.heal()
    until(lambda: client.queued == 0)


def test_the_exit_flushes_without_a_new_thread(gateway, admin, run):
    # The URL and the name lookup each need a thread, and only during the exit.
    endpoint = gateway.endpoint.replace("127.0.0.1", "localhost")
    body = f"""
def get_url():
    if threading.Thread.start.__name__ == "refuse":
        return {admin.client_url(endpoint=endpoint, roles=[SEND])!r}

client = Client(get_url)
client.enqueue("room.a", 1)
{REFUSE_THREADS}"""
    program = run(sys.executable, "-c", script(PATIENCE_SECONDS, body))
    assert program.wait() == 0
    assert data_in(admin, "room.a") == [1]


def test_only_the_process_that_made_a_client_logs_what_its_exit_leaves(run):
    # `get_url` hangs, because a thread that logs during the fork may hold the lock of stderr.
    body = """
client = Client(threading.Event().wait, response_seconds=1000)
client.enqueue("room.a", 1)
client.enqueue("room.a", 2)
if os.fork():
    os.wait()
"""
    program = run(sys.executable, "-c", script(0.01, body))
    assert program.wait() == 0
    assert program.lines.count(LEFT_AT_EXIT) == 1
    assert not any("Traceback" in line for line in program.lines)


def test_the_exit_also_flushes_what_a_later_exit_hook_enqueues(admin, run):
    # Hooks run in reverse order. That of `logging` is early too, and flushes handlers.
    body = f"""
atexit.register(lambda: (client.enqueue("room.a", 1), os._exit(client.queued)))
client = Client({admin.client_url(roles=[SEND])!r})
"""
    program = run(sys.executable, "-c", script(PATIENCE_SECONDS, body))
    assert program.wait() == 0
    assert data_in(admin, "room.a") == [1]


@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_a_child_of_multiprocessing_flushes_and_logs_at_its_exit(
    admin, run, tmp_path, method
):
    body = f"""
import multiprocessing

async def leave_two():
    client = AsyncClient("ws://127.0.0.1:1/client/hubs/chat")
    await client.enqueue("room.a", 1)
    await client.enqueue("room.a", 2)

def work():
    asyncio.run(leave_two())
    Client({admin.client_url(roles=[SEND])!r}).enqueue("room.a", 3)

if __name__ == "__main__":
    multiprocessing.get_context({method!r}).Process(target=work).start()
"""
    (tmp_path / "main.py").write_text(script(PATIENCE_SECONDS, body))
    program = run(sys.executable, "main.py")
    assert program.wait() == 0
    assert data_in(admin, "room.a") == [3]
    assert program.lines.count(LEFT_AT_EXIT) == 1


def test_an_async_client_only_logs_at_the_exit(run):
    # The server never answers, so no daemon thread writes to stderr during the exit.
    body = """
silent = socket.create_server(("127.0.0.1", 0))

async def main():
    url = f"ws://127.0.0.1:{silent.getsockname()[1]}/client/hubs/chat"
    client = AsyncClient(url, response_seconds=1000)
    await client.enqueue("room.a", 1)
    await client.enqueue("room.a", 2)

asyncio.run(main())
"""
    program = run(sys.executable, "-c", script(10 * PATIENCE_SECONDS, body))
    assert program.wait() == 0
    assert LEFT_AT_EXIT in program.lines


class Fired(AccessDenied):
    """`copy.copy` fails for this class."""

    def __init__(self, *, user):
        super().__init__(f"{user} is fired")


class Fatal(BaseException):
    pass


@pytest.mark.parametrize(
    "error", [Closed(), AccessDenied(), Fired(user="ada"), Fatal(), KeyboardInterrupt()]
)
def test_any_end_reaches_each_caller_and_withdraws_an_unsent_publish(
    device, admin, error
):
    may_end = threading.Event()

    def get_url():
        may_end.wait()
        raise error

    client = device.start(get_url)
    with ThreadPoolExecutor() as pool:
        calls = [
            pool.submit(client.publish, "room.a", "withdrawn"),
            pool.submit(client.messages().get),
        ]
        until(lambda: client.queued == 1)
        client.enqueue("room.a", "enqueued")
        if isinstance(error, Closed):
            client.close()
        may_end.set()
        for call in calls:
            assert type(call.exception(PATIENCE_SECONDS)) is type(error)
    with pytest.raises(type(error)):
        client.enqueue("room.a", "too late")
    client.close()
    device.start().flush(PATIENCE_SECONDS)
    assert data_in(admin, "room.a") == ["enqueued"]


def test_a_close_leaves_the_outcome_of_a_sent_publish_unknown(device, relay, admin):
    relay.lose("sendToGroup")
    client = device.start()
    with ThreadPoolExecutor() as pool:
        publishing = pool.submit(client.publish, "room.a", 1)
        until(lambda: relay.seen("sendToGroup"))
        client.close()
        assert isinstance(publishing.exception(PATIENCE_SECONDS), OutcomeUnknown)
    relay.heal()
    device.start().flush(PATIENCE_SECONDS)
    assert data_in(admin, "room.a") == [1]
