"""A reader gets a gap when the server takes its group away, and when it drops unread messages by leaving."""

import asyncio
import threading

import pytest
from device import JOIN, SEND, joined, read
from oncewire_client import AsyncClient, Unauthorized
from support import PATIENCE_SECONDS, checked_gateway, until

SETTINGS = {"hubs": {"chat": {"history": [{"groups": "room.*"}]}}}

with_and_without_file = pytest.mark.parametrize(
    "options", [{}, {"store": None}], ids=["file", "memory"]
)


@pytest.fixture
def gateway():
    with checked_gateway(SETTINGS) as gateway:
        yield gateway


class Application:
    """Reads one group, and listens only to `on_gap`."""

    def __init__(self, client, group="room.a", **options):
        self.events = []
        self.reader = client.group(group, on_gap=self._on_gap, **options)

    def _on_gap(self):
        self.events.append("out" if self.reader.is_removed else "gap")

    def through(self, last):
        """Returns the messages and gaps since the last call, through `last`."""
        until(lambda: self._poll(last))
        events, self.events = self.events, []
        return events

    def _poll(self, last):
        try:
            while last not in self.events:
                self.events.append(self.reader.get(0.05).data)
        except TimeoutError:
            pass
        return last in self.events


def enter(device, admin, way, group="room.a", **options):
    """Returns a client and its application, which is in the group."""
    if way != "role":
        device.claims["roles"] = [SEND]
    if way == "token":
        device.claims["groups"] = [group]
    client = device.connect(**options)
    if way == "server":
        admin.add_user_to_group("ada", group)
    application = Application(client, group)
    joined(application.reader)
    return client, application


def settle(client):
    """Waits until the gateway has answered what the client has sent so far."""
    client.publish("elsewhere", "a round trip")


@with_and_without_file
@pytest.mark.parametrize("group", ["room.a", "plain"])
@pytest.mark.parametrize("way", ["role", "token", "server"])
def test_a_removal_is_a_gap_and_so_is_the_return(
    device, relay, admin, way, group, options
):
    client, application = enter(device, admin, way, group, **options)
    relay.frames.clear()
    admin.publish(group, 1)
    admin.remove_user_from_group("ada", group)
    admin.publish(group, 2)
    assert application.through("out") == [1, "out"]
    # This resume brings the frame again.
    relay.heal()
    settle(client)
    admin.add_user_to_group("ada", group)
    admin.publish(group, 3)
    assert application.through(3) == ["gap", 3]
    assert relay.seen("joinGroup") == []


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("way", ["role", "token", "server"])
def test_a_removal_while_offline_follows_the_earlier_messages(
    device, relay, admin, way, restarts
):
    client, application = enter(device, admin, way)
    relay.go_offline()
    if restarts:
        client.close()
        client = device.start()
        application = Application(client)
    admin.publish("room.a", 1)
    admin.remove_user_from_group("ada", "room.a")
    admin.publish("room.a", 2)
    relay.frames.clear()
    relay.heal()
    assert application.through("out") == [1, "out"]
    settle(client)
    assert relay.seen("joinGroup") == []


def test_a_removal_and_a_return_while_offline_keep_their_order(device, relay, admin):
    _, application = enter(device, admin, "role")
    relay.go_offline()
    admin.publish("room.a", 1)
    admin.remove_user_from_group("ada", "room.a")
    admin.publish("room.a", 2)
    admin.add_user_to_group("ada", "room.a")
    admin.publish("room.a", 3)
    relay.heal()
    assert application.through(3) == [1, "out", "gap", 3]


@pytest.mark.parametrize("way", ["role", "token", "server"])
def test_a_removal_survives_a_restart_and_only_a_role_joins_again(device, admin, way):
    client, _ = enter(device, admin, way)
    admin.publish("room.a", 1)
    admin.remove_user_from_group("ada", "room.a")
    settle(client)
    client.close()
    application = Application(device.start())
    joined(application.reader)
    if way != "role":
        admin.publish("room.a", 2)
        admin.add_user_to_group("ada", "room.a")
    admin.publish("room.a", 3)
    assert application.through(3) == [1, "out", "gap", 3]


