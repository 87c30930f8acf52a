"""A reader of `Client` gets each message once and in order, or is told of a gap."""

import asyncio
import logging
import sys
import threading

import pytest
from device import JOIN, SEND, joined, read
from oncewire_client import AsyncClient, Hub, Message, Refused, Unauthorized
from oncewire_client._client import groups, session
from oncewire_client._client.helpers import log_later
from oncewire_client._client.link import CLOSE_TO_RESUME
from oncewire_client._client.socket import SUBPROTOCOL
from support import PATIENCE_SECONDS, checked_gateway, until
from websockets.sync.client import connect

HISTORY = [{"groups": "room.*"}, {"groups": "short", "messages_max": 2}]
SETTINGS = {"hubs": {"chat": {"history": HISTORY, "presence": [{"groups": "fleet"}]}}}


@pytest.fixture
def gateway():
    with checked_gateway(SETTINGS) as gateway:
        yield gateway


@pytest.fixture(params=["role", "token"])
def access(request, device):
    if request.param == "token":
        device.claims |= {"roles": [SEND], "groups": ["room.a", "short", "plain"]}


def send(admin, group, *items):
    for item in items:
        admin.publish(group, item)


def rest_of(reader, admin, group):
    """Returns all that the reader gets before a message that is sent now."""
    joined(reader)
    admin.publish(group, "end")
    return list(iter(lambda: read(reader, 1)[0], "end"))


def test_messages_are_stored_while_a_handler_runs_and_read_offline(
    device, relay, admin
):
    with device.start() as client:
        reader = joined(client.group("plain"))
        send(admin, "plain", 1)
        for _ in reader:
            client.publish("plain", 2)
            device.has_stored(2)
            break
    relay.go_offline()
    assert read(device.start().group("plain"), 2) == [1, 2]


def test_the_message_in_hand_comes_again_with_its_key(device, admin, run):
    send(admin, "room.a", "done", "same", "same")
    script = f"""
import os, oncewire_client
client = oncewire_client.Client({device.url()!r}, store="device.db")
for message in client.group("room.a", rewind=3):
    if message.data == "same":
        print(message.key)
        os.kill(os.getpid(), 9)
"""
    program = run(sys.executable, "-c", script)
    assert program.wait() == -9
    key = program.lines[-1]
    client = device.start()
    reader = client.group("room.a", rewind=3)
    for message in reader:
        assert message.key == key
        break
    with pytest.raises(LookupError, match=key):
        for message in reader:
            raise LookupError(message.key)
    for message in client.group("room.a"):
        assert message.key == key
        message.processed()
        break
    other = client.group("room.a").get(PATIENCE_SECONDS)
    assert other.data == "same"
    assert other.key != key


def test_a_group_has_one_reader(device):
    client = device.start()
    with client.group("plain") as reader:
        with pytest.raises(RuntimeError, match="has a reader"):
            client.group("plain")
        with pytest.raises(TimeoutError):
            reader.get(0.01)
    assert list(reader) == []
    client.group("plain")


def test_group_joins_at_once_and_keeps_its_metadata(device, admin):
    def members():
        listing = watcher.get(PATIENCE_SECONDS).data
        return listing["event"], listing.get("metadata")

    watcher = device.start(lambda: admin.client_url(roles=[JOIN]), store=None).group(
        "fleet!presence"
    )
    assert members() == ("present", None)
    device.start().group("fleet", metadata={"city": "Köln"})
    assert members() == ("joined", {"city": "Köln"})
    with device.lost_session():
        until(lambda: members()[0] == "left")
    assert members() == ("joined", {"city": "Köln"})


def test_messages_has_no_groups_and_readers_skip_streams(device, admin):
    client = device.start()
    reader = joined(client.group("room.a"))
    direct = client.messages()
    send(admin, "room.a", 1)
    admin.stream("room.a", ["a", "b"])
    admin.request("POST", "users/ada/:send", "direct")
    assert read(direct, 1) == ["direct"]
    with device.lost_session():
        admin.stream("room.a", ["c", "d"])
    assert rest_of(reader, admin, "room.a") == [1]
    admin.request("POST", ":send", "to all")
    assert read(direct, 1) == ["to all"]
    assert (reader.gaps, direct.gaps) == (0, 1)


