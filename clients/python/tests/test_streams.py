"""Streams without a job. test_worker.py has those under a lease."""

import asyncio
import base64
import itertools
import sqlite3
import threading

import pytest
from oncewire_client import AsyncHub, Refused, StreamEnded, stream_texts
from oncewire_client._hub.stream import BUFFER_BYTES_MAX
from support import PATIENCE_SECONDS, attempts_in, until


@pytest.fixture(params=["iterator", "async iterator"])
def source(request):
    """Turns a generator into the test's kind of iterator."""

    async def as_async(chunks):
        try:
            for chunk in chunks:
                yield chunk
        finally:
            chunks.close()

    return as_async if request.param == "async iterator" else lambda chunks: chunks


def test_a_stream_is_batched_and_exact_although_responses_are_lost(
    connect, gateway, proxy, admin, source
):
    words = [f"wörd{number} " for number in range(3000)]

    def chunks():
        for word in words:
            yield from (None, word, "")

    proxy.lose_every_other_response(":append")
    assert (
        connect(proxy.connection_string).stream(
            "answers", source(chunks()), stream_id="a", metadata={"by": "me"}
        )
        is True
    )
    assert attempts_in(admin, "answers") == [("".join(words), "complete")]
    assert admin.history("answers")["value"][0]["metadata"] == {"by": "me"}
    assert 2 <= proxy.lost and len(proxy.requests) < len(words) / 2


def test_an_endless_iterator_waits_for_the_gateway_and_is_closed_by_stop(
    connect, proxy, admin, source
):
    chunk_bytes = 1000
    yielded = []
    closed = threading.Event()

    def chunks():
        try:
            for number in itertools.count():
                yielded.append(number)
                yield "x" * chunk_bytes
        finally:
            closed.set()

    def stall(_):
        """After the opening, no response arrives until Stop is pressed."""
        if len(proxy.requests) == 1:
            return False
        if proxy.lost < 4:
            return True
        admin.cancel_stream("answers", "a")
        return False

    proxy.loses = stall
    generator = chunks()
    assert (
        connect(proxy.connection_string).stream(
            "answers", source(generator), stream_id="a"
        )
        is False
    )
    assert closed.wait(PATIENCE_SECONDS)
    # One batch is under way, and the next one waits.
    assert len(yielded) <= 2 * BUFFER_BYTES_MAX / chunk_bytes + 2
    assert [end for _, end in attempts_in(admin, "answers")] == ["Cancelled"]
    assert admin.cancel_stream("answers", "a") is False


def test_an_iterators_exception_aborts_the_stream_without_showing_its_text(hub, source):
    def chunks():
        yield "half"
        raise KeyError("a secret")

    with pytest.raises(KeyError):
        hub.stream("answers", source(chunks()))
    with pytest.raises(TypeError):
        hub.stream("answers", source(chunk for chunk in ["good", object()]))
    assert attempts_in(hub, "answers") == [("half", "UserError"), ("good", "UserError")]
    assert "secret" not in str(hub.history("answers"))


def test_halves_of_a_character_are_joined_in_text_and_kept_in_json(hub):
    hub.stream("answers", ["a\ud83d", "\ude00", "\ud83d", "\ude00b\ude00", "\ud83d"])
    assert attempts_in(hub, "answers") == [("a😀😀b\ufffd\ufffd", "complete")]
    hub.publish("room.1", {"cut": "\\\ud83d"})
    assert hub.history("room.1")["value"][0]["data"] == {"cut": "\\\ud83d"}


@pytest.mark.parametrize("failure", [SystemExit, BaseException])
def test_an_async_iterator_that_raises_no_ordinary_exception_hangs_nothing(
    admin, failure
):
    async def chunks():
        yield "half"
        raise failure

    with pytest.raises(RuntimeError, match=failure.__name__):
        admin.stream("answers", chunks())
    assert attempts_in(admin, "answers") == [("half", "UserError")]


def test_a_used_id_is_refused(hub):
    hub.stream("answers", ["one"], stream_id="a")
    with pytest.raises(StreamEnded):
        hub.stream("answers", ["two"], stream_id="a")
    assert attempts_in(hub, "answers") == [("one", "complete")]


def test_a_stream_is_open_when_its_iterator_begins(connect, proxy, admin):
    def chunks():
        admin.cancel_stream("answers", "a")
        yield "too late"

    blocked = iter([True, True])
    proxy.blocks = lambda _: next(blocked, False)
    assert (
        connect(proxy.connection_string).stream("answers", chunks(), stream_id="a")
        is False
    )
    assert attempts_in(admin, "answers") == [("", "Cancelled")]


@pytest.mark.parametrize("is_async", [False, True])
def test_the_iterator_of_a_refused_stream_is_closed_unread(hub, is_async):
    calls = []

    class Response:
        def __iter__(self):
            calls.append("read")
            yield "two"

        def close(self):
            calls.append("close")

    class AsyncResponse(Response):
        async def __aiter__(self):
            for chunk in self:
                yield chunk

    with pytest.raises(Refused):
        hub.stream(
            "answers",
            AsyncResponse() if is_async else Response(),
            stream_id="too long" * 100,
        )
    assert until(lambda: calls) == ["close"]


def test_a_blocking_iterator_runs_in_the_callers_thread(admin):
    rows = sqlite3.connect(":memory:").execute("VALUES ('a'), ('b')")
    admin.stream("answers", (row[0] for row in rows))
    assert attempts_in(admin, "answers") == [("ab", "complete")]