def test_a_repeated_removal_does_not_undo_a_join(device, relay, admin):
    client, application = enter(device, admin, "role")
    admin.remove_user_from_group("ada", "room.a")
    application.through("out")
    application.reader.close()
    application = Application(client)
    application.through("gap")
    client.close()
    client = device.connect()
    application = Application(client)
    admin.publish("room.a", 1)
    assert application.through(1) == [1]


@pytest.mark.parametrize("way", ["role", "token"])
def test_a_removal_ends_with_its_session(device, admin, way):
    _, application = enter(device, admin, way)
    admin.remove_user_from_group("ada", "room.a")
    application.through("out")
    with device.lost_session():
        pass
    assert application.through("gap") == ["gap"]
    admin.publish("room.a", 1)
    assert application.through(1) == [1]


def test_a_missing_group_is_a_gap_even_if_no_frame_says_why(device, relay, admin):
    _, application = enter(device, admin, "server", response_seconds=0.5)
    relay.loses = lambda frame: frame.get("event") == "removed"
    admin.remove_user_from_group("ada", "room.a")
    relay.cut()
    assert application.through("out") == ["out"]


@pytest.mark.parametrize(
    ("options", "restarts"), [({}, True), ({}, False), ({"store": None}, False)]
)
def test_a_lost_session_is_a_gap_in_a_group_that_the_server_had_added(
    device, admin, options, restarts
):
    client, application = enter(device, admin, "server", **options)
    with device.lost_session():
        if restarts:
            client.close()
        admin.publish("room.a", 1)
    if restarts:
        client = device.start()
        application = Application(client)
    assert application.through("out") == ["out"]
    with device.lost_session():
        pass
    settle(client)
    admin.add_user_to_group("ada", "room.a")
    admin.publish("room.a", 2)
    assert application.through(2) == ["gap", 2]


@pytest.mark.parametrize("sign", ["message", "renewed"])
def test_that_gap_waits_for_the_groups_first_reader(device, relay, admin, sign):
    device.claims["roles"] = [SEND]
    client = device.connect()
    admin.add_user_to_group("ada", "room.a")
    if sign == "message":
        admin.publish("room.a", 1)
    else:
        relay.heal()
    settle(client)
    with device.lost_session():
        pass
    settle(client)
    earlier = [1] if sign == "message" else []
    assert Application(client).through("out") == [*earlier, "out"]


def test_the_server_may_add_the_client_between_two_tries_of_a_join(
    device, relay, admin, request
):
    device.claims["roles"] = [SEND]
    # The second try waits for a new token, which does not come.
    urls = [device.url()]
    has_ended = threading.Event()
    request.addfinalizer(has_ended.set)

    def get_url():
        return urls.pop() if urls else has_ended.wait()

    client = device.connect(get_url, response_seconds=PATIENCE_SECONDS)
    application = Application(client)
    until(lambda: relay.seen("ack"))
    admin.add_user_to_group("ada", "room.a")
    admin.publish("room.a", 1)
    application.through(1)
    with device.lost_session():
        client.close()
    client = device.start()
    application = Application(client)
    joined(application.reader)
    assert application.through("out") == [1, "out"]


def test_a_lost_permission_is_a_gap_before_the_reader_raises(device, admin):
    client, application = enter(device, admin, "role")
    device.claims["roles"] = [SEND]
    admin.revoke_tokens("ada")
    admin.publish("room.a", 1)
    with pytest.raises(Unauthorized):
        application.through(1)
    assert application.events == ["out"]
    device.claims["roles"] = [JOIN]
    assert Application(client).through(1) == ["gap", 1]


def test_a_restart_after_the_session_has_ended_catches_up_or_reports_gaps(
    device, admin
):
    client = device.start()
    for group in ("room.a", "plain"):
        joined(client.group(group))
    with device.lost_session():
        client.close()
        admin.publish("room.a", 1)
        admin.publish("plain", 1)
    client = device.start()
    assert Application(client).through(1) == [1]
    assert Application(client, "plain").through("gap") == ["gap"]
    direct = client.messages()
    admin.send_to_user("ada", 2)
    assert (read(direct, 1), direct.gaps) == ([2], 1)