def test_a_mailbox_goes_on_from_its_place(device, admin, access):
    send(admin, "room.a", 1, 2, 3)
    client = device.start()
    reader = client.group("room.a", rewind=2)
    assert read(reader, 2) == [2, 3]
    with device.lost_session():
        client.close()
        send(admin, "room.a", 4, 5, 6)
    reader = device.start().group("room.a", rewind=2)
    assert rest_of(reader, admin, "room.a") == [3, 4, 5, 6]
    assert reader.gaps == 0


def test_a_reader_has_a_place_before_its_first_message(device, admin, access):
    send(admin, "room.a", "before")
    reader = joined(device.start().group("room.a"))
    with device.lost_session():
        send(admin, "room.a", 1)
    assert (rest_of(reader, admin, "room.a"), reader.gaps) == ([1], 0)


@pytest.mark.parametrize("groups", ["aaa", "baa"])
@pytest.mark.parametrize("arrived", [1, 2])
def test_a_session_can_be_lost_inside_a_transaction(
    device, relay, admin, groups, arrived
):
    reader = joined(device.start().group("room.a"))
    relay.loses = lambda frame: frame.get("sequenceId", 0) > arrived
    admin.transaction(Message(f"room.{group}", "same") for group in groups)
    read(reader, arrived)
    with device.lost_session():
        pass
    assert len(rest_of(reader, admin, "room.a")) == groups.count("a") - arrived
    assert reader.gaps == 0


def test_one_join_continues_inside_a_transaction_of_equal_messages(
    device, relay, admin, access
):
    reader = joined(device.start().group("room.a"))
    relay.loses = lambda frame: frame.get("part", 0) >= 3
    admin.transaction([Message("room.a", "same")] * 6)
    read(reader, 3)
    with device.lost_session():
        relay.frames.clear()
    assert (read(reader, 3), reader.gaps) == (["same"] * 3, 0)
    assert rest_of(reader, admin, "room.a") == []
    # The gateway has not sent the first three again.
    assert [message.get("part") for message in relay.seen("message")] == [3, 4, 5, None]


def test_a_session_can_be_lost_inside_a_stream(device, relay, admin):
    def append(first, *texts):
        parts = [{"dataType": "text", "data": text} for text in texts]
        body = {"from": first, "parts": parts}
        admin.request("POST", "groups/room.a/streams/answer/:append", body)

    reader = joined(device.start().group("room.a"))
    send(admin, "room.a", 1)
    relay.loses = lambda frame: frame.get("data") == "c"
    append(1, "a", "b", "c")
    device.has_stored(3)
    with device.lost_session():
        relay.frames.clear()
        send(admin, "room.a", 2)
        append(4, "d")
    assert (read(reader, 2), reader.gaps) == ([1, 2], 0)
    assert rest_of(reader, admin, "room.a") == []
    assert [message["data"] for message in relay.seen("message")] == [
        "c",
        2,
        "d",
        "end",
    ]


def test_a_last_message_that_history_has_dropped_is_no_gap(device, admin, access):
    reader = joined(device.start().group("short"))
    admin.transaction([Message("short", 1), Message("short", 2)])
    assert read(reader, 2) == [1, 2]
    with device.lost_session():
        send(admin, "short", 3, 4)
    assert (read(reader, 2), reader.gaps) == ([3, 4], 0)


@pytest.mark.parametrize(
    ("group", "expected"), [("room.a", (["missed"], 0)), ("plain", ([], 1))]
)
def test_a_tokens_group_is_continued_from_connected_without_a_role(
    device, relay, admin, group, expected
):
    device.claims |= {"roles": [], "groups": [group]}
    relay.lose("joinGroup")
    client = device.connect()
    with device.lost_session():
        send(admin, group, "missed")
    reader = client.group(group)
    assert (rest_of(reader, admin, group), reader.gaps) == expected
    assert all(ack["success"] for ack in relay.seen("ack"))