def test_cancelling_the_task_aborts_the_stream_and_closes_an_sdks_response(
    gateway, admin
):
    class Response:
        is_closed = False

        async def __aiter__(self):
            yield "half"
            await asyncio.Event().wait()

        async def close(self):
            self.is_closed = True

    async def main():
        async with AsyncHub("chat", gateway.connection_string) as hub:
            response = Response()
            writing = asyncio.create_task(hub.stream("answers", response))
            await asyncio.to_thread(until, lambda: attempts_in(admin, "answers"))
            writing.cancel()
            await asyncio.wait([writing])
            assert writing.cancelled() and response.is_closed

    asyncio.run(main())
    assert attempts_in(admin, "answers") == [("half", "UserError")]


def test_stream_texts_leaves_out_failed_and_headless_streams(admin):
    def interrupted(stream_id, interrupt):
        yield "half"
        until(lambda: stream_id in stream_texts(admin.history_after("answers")))
        interrupt()
        yield " more"

    admin.stream(
        "answers",
        interrupted("whole", lambda: admin.publish("answers", "between")),
        stream_id="whole",
    )
    admin.stream(
        "answers",
        interrupted("stopped", lambda: admin.cancel_stream("answers", "stopped")),
        stream_id="stopped",
    )
    with pytest.raises(ZeroDivisionError):
        admin.stream(
            "answers", interrupted("failed", lambda: 1 / 0), stream_id="failed"
        )
    entries = admin.history("answers")["value"]
    assert stream_texts(entries) == {"whole": "half more", "stopped": "half"}
    assert stream_texts(entries[1:]) == {"stopped": "half"}


@pytest.mark.parametrize(
    ("numbers", "texts"),
    [
        ([1, 3, 4], {}),
        ([1, 2, 2, 3], {}),
        ([1, 2, 3, 2, 3, 4], {}),
        ([1, 3, 1, 2], {"a": "12"}),
    ],
)
def test_stream_texts_leaves_out_a_stream_that_lacks_parts(numbers, texts):
    entries = [
        {
            "dataType": "text",
            "data": str(number),
            "stream": {"streamId": "a", "streamSequenceId": number},
        }
        for number in numbers
    ]
    assert stream_texts(entries) == texts


def test_stream_texts_never_joins_the_parts_of_two_leases():
    def part(lease, number, text):
        stream = {"streamId": "a", "streamSequenceId": number, "lease": lease}
        return {"dataType": "text", "data": text, "stream": stream}

    entries = [part(7, 1, "x"), part(8, 1, "a"), part(7, 2, "y"), part(8, 2, "b")]
    assert stream_texts(entries[:3]) == {"a": "a"}
    assert stream_texts(entries) == {"a": "ab"}


def test_stream_texts_never_adds_one_users_parts_to_anothers_text():
    def part(user, number, text):
        return {
            "fromUserId": user,
            "dataType": "text",
            "data": text,
            "stream": {"streamId": "a", "streamSequenceId": number},
        }

    assert stream_texts(
        [
            part("eve", 1, "x"),
            part("ada", 1, "a"),
            part("eve", 2, "y"),
            part("ada", 2, "b"),
        ]
    ) == {"a": "ab"}


@pytest.fixture(params=["function", "async function"])
def function(request):
    """Turns a function into the test's kind of function."""

    def as_async(plain):
        async def call():
            return plain()

        return call

    return as_async if request.param == "async function" else lambda plain: plain


def test_a_function_is_called_once_its_stream_is_open(hub, admin, function, source):
    def stop():
        assert admin.cancel_stream("answers", "b", pending_seconds=0) is True
        return source(word for word in ["too late"])

    def fail():
        raise KeyError("a secret")

    ask = function(lambda: source(word for word in ["one", " two"]))
    assert hub.stream("answers", ask, stream_id="a") is True
    assert hub.stream("answers", function(stop), stream_id="b") is False
    with pytest.raises(KeyError):
        hub.stream("answers", function(fail))
    assert attempts_in(admin, "answers") == [
        ("one two", "complete"),
        ("", "Cancelled"),
        ("", "UserError"),
    ]


def test_a_stop_before_its_stream_is_remembered_and_no_model_is_asked(connect, proxy):
    asked = []
    hub = connect(proxy.connection_string)
    assert hub.cancel_stream("answers", "a") is False
    assert "pendingSeconds=3600 " in proxy.requests[0]
    assert hub.stream("answers", lambda: asked.append("a"), stream_id="a") is False
    assert asked == []
    assert hub.cancel_stream("answers", "b", pending_seconds=0) is False
    assert hub.stream("answers", ["two"], stream_id="b") is True
    assert attempts_in(hub, "answers") == [("", "Cancelled"), ("two", "complete")]


def test_no_cut_changes_text_or_bytes(hub, admin):
    def halves():
        yield "a\ud83d"
        # The other half comes in a later request.
        until(lambda: attempts_in(admin, "answers"))
        yield from (None, "", "\ude00\ufeff", "\ud83d", "\ude00")

    hub.stream("answers", halves())
    assert attempts_in(admin, "answers") == [("a😀\ufeff😀", "complete")]
    encoded = "é😀".encode()
    hub.stream("room.1", [bytes([byte]) for byte in encoded])
    parts = [
        base64.b64decode(message["data"])
        for message in admin.history_after("room.1")
        if message["dataType"] == "binary"
    ]
    assert b"".join(parts) == encoded