@pytest.mark.parametrize("then", ["nothing", "restart", "lost session"])
def test_leaving_with_a_lost_sessions_unread_messages_is_a_gap(device, admin, then):
    client, application = enter(device, admin, "role")
    for number in (1, 2, 3):
        admin.publish("room.a", number)
    application.through(1)
    device.has_stored(3)
    with device.lost_session():
        admin.publish("room.a", 4)
    settle(client)
    application.reader.leave()
    settle(client)
    if then == "lost session":
        with device.lost_session():
            pass
        settle(client)
    if then != "nothing":
        client.close()
        client = device.start()
    application = Application(client)
    joined(application.reader)
    admin.publish("room.a", 5)
    assert application.through(5) == ["gap", 5]


def test_leaving_after_the_last_message_is_no_gap(device, admin):
    client, application = enter(device, admin, "role")
    joined(client.group("other"))
    admin.publish("other", "unread")
    admin.publish("room.a", 1)
    application.through(1)
    application.reader.leave()
    application = Application(client)
    joined(application.reader)
    admin.publish("room.a", 2)
    assert application.through(2) == [2]


@pytest.mark.parametrize("then", ["nothing", "restart", "lost session", "offline"])
def test_a_message_after_the_server_has_undone_a_leave_is_a_gap(
    device, relay, admin, then
):
    client, application = enter(device, admin, "role")
    application.reader.leave()
    settle(client)
    if then == "offline":
        relay.go_offline()
    admin.add_user_to_group("ada", "room.a")
    admin.publish("room.a", 1)
    if then != "offline":
        device.has_stored(1)
    if then == "lost session":
        with device.lost_session():
            pass
        settle(client)
    if then == "restart":
        client.close()
        client = device.start()
    application = Application(client)
    if then == "offline":
        relay.heal()
    joined(application.reader)
    admin.publish("room.a", 2)
    assert application.through(2) == ["gap", 2]


@pytest.mark.parametrize("cause", ["permission", "removal", "lost session"])
def test_no_leave_is_sent_for_a_group_that_the_session_is_out_of(
    device, relay, admin, cause
):
    way = "role" if cause == "permission" else "server"
    client, application = enter(device, admin, way)
    if cause == "permission":
        device.claims["roles"] = [SEND]
        admin.revoke_tokens("ada")
        with pytest.raises(Unauthorized):
            read(application.reader, 1)
    elif cause == "removal":
        admin.remove_user_from_group("ada", "room.a")
    else:
        with device.lost_session():
            pass
    settle(client)
    application.reader.leave()
    settle(client)
    assert relay.seen("leaveGroup") == []


def test_a_leave_is_sent_if_the_removal_may_be_older_than_the_resume(
    device, relay, admin
):
    client, application = enter(device, admin, "role")
    relay.go_offline()
    admin.remove_user_from_group("ada", "room.a")
    admin.add_user_to_group("ada", "room.a")
    relay.heal()
    settle(client)
    application.reader.leave()
    settle(client)
    assert admin.request("GET", "groups/room.a/connections")["value"] == []


def test_a_leave_is_sent_if_the_server_may_have_added_the_client_again(device, admin):
    client, application = enter(device, admin, "role")
    admin.remove_user_from_group("ada", "room.a")
    admin.add_user_to_group("ada", "room.a")
    settle(client)
    application.reader.leave()
    settle(client)
    assert admin.request("GET", "groups/room.a/connections")["value"] == []


def test_a_leave_is_sent_while_the_join_is_unanswered(device, relay, admin):
    client = device.connect()
    relay.lose("ack")
    reader = client.group("room.a")
    until(lambda: relay.seen("ack"))
    reader.leave()
    until(lambda: relay.seen("leaveGroup"))


@with_and_without_file
def test_the_async_form(device, admin, options):
    device.claims["roles"] = [JOIN]
    events = []

    async def main():
        async def on_gap():
            events.append("out" if reader.is_removed else "gap")

        store = options.get("store", device.store)
        async with AsyncClient(device.url, store=store) as client:
            reader = client.group("room.a", on_gap=on_gap)
            await reader.joined()
            admin.publish("room.a", 1)
            admin.remove_user_from_group("ada", "room.a")
            admin.publish("room.a", 2)
            admin.add_user_to_group("ada", "room.a")
            admin.publish("room.a", 3)
            for _ in range(2):
                events.append((await reader.get()).data)

    asyncio.run(asyncio.wait_for(main(), PATIENCE_SECONDS))
    assert events == [1, "out", "gap", 3]