def test_a_rewind_in_the_url_is_read_once(device, admin):
    device.claims |= {"roles": [], "groups": ["room.a"]}
    send(admin, "room.a", 1, 2)
    reader = device.start(lambda: f"{device.url()}&oncewire_rewind=5").group("room.a")
    assert read(reader, 2) == [1, 2]
    with device.lost_session():
        send(admin, "room.a", 3)
    assert (rest_of(reader, admin, "room.a"), reader.gaps) == ([3], 0)


def test_an_invalid_join_is_refused_and_keeps_the_session(device):
    client = device.connect()
    session = client.connection_id
    for word, mistake in [
        ("group", {"name": " "}),
        ("rewind", {"rewind": "yesterday"}),
        ("metadata", {"metadata": {"a b": "c"}}),
    ]:
        with pytest.raises(Refused, match=f"{word}.*BadRequest"):
            joined(client.group(**{"name": "room.a"} | mistake))
    for name in ("", "\ud800", None):
        with pytest.raises(ValueError):
            client.group(name)
    joined(client.group("room.a"))
    assert client.connection_id == session


def test_a_join_whose_ack_is_lost_rewinds_once(device, relay, admin, access):
    send(admin, "room.a", 1)
    relay.lose("ack", "message")
    reader = device.start().group("room.a", rewind=5)
    until(lambda: relay.seen("ack"))
    send(admin, "room.a", 2)
    relay.heal()
    assert (rest_of(reader, admin, "room.a"), reader.gaps) == ([1, 2], 0)


@pytest.mark.parametrize("restarts", [False, True])
def test_missing_the_reply_because_a_join_had_no_ack_is_a_gap(
    device, relay, admin, restarts
):
    client = device.connect()
    relay.lose("ack", "message")
    reader = client.group("room.a")
    client.enqueue("room.a", "hello")
    until(lambda: len(relay.seen("ack")) >= 2)
    with device.lost_session():
        send(admin, "room.a", "reply")
        if restarts:
            client.close()
    if restarts:
        reader = device.start().group("room.a")
    assert (rest_of(reader, admin, "room.a"), reader.gaps) == ([], 1)


def test_a_lost_session_is_a_warning_only_once_the_program_reads(device, caplog):
    client = device.connect()
    with device.lost_session():
        client.close()
    client = device.start()
    client.publish("plain", 1)
    # The log keeps its order, so an earlier warning would come before this line.
    client._async._engine.post(lambda: log_later(logging.WARNING, "published"))
    until(lambda: "published" in caplog.text)
    assert "is lost" not in caplog.text

    client.messages()
    until(lambda: "pass on_gap to messages()" in caplog.text)


def test_a_gap_is_reported_only_beyond_history(device, admin, access, caplog):
    events = []
    reader = joined(device.start().group("short", on_gap=lambda: events.append("gap")))
    send(admin, "short", 1)
    events += read(reader, 1)
    for missed in ([2, 3], [4, 5, 6]):
        with device.lost_session():
            send(admin, "short", *missed)
        events += read(reader, 2)
    assert (events, reader.gaps) == ([1, 2, 3, "gap", 5, 6], 1)
    assert caplog.text.count("Messages to short may be missing") == 1


def test_a_lost_session_and_its_gaps_are_one_warning_each(
    device, admin, caplog, monkeypatch
):
    monkeypatch.setattr(session, "GAP_BURST_SECONDS", PATIENCE_SECONDS)
    client = device.start()
    readers = {name: joined(client.group(name)) for name in ("plain", "plain2")}

    def lose_session(count):
        lost = client.connection_id
        with device.lost_session():
            pass
        until(lambda: client.connection_id != lost)
        # Its ack follows those of the joins.
        client.publish("room.a", 1)
        for name, reader in readers.items():
            send(admin, name, count)
            assert (read(reader, 1), reader.gaps) == ([count], count)
        until(lambda: caplog.text.count("pass on_gap to messages()") == count)
        assert caplog.text.count("Reload your data in on_gap") == count

    lose_session(1)
    lose_session(2)


