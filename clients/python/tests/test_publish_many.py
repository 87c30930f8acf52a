"""`publish_many` splits messages into batches, and says how far it has come."""

import itertools
import pickle

import pytest
from oncewire_client import (
    Message,
    OutcomeUnknown,
    PayloadMismatch,
    PublishManyError,
    Refused,
    Unauthorized,
)
from oncewire_client._hub.response import Response
from oncewire_client._hub.rest import Rest
from oncewire_client._hub.transport import NoResponse
from oncewire_client._threads import run_blocking
from support import PATIENCE_SECONDS, checked_gateway, data_in


@pytest.fixture
def hub(connect, proxy):
    return connect(proxy.connection_string)


def numbers(count):
    return [Message("room.1", number) for number in range(count)]


def operations(proxy):
    return [line.split()[1].rpartition(":")[2] for line in proxy.requests]


def failure_of(hub, messages):
    with pytest.raises(PublishManyError) as raised:
        hub.publish_many(messages)
    return raised.value


def test_batches_have_100_separate_messages_and_a_lone_one_is_a_send(hub, proxy, admin):
    assert hub.publish_many([]) == 0
    assert hub.publish_many(numbers(201)) == 201
    assert operations(proxy) == ["transaction", "transaction", "send"]
    assert data_in(admin, "room.1") == list(range(201))
    assert len(admin.history("room.1", last=3)["value"]) == 3


def test_the_iterator_is_read_lazily_and_may_change_what_it_has_yielded(
    hub, proxy, admin
):
    def messages():
        row = {}
        for number in range(101):
            assert len(proxy.requests) == number // 100
            row["n"] = number
            yield Message("room.1", row)
        row.clear()

    hub.publish_many(messages())
    assert data_in(admin, "room.1") == [{"n": number} for number in range(101)]


@pytest.mark.parametrize(
    "data",
    ["é" * 200_000, "\n" * 200_000, b"x" * 300_000, ["é" * 200_000]],
    ids=["UTF-8", "escapes", "base64", "JSON"],
)
def test_a_batch_fits_the_limit_in_bytes(hub, proxy, data):
    assert hub.publish_many([Message("plain", data)] * 4) == 4
    assert operations(proxy) == ["transaction"] * 2


def test_whatever_publish_or_transaction_accepts_works(hub, admin):
    assert hub.publish_many([Message("plain", 1), Message("plain", b"x" * 10**6)]) == 2
    assert hub.publish_many([Message("room.1", 1, metadata={"list": "a, b"})]) == 1
    assert admin.history("room.1")["value"][0]["metadata"] == {"list": "a, b"}


def test_each_kind_of_target_is_reached_in_a_batch_and_alone(hub, device):
    client = device.connect()
    reader = client.messages()
    messages = [
        Message(user="somebody else", data="never"),
        Message(user="ada", data="user"),
        Message(connection_id=client.connection_id, data=b"connection"),
        Message(all=True, data={"to": "all"}),
    ]
    hub.publish_many(messages)
    for message in messages:
        hub.publish_many([message])
    hub.transaction(messages)
    expected = [message.data for message in messages[1:]] * 3
    assert [reader.get(PATIENCE_SECONDS).data for _ in expected] == expected


@pytest.mark.parametrize("target", [{}, {"group": "room.1", "all": True}])
def test_a_message_needs_exactly_one_target(hub, target):
    error = failure_of(hub, [Message(data=1, **target)])
    assert (error.published, error.__cause__.status) == (0, 400)


def test_lost_responses_neither_repeat_nor_reorder(hub, proxy, admin):
    proxy.lose_every_other_response(":transaction")
    assert hub.publish_many(numbers(250)) == 250
    assert proxy.lost == 3
    assert data_in(admin, "room.1") == list(range(250))


def test_batches_are_halved_for_a_lower_limit(connect):
    with checked_gateway({"message_bytes_max": 65_536}) as gateway:
        hub = connect(gateway.connection_string)
        hub.put_subscription("jobs", ["jobs"])
        assert hub.publish_many([Message("jobs", "x" * 10_000)] * 30) == 30
        assert hub.get_subscription("jobs")["waiting"] == 30


@pytest.mark.parametrize(
    "bad, cause",
    [
        (Message("room.1", 1, ttl_seconds=10**6), Refused),
        (Message("room.1", "other", message_id="known"), PayloadMismatch),
        (Message("room.1", "x" * 2**21), Refused),
        (Message("room.1", object()), TypeError),
        ("no message", TypeError),
    ],
)
def test_the_call_stops_exactly_at_a_bad_message(hub, admin, bad, cause):
    known = Message("plain", "first", message_id="known")
    admin.transaction([known])
    error = failure_of(hub, [known, *numbers(136), bad, *numbers(5)])
    assert (error.published, error.unknown) == (137, 0)
    assert isinstance(error.__cause__, cause)
    assert data_in(admin, "room.1") == list(range(136))


