"""The methods of `Hub` that reach users, connections and the whole hub."""

import contextlib
import json

import pytest
from oncewire_client import NotFound
from support import PATIENCE_SECONDS, data_in
from websockets.sync.client import connect as open_socket

ROOM = "room.1"
AWKWARD_NAMES = ["a/b ü?#%+&=", ":send", "%2e%2e", "../bob", "😀\\"]


@pytest.fixture
def tab_of(admin):
    """Connects a client of a user. Its `connection_id` is the gateway's."""

    def tab_of(user, *groups):
        url = admin.client_url(user=user, groups=groups)
        tab = tabs.enter_context(
            open_socket(url, subprotocols=["json.webpubsub.azure.v1"])
        )
        tab.connection_id = next_frame(tab)["connectionId"]
        return tab

    with contextlib.ExitStack() as tabs:
        yield tab_of


def next_frame(tab):
    return json.loads(tab.recv(PATIENCE_SECONDS))


def data_until_end(tab):
    received = []
    while (data := next_frame(tab)["data"]) != "end":
        received.append(data)
    return received


def ids_in(hub, group):
    members = hub.request("GET", f"groups/{group}/connections")["value"]
    return {member["connectionId"] for member in members}


def test_each_send_arrives_once_although_responses_are_lost(
    connect, proxy, admin, tab_of
):
    first, second, bob = [tab_of(user, ROOM) for user in ("ada", "ada", "bob")]
    proxy.lose_every_other_response(":send")
    hub = connect(proxy.connection_string)
    hub.send_to_user("ada", "user")
    hub.send_to_connection(second.connection_id, {"a": 1})
    hub.send_to_all(b"\xff")
    hub.send_to_all(1, excluded={first.connection_id, bob.connection_id})
    hub.publish(ROOM, 2, excluded=["a&b", second.connection_id], ttl_seconds=300)
    hub.publish(ROOM, 3, excluded=[])
    assert proxy.lost == 6
    admin.send_to_all("end")
    assert data_until_end(first) == ["user", "/w==", 2, 3]
    assert data_until_end(second) == ["user", {"a": 1}, "/w==", 1, 3]
    assert data_until_end(bob) == ["/w==", 2, 3]
    assert data_in(admin, ROOM) == [3]


def test_a_send_has_the_options_of_a_publish(hub, tab_of):
    ada = tab_of("ada")
    for send, target in [
        (hub.send_to_user, ["ada"]),
        (hub.send_to_connection, [ada.connection_id]),
        (hub.send_to_all, []),
    ]:
        options = {"message_id": f"id{target}", "metadata": {"note": "b"}}
        assert send(*target, 1, ttl_seconds=300, **options) is True
        assert send(*target, 1, ttl_seconds=300, **options) is False
        assert next_frame(ada)["metadata"]["note"] == "b"
    hub.send_to_all("end")
    assert data_until_end(ada) == []


def test_an_awkward_name_reaches_only_its_own_user_or_group(hub, tab_of):
    bob = tab_of("bob")
    for name in AWKWARD_NAMES:
        tab = tab_of(name)
        hub.send_to_user(name, "user")
        hub.send_to_connection(name, "nobody")
        hub.close_connection(name)
        hub.add_user_to_group(name, name)
        hub.publish(name, "member")
        hub.remove_user_from_group(name, name)
        hub.publish(name, "removed")
        hub.send_to_all("end")
        assert data_until_end(tab) == ["user", "member"]
        assert data_until_end(bob) == []
        hub.close_user_connections(name)
        assert next_frame(tab)["event"] == "disconnected"


def test_a_later_session_gets_neither_a_send_nor_a_membership(hub, tab_of):
    hub.send_to_user("ada", "absent")
    with pytest.raises(NotFound):
        hub.add_user_to_group("ada", ROOM)
    ada = tab_of("ada")
    hub.publish(ROOM, "no member")
    hub.send_to_all("end")
    assert data_until_end(ada) == []


def test_closing_spares_the_excluded_and_its_retry_spares_a_new_session(
    connect, proxy, admin, tab_of
):
    def reconnect_and_lose(_):
        if later:
            return False
        later.append(tab_of("ada", ROOM).connection_id)
        return True

    tab_of("ada", ROOM)
    spared = tab_of("ada", ROOM).connection_id
    later = []
    proxy.loses = reconnect_and_lose
    hub = connect(proxy.connection_string)
    hub.close_user_connections("ada", excluded=[spared])
    assert ids_in(admin, ROOM) == {spared, *later}
    hub.close_connection(spared)
    assert ids_in(admin, ROOM) == set(later)


def test_bad_arguments_are_errors_and_send_nothing(connect, proxy):
    hub = connect(proxy.connection_string)
    for error, call in [
        (TypeError, lambda: hub.publish(ROOM, 1, excluded="a")),
        (TypeError, lambda: hub.send_to_all(1, excluded=[None])),
        (TypeError, lambda: hub.send_to_all(object())),
        (TypeError, lambda: hub.close_user_connections("ada", excluded="a")),
        (TypeError, lambda: hub.send_to_user(17, 1)),
        (TypeError, lambda: hub.close_connection(None)),
        (ValueError, lambda: hub.close_user_connections("")),
        (ValueError, lambda: hub.add_user_to_group("..", ROOM)),
        (ValueError, lambda: hub.remove_user_from_group("ada ", ROOM)),
        (ValueError, lambda: hub.remove_user_from_group("ada", "")),
        (ValueError, lambda: hub.send_to_connection("..", 1)),
    ]:
        with pytest.raises(error):
            call()
    assert proxy.requests == []