def test_what_history_never_keeps_is_a_gap_that_survives_a_restart(
    device, admin, access
):
    client = device.start()
    for group in ("plain", "room.a"):
        joined(client.group(group))
    with device.lost_session():
        client.close()
        admin.request("POST", "groups/room.a/:send?excluded=other", 1)
    with device.connect() as client:
        for group in ("plain", "room.a"):
            joined(client.group(group))
    client = device.start()
    for group in ("plain", "room.a"):
        reader = client.group(group)
        assert (rest_of(reader, admin, group), reader.gaps) == ([], 1)


def test_another_epoch_is_a_gap_and_its_revisions_are_no_repeats(device, admin):
    send(admin, "room.a", *range(10))
    with device.start() as client:
        client.group("room.a", rewind=1).get(PATIENCE_SECONDS).processed()
    with (
        checked_gateway(SETTINGS) as other,
        Hub("chat", other.connection_string) as hub,
    ):
        send(hub, "room.a", "new")
        reader = device.start(lambda: other.client_url(user="ada")).group("room.a")
        assert (rest_of(reader, hub, "room.a"), reader.gaps) == (["new"], 1)


@pytest.mark.parametrize(
    ("rewind", "expected"), [(None, [3, 4]), (1, [3, 4]), (3, [2, 3, 4])]
)
def test_the_tokens_messages_wait_for_their_reader(device, admin, rewind, expected):
    device.claims |= {"roles": [], "groups": ["room.a"]}
    send(admin, "room.a", 1, 2)
    client = device.connect()
    send(admin, "room.a", 3, 4)
    device.has_stored(2)
    reader = client.group("room.a", rewind=rewind)
    assert (rest_of(reader, admin, "room.a"), reader.gaps) == (expected, 0)


@pytest.mark.parametrize("waiting", [[], [1]])
def test_a_group_that_the_server_joins_needs_no_role(device, admin, waiting):
    device.claims["roles"] = [SEND]
    client = device.connect()
    admin.request("PUT", f"groups/room.a/connections/{client.connection_id}")
    send(admin, "room.a", *waiting)
    reader = client.group("room.a")
    assert (rest_of(reader, admin, "room.a"), reader.gaps) == (waiting, 0)
    with device.lost_session():
        send(admin, "room.a", "missed")
    client.publish("plain", "I am back")
    admin.request("PUT", f"groups/room.a/connections/{client.connection_id}")
    # One gap says that the client is out of the group, and one that it is back.
    assert (rest_of(reader, admin, "room.a"), reader.gaps) == ([], 2)


def test_a_reader_raises_without_its_right_and_goes_on_with_it(device, admin):
    client = device.start()
    with pytest.raises(Refused, match="BadRequest"):
        joined(client.group("plain", rewind=1))
    reader = joined(client.group("room.a"))
    device.claims["roles"] = [SEND]
    admin.revoke_tokens("ada")
    send(admin, "room.a", 1)
    with pytest.raises(Unauthorized):
        read(reader, 1)
    device.claims["roles"] = [JOIN]
    assert rest_of(client.group("room.a"), admin, "room.a") == [1]


def test_an_unanswered_renewal_may_have_taken_a_group_away(device, relay, admin):
    device.claims |= {"roles": [SEND], "groups": ["room.a"]}
    with device.start() as client:
        joined(client.group("room.a"))
    relay.lose("system", "pong")
    device.claims["groups"] = []
    with device.start():
        until(lambda: any(frame.get("groups") == [] for frame in relay.frames))
    send(admin, "room.a", 1)
    device.claims["groups"] = ["room.a"]
    relay.heal()
    assert rest_of(device.connect().group("room.a"), admin, "room.a") == [1]