def test_the_messages_before_an_iterators_exception_are_published(hub, admin):
    def messages():
        yield from numbers(3)
        raise OutcomeUnknown("of another call")

    error = failure_of(hub, messages())
    assert (error.published, error.unknown) == (3, 0)
    assert data_in(admin, "room.1") == [0, 1, 2]


def test_an_unanswered_batch_is_unknown_and_nothing_follows(
    connect, proxy, admin, patient_attempts
):
    proxy.loses = lambda _: len(proxy.requests) > 1
    error = failure_of(connect(proxy.connection_string, retry_seconds=0), numbers(300))
    assert isinstance(error.__cause__, OutcomeUnknown)
    copy = pickle.loads(pickle.dumps(error))
    assert (copy.published, copy.unknown) == (100, 100)
    assert str(copy).startswith("100 messages are published, and the next 100 ")
    assert data_in(admin, "room.1") == list(range(200))


def delay_first_attempt(monkeypatch, admin, until_attempt):
    """The first attempt times out, and arrives later, when the queue has room for it."""
    admin.put_subscription("jobs", ["room.1"], backlog_max=3)
    attempt = Rest._attempt
    attempts = []

    async def delaying(rest, *arguments):
        if arguments[0] != "POST":
            return await attempt(rest, *arguments)
        attempts.append(arguments)
        if len(attempts) == 1:
            raise NoResponse(TimeoutError(), was_sent=True, is_timeout=True)
        if len(attempts) == until_attempt:
            admin.update_subscription("jobs", backlog_max=100)
            run_blocking(attempt(admin._async._rest, *attempts[0]))
        return await attempt(rest, *arguments)

    monkeypatch.setattr(Rest, "_attempt", delaying)


@pytest.mark.parametrize("until_attempt", [3, 4, 5])
def test_a_batch_that_arrives_after_its_parts_have_begun_is_not_published(
    hub, admin, monkeypatch, until_attempt
):
    delay_first_attempt(monkeypatch, admin, until_attempt)
    assert hub.publish_many(numbers(10)) == 10
    assert data_in(admin, "room.1") == list(range(10))


def refuse_attempts(monkeypatch, status, refused):
    """The first attempt runs, but loses its response. Those with the numbers in
    `refused` reach a gateway that refuses them without looking at their id.
    """
    attempt = Rest._attempt
    count = itertools.count(1)

    async def refusing(rest, method, *arguments):
        number = next(count) if method == "POST" else 0
        if number in refused:
            return Response(status, "", {}, b'{"code":"Error.BadRequest"}')
        response = await attempt(rest, method, *arguments)
        if number == 1:
            raise NoResponse(ConnectionError(), was_sent=True, is_timeout=False)
        return response

    monkeypatch.setattr(Rest, "_attempt", refusing)


@pytest.mark.parametrize("status", [400, 409, 413])
def test_a_published_batch_is_not_halved_because_its_retry_is_refused(
    hub, admin, monkeypatch, status
):
    refuse_attempts(monkeypatch, status, refused={2})
    assert hub.publish_many(numbers(10)) == 10
    assert data_in(admin, "room.1") == list(range(10))


@pytest.mark.parametrize("count", [1, 10])
def test_a_published_batch_is_unknown_if_all_retries_are_refused(
    hub, admin, monkeypatch, count
):
    refuse_attempts(monkeypatch, 400, refused=range(2, 100))
    error = failure_of(hub, numbers(count))
    assert (error.published, error.unknown) == (0, count)
    assert isinstance(error.__cause__, OutcomeUnknown)
    assert data_in(admin, "room.1") == list(range(count))


@pytest.mark.parametrize("is_lost", [False, True])
def test_a_refusal_is_confirmed_only_after_a_lost_request(hub, proxy, admin, is_lost):
    losses = iter([is_lost])
    proxy.blocks = lambda line: next(losses, False)
    error = failure_of(hub, [*numbers(3), Message("room.1", 1, ttl_seconds=10**6)])
    assert (error.published, error.unknown) == (3, 0)
    assert sum(line.startswith("DELETE") for line in proxy.requests) == is_lost
    assert data_in(admin, "room.1") == [0, 1, 2]


def test_a_wrong_key_does_not_halve_the_batch(connect, proxy):
    wrong = proxy.connection_string.replace("AccessKey=", "AccessKey=x")
    error = failure_of(connect(wrong), numbers(10))
    assert isinstance(error.__cause__, Unauthorized)
    assert (error.published, error.unknown, len(proxy.requests)) == (0, 0, 1)