def test_an_unanswered_renewal_is_a_gap_only_in_the_group_that_it_took_away(
    device, relay, admin
):
    device.claims |= {"roles": [SEND], "groups": ["plain", "other"]}
    with device.start() as client:
        joined(client.group("plain"))
        joined(client.group("other"))
    relay.lose("system", "pong")
    device.claims["groups"] = ["plain"]
    with device.start():
        until(lambda: any(frame.get("groups") == ["plain"] for frame in relay.frames))
    send(admin, "plain", 1)
    send(admin, "other", 1)
    device.claims["groups"] = ["plain", "other"]
    relay.heal()
    with device.connect() as client:
        kept = client.group("plain")
        assert (rest_of(kept, admin, "plain"), kept.gaps) == ([1], 0)
        taken = client.group("other")
        assert (rest_of(taken, admin, "other"), taken.gaps) == ([], 1)
    client = device.connect()
    client.publish("elsewhere", "after the answer to the resume")
    taken = client.group("other")
    # The message in hand comes again, and a gap would follow it.
    send(admin, "other", 2)
    assert (read(taken, 2), taken.gaps) == (["end", 2], 0)


def test_a_late_resume_may_have_taken_a_group_away(device, relay, admin):
    device.claims |= {"roles": [SEND], "groups": ["room.a"]}
    with device.start() as client:
        joined(client.group("room.a"))
    urls = [admin.client_url(endpoint=relay.endpoint, user="ada", roles=[SEND])]
    token = urls[0].partition("access_token=")[2]
    resumes = []
    has_timed_out = threading.Event()

    def delay_then_refuse(request_line):
        if token not in request_line:
            return None
        resumes.append(request_line.split()[1])
        if len(resumes) > 1:
            has_timed_out.set()
        has_timed_out.wait(PATIENCE_SECONDS)
        # This makes the client fetch a new token, which names the group again.
        urls.append(device.url())
        return b"HTTP/1.1 403 No\r\nContent-Length: 0\r\n\r\n"

    relay.answer = delay_then_refuse
    client = device.connect(lambda: urls[-1], response_seconds=0.2)
    client.publish("plain", "I am back")
    reader = joined(client.group("room.a"))
    relay.go_offline()
    relay.answer = lambda request_line: None if token in request_line else b""
    late = relay.endpoint.replace("http", "ws") + resumes[0]
    with connect(late, subprotocols=[SUBPROTOCOL]) as socket:
        until(lambda: "renewed" in socket.recv(PATIENCE_SECONDS))
        socket.close(CLOSE_TO_RESUME)
    send(admin, "room.a", 1)
    relay.heal()
    client.publish("plain", "I am back")
    assert (rest_of(reader, admin, "room.a"), reader.gaps) == ([1], 0)


def test_leaving_forgets_the_group(device, admin):
    client = device.start()
    reader = joined(client.group("room.a"))
    send(admin, "room.a", 1)
    reader.leave()
    until(lambda: not admin.request("GET", "groups/room.a/connections")["value"])
    assert rest_of(client.group("room.a"), admin, "room.a") == []


def leave_after_two(device, admin):
    """Reads 1 and 2 of `room.a`, and leaves it before 3 is sent."""
    client = device.start()
    send(admin, "room.a", 1, 2)
    reader = client.group("room.a", rewind=100)
    assert read(reader, 2) == [1, 2]
    reader.leave()
    # Its ack follows that of the leave.
    client.publish("plain", 1)
    send(admin, "room.a", 3)
    return client


@pytest.mark.parametrize("rewind", [100, "15m"])
def test_a_rewind_after_leaving_is_a_gap_and_repeats_nothing(device, admin, rewind):
    reader = leave_after_two(device, admin).group("room.a", rewind=rewind)
    assert (rest_of(reader, admin, "room.a"), reader.gaps) == ([], 1)


def test_a_later_run_knows_that_the_group_was_left(device, admin, access):
    client = leave_after_two(device, admin)
    with device.lost_session():
        client.close()
    reader = device.connect().group("room.a", rewind=100)
    assert (rest_of(reader, admin, "room.a"), reader.gaps) == ([], 1)


def test_a_rewind_in_the_url_repeats_nothing_after_leaving(device, admin):
    device.claims |= {"groups": ["room.a"]}
    send(admin, "room.a", 1, 2)
    client = device.start(lambda: f"{device.url()}&oncewire_rewind=5")
    reader = client.group("room.a")
    assert read(reader, 2) == [1, 2]
    reader.leave()
    # Each ack follows that of the leave, or the start of the new session.
    client.publish("plain", 1)
    with device.lost_session():
        send(admin, "room.a", 3)
    client.publish("plain", 2)
    reader = client.group("room.a")
    assert (rest_of(reader, admin, "room.a"), reader.gaps) == ([], 1)


def test_a_rewind_from_a_position_applies_after_leaving(device, admin):
    client = leave_after_two(device, admin)
    position = admin.history("room.a")["end"]
    send(admin, "room.a", 4)
    reader = client.group("room.a", rewind=position)
    assert (rest_of(reader, admin, "room.a"), reader.gaps) == ([4], 0)


@pytest.mark.parametrize(("limit", "expected"), [(2, ([1], 0)), (1, ([], 1))])
def test_each_rewind_is_a_gap_once_too_many_groups_were_left(
    device, admin, monkeypatch, limit, expected
):
    monkeypatch.setattr(groups, "LEFT_MAX", limit)
    send(admin, "room.b", 1)
    reader = leave_after_two(device, admin).group("room.b", rewind=100)
    assert (rest_of(reader, admin, "room.b"), reader.gaps) == expected


def test_a_refused_leave_is_logged(device, caplog):
    device.claims |= {"roles": [], "groups": ["room.a"]}
    joined(device.connect().group("room.a")).leave()
    until(lambda: "can't leave room.a. Forbidden" in caplog.text)


def test_a_rewind_in_the_tokens_group_applies_after_leaving_it(device, relay, admin):
    device.claims |= {"roles": [], "groups": ["room.a"]}
    send(admin, "room.a", 1)
    client = device.connect()
    joined(client.group("room.a")).leave()

    def send_before_the_join(frame):
        if frame["type"] == "joinGroup":
            relay.loses = lambda frame: False
            send(admin, "room.a", 2)
            until(lambda: relay.seen("message"))
        return False

    relay.loses = send_before_the_join
    reader = client.group("room.a", rewind=100)
    assert (rest_of(reader, admin, "room.a"), reader.gaps) == ([1, 2], 0)


def test_the_metadata_of_an_earlier_run_needs_no_role(device, admin):
    with device.start() as client:
        joined(client.group("room.a", metadata={"version": "1"}))
        connection_id = client.connection_id
    admin.request("DELETE", f"connections/{connection_id}")
    send(admin, "room.a", 1)
    device.claims |= {"roles": [], "groups": ["room.a"]}
    reader = device.start().group("room.a")
    assert (rest_of(reader, admin, "room.a"), reader.gaps) == ([1], 0)


def test_at_most_100_joins_are_unanswered(device, relay):
    client = device.connect()
    relay.lose("joinGroup")
    readers = [client.group(f"group{number}") for number in range(101)]
    client.publish("plain", 1)
    assert len({join["group"] for join in relay.seen("joinGroup")}) == 100
    relay.heal()
    joined(readers[-1])


def test_the_async_form(device, admin):
    gaps = []

    async def get_url():
        return device.url()

    async def on_gap():
        gaps.append("gap")

    async def main():
        async with AsyncClient(get_url, store=device.store) as client:
            reader = client.group("plain", on_gap=on_gap)
            await reader.joined()
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(reader), 0.01)
            admin.request("DELETE", f"connections/{client.connection_id}")
            await asyncio.gather(*(client.publish("plain", n) for n in range(3)))
            async for message in reader:
                if message.data == 1:
                    break
            again = await client.group("plain").get()
            assert (again.key, gaps) == (message.key, ["gap"])
            await again.processed()
            assert (await client.group("plain").get()).data == 2

            await client.enqueue("plain", "x" * 2**20)
            await client.flush()
            [failed] = await client.failed()
            await failed.discard()
            assert await client.failed() == []
            waiting = asyncio.ensure_future(anext(client.group("other"), "ended"))
        assert await waiting == "ended"

    asyncio.run(asyncio.wait_for(main(), PATIENCE_SECONDS))


def test_a_refused_join_is_logged_because_nobody_may_be_reading(device, caplog):
    device.claims["roles"] = ["webpubsub.sendToGroup"]
    reader = device.connect().group("fleet")
    with pytest.raises(Unauthorized):
        reader.joined()
    until(lambda: "can't join fleet. Forbidden" in caplog.text)
