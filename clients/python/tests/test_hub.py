"""Publishing, retries, history and subscriptions."""

import asyncio
import inspect
import json
import math
import pickle
import sys
import threading
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest
from oncewire_client import (
    AsyncHub,
    AsyncJob,
    Compacted,
    Hub,
    Job,
    Message,
    NotFound,
    OutcomeUnknown,
    PayloadMismatch,
    Refused,
    Unauthorized,
    Unavailable,
)
from oncewire_client._hub import rest
from oncewire_client._tokens import read_claims
from support import data_in
from websockets.sync.client import connect as open_socket


def test_a_client_url_has_its_user_roles_and_groups(hub):
    group = "a/b ü?#%+"
    url = hub.client_url(
        user="zoë", roles=["webpubsub.sendToGroup.mine"], groups=[group]
    )
    with open_socket(url, subprotocols=["json.webpubsub.azure.v1"]) as client:
        assert json.loads(client.recv())["userId"] == "zoë"
        for target, is_allowed in [("mine", True), ("yours", False)]:
            client.send(
                json.dumps(
                    {
                        "type": "sendToGroup",
                        "group": target,
                        "data": 1,
                        "ackId": len(target),
                    }
                )
            )
            assert json.loads(client.recv())["success"] is is_allowed
        for data, expected in [
            ("é", ("text", "é")),
            (b"\xff", ("binary", "/w==")),
            ({"a": [1]}, ("json", {"a": [1]})),
        ]:
            hub.publish(group, data)
            message = json.loads(client.recv())
            assert (message["group"], message["dataType"], message["data"]) == (
                group,
                *expected,
            )
        assert hub.stream(group, ["part"], stream_id="x/y z")
        assert json.loads(client.recv())["stream"]["streamId"] == "x/y z"
    assert hub.client_url(endpoint="https://example.com/ws/").startswith(
        "wss://example.com/ws/client/hubs/chat?access_token="
    )


def test_a_message_id_is_published_once(hub):
    options = {
        "message_id": "order, 1",
        "metadata": {"note": "a b"},
        "ttl_seconds": 300,
    }
    assert hub.publish("room.1", "first", **options) is True
    assert hub.publish("room.1", "first", **options) is False
    with pytest.raises(PayloadMismatch) as refused:
        hub.transaction(
            [Message("room.1", "second"), Message("room.1", "other", **options)]
        )
    assert pickle.loads(pickle.dumps(refused.value)).status == 409
    hub.transaction([Message("room.1", "first", **options), Message("room.1", "third")])
    assert data_in(hub, "room.1") == ["first", "third"]
    assert hub.history("room.1")["value"][0]["metadata"]["note"] == "a b"


def test_lost_responses_and_a_killed_gateway_neither_repeat_nor_reorder(
    connect, gateway, proxy, admin
):
    def loses(_):
        if proxy.lost == 5 and len(proxy.requests) % 2 == 1:
            gateway.restart()
        return len(proxy.requests) % 2 == 1

    proxy.loses = loses
    hub = connect(proxy.connection_string)
    for number in range(0, 20, 2):
        assert hub.publish("room.1", number)
        assert hub.publish("room.1", number + 1, message_id=str(number))
    assert proxy.lost >= 10
    assert data_in(admin, "room.1") == list(range(20))


def test_an_error_tells_whether_the_request_may_have_run(
    connect, gateway, proxy, admin, patient_attempts
):
    proxy.loses = lambda _: True
    with pytest.raises(OutcomeUnknown, match=r"5 minutes.*message_id_window_seconds"):
        connect(proxy.connection_string, retry_seconds=0.3).publish("room.1", "once")
    assert data_in(admin, "room.1") == ["once"]
    with pytest.raises(Unavailable):
        connect(proxy.connection_string, retry_seconds=0).history("room.1")
    proxy.close()
    with pytest.raises(Unavailable):
        connect(proxy.connection_string, retry_seconds=0.3).publish("room.1", "never")


def test_a_request_that_http_cannot_carry_fails_at_once(connect, proxy):
    with pytest.raises(ValueError, match="method"):
        connect(proxy.connection_string, retry_seconds=0).request("NO METHOD", ":send")
    assert not proxy.requests


def test_a_refused_tunnel_leaves_no_doubt(connect, monkeypatch):
    # This handler answers each request with 501.
    with HTTPServer(("127.0.0.1", 0), BaseHTTPRequestHandler) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{server.server_port}")
        key = "k" * 32
        hub = connect(
            f"Endpoint=https://gateway.invalid;AccessKey={key}", retry_seconds=0
        )
        with pytest.raises(Unavailable, match="501"):
            hub.publish("room.1", "never")


def test_a_retry_that_the_gateway_may_have_forgotten_is_not_executed(hub):
    now = datetime.now(UTC)
    for _ in range(2):
        hub.transaction([Message("room.1", "recent")], request_id="a", first_sent=now)
    with pytest.raises(OutcomeUnknown):
        hub.transaction(
            [Message("room.1", "old")],
            request_id="b",
            first_sent=now - timedelta(minutes=6),
        )
    assert data_in(hub, "room.1") == ["recent"]


def test_a_rate_of_deliveries_is_set_and_removed(admin):
    created = admin.put_subscription("jobs", ["room.1"], deliveries_per_second=0.5)
    assert created["deliveriesPerSecond"] == 0.5
    updated = admin.update_subscription("jobs", deliveries_per_second=None)
    assert "deliveriesPerSecond" not in updated


def test_a_full_backlog_makes_a_publish_wait(connect, proxy, admin):
    admin.put_subscription("jobs", ["room.1"], backlog_max=1)
    admin.publish("room.1", 1)
    with pytest.raises(Unavailable, match="429"):
        connect(proxy.connection_string, retry_seconds=0).publish("room.1", "refused")

    def make_room(_):
        admin.update_subscription("jobs", backlog_max=None)

    proxy.loses = make_room
    assert connect(proxy.connection_string, retry_seconds=math.inf).publish("room.1", 2)
    assert len(proxy.requests) == 3
    assert data_in(admin, "room.1") == [1, 2]


def test_an_emptied_hub_has_no_messages_ids_or_subscriptions(hub):
    hub.put_subscription("jobs", groups=["room.1"])
    assert hub.publish("room.1", "old", message_id="m")
    hub.empty()
    assert hub.list_subscriptions() == []
    assert hub.history("room.1")["value"] == []
    assert hub.publish("room.1", "new", message_id="m")


@pytest.mark.parametrize(
    "path", ["users/../:empty", "users/..?a=b", "./:empty", "../chat/:empty"]
)
def test_a_path_with_a_dot_segment_is_refused(hub, path):
    hub.publish("room.1", "kept")
    with pytest.raises(ValueError, match="dot segment"):
        hub.request("POST", path)
    assert len(hub.history("room.1")["value"]) == 1


def test_history_scrolls_back_across_the_gateways_pages(hub):
    for start in range(0, 1200, 100):
        hub.transaction(
            Message("room.1", number) for number in range(start, start + 100)
        )
    newest = json.loads(json.dumps(hub.history("room.1", last=1100)))
    assert sorted(newest) == ["before", "end", "first", "value"]
    assert [message["data"] for message in newest["value"]] == list(range(100, 1200))
    older = hub.history("room.1", last=500, before=newest["before"])
    assert [message["data"] for message in older["value"]] == list(range(100))
    assert "before" not in older
    hub.publish("room.1", "later")
    assert [
        message["data"] for message in hub.history_after("room.1", newest["end"])
    ] == ["later"]
    assert len(data_in(hub, "room.1")) == 1201
    with pytest.raises(Compacted) as gone:
        list(hub.history_after("room.1", "0123456789abcdef.1"))
    assert gone.value.first == newest["first"]
    with pytest.raises(NotFound):
        hub.history("elsewhere")


def test_subscriptions_are_managed_although_responses_are_lost(connect, proxy):
    proxy.lose_every_other_response("PUT", "PATCH", ":deleteSubscription", "GET")
    hub = connect(proxy.connection_string)
    created = hub.put_subscription(
        "jobs", ["jobs.*"], start="new", ack_wait_seconds=7, backoff_seconds=(1, 2)
    )
    assert (created["ackWaitSeconds"], created["backoffSeconds"]) == (7, [1, 2])
    changed = hub.update_subscription("jobs", deliveries_max=3)
    assert (changed["ackWaitSeconds"], changed["deliveriesMax"]) == (7, 3)
    hub.transaction(Message("jobs.a", number) for number in range(100))
    hub.publish("jobs.b", 100)
    assert [
        message["data"] for message in hub.subscription_messages("jobs", "waiting")
    ] == list(range(101))
    assert hub.purge("jobs", "waiting", group="jobs.b") == 0
    assert hub.purge("jobs", "waiting") == 101
    assert [subscription["name"] for subscription in hub.list_subscriptions()] == [
        "jobs"
    ]
    assert hub.request("GET", "audit")["published"] == 101
    hub.delete_subscription("jobs")
    with pytest.raises(NotFound):
        hub.get_subscription("jobs")


def test_a_purge_of_a_missing_group_drops_nothing(hub):
    hub.put_subscription("jobs", ["jobs.*"], ordered=True)
    hub.publish("jobs.a", "kept")
    group = hub.get_subscription("jobs").get("blockingGroup")
    with pytest.raises(TypeError, match="group must be a string"):
        hub.purge("jobs", "waiting", group=group)
    assert hub.get_subscription("jobs")["waiting"] == 1


def test_a_workers_start_keeps_a_pause_and_fails_if_it_disagrees_about_the_order(hub):
    hub.put_subscription("jobs", ["jobs"], ordered=True, delay_seconds=600)
    hub.update_subscription("jobs", paused=True)
    again = hub.put_subscription("jobs", ["jobs"], ordered=True, delay_seconds=600)
    assert (again["paused"], again["ordered"]) == (True, True)
    assert again["delaySeconds"] == 600
    with pytest.raises(Refused, match="ordered"):
        hub.put_subscription("jobs", ["jobs"], ordered=False)
    assert not hub.update_subscription("jobs", paused=False)["paused"]


@pytest.mark.parametrize("user", [None, ""])
def test_a_missing_user_is_an_error_and_leaving_it_out_is_anonymous(hub, user):
    with pytest.raises(ValueError, match="leave out user"):
        hub.client_url(user=user)
    assert "sub" not in read_claims(hub.client_url().partition("access_token=")[2])


def test_missing_keys_do_not_replay_all_dead_letters(hub):
    hub.put_subscription("jobs", ["jobs"])
    with pytest.raises(TypeError, match="keys must"):
        hub.replay("jobs", None)
    assert hub.replay("jobs") == 0


def test_bad_arguments_are_errors(hub):
    without_zone = datetime.now(UTC).replace(tzinfo=None)
    for error, call in [
        (TypeError, lambda: hub.client_url(roles="webpubsub.sendToGroup")),
        (ValueError, lambda: hub.client_url(user="")),
        (ValueError, lambda: hub.client_url(user=".")),
        (ValueError, lambda: hub.client_url(user="..")),
        (ValueError, lambda: hub.client_url(user="admin ")),
        (ValueError, lambda: hub.client_url(user=" ")),
        (ValueError, lambda: hub.client_url(issued_at=without_zone)),
        (TypeError, lambda: hub.client_url(issued_at=1.5)),
        (ValueError, lambda: hub.revoke_tokens("")),
        (TypeError, lambda: hub.revoke_tokens(None)),
        (ValueError, lambda: hub.revoke_tokens("ann", without_zone)),
        (ValueError, lambda: Hub("support-desk", "Endpoint=http://a;AccessKey=b")),
        (TypeError, lambda: hub.put_subscription("jobs", "jobs")),
        (TypeError, lambda: hub.put_subscription("jobs", ["jobs"], ackWaitSeconds=1)),
        (Refused, lambda: hub.put_subscription("jobs", ["jobs"], ack_wait_seconds=0)),
        (ValueError, lambda: hub.publish("room.1", 1, message_id="")),
        (ValueError, lambda: hub.publish("room.1", 1, metadata={"note": "a, b"})),
        (ValueError, lambda: hub.publish("room.1", math.nan)),
        (TypeError, lambda: hub.publish("room.1", object())),
        (Refused, lambda: hub.publish("room.1", "x" * (2**20 + 1))),
        (TypeError, lambda: hub.transaction([{"group": "room.1", "data": 1}])),
        (ValueError, lambda: hub.transaction([Message("room.1", 1)], request_id="a")),
        (ValueError, lambda: hub.cancel_stream("room.1", "..")),
        (TypeError, lambda: hub.stream("room.1", "text")),
        (ValueError, lambda: hub.work("jobs", print, concurrency=0)),
        (ValueError, lambda: hub.work("jobs", print, grace_seconds=-1)),
        (ValueError, lambda: hub.work("jobs", print, renew_for_seconds=math.nan)),
        (TypeError, lambda: hub.work("jobs", print, around="hook")),
        (TypeError, lambda: hub.stream("room.2", lambda: "text")),
        (NotFound, lambda: hub.work("jobs", print)),
    ]:
        with pytest.raises(error):
            call()
    assert data_in(hub, "room.1") == []


def test_the_error_for_an_accent_in_metadata_says_ascii(hub, device):
    client = device.start()
    for metadata in ({"name": "Zoë"}, {"clé": "a"}):
        with pytest.raises(ValueError, match="ASCII"):
            hub.publish("room.1", 1, metadata=metadata)
        with pytest.raises(Refused, match="ASCII"):
            hub.transaction([Message("room.1", 1, metadata=metadata)])
        with pytest.raises(Refused, match="ASCII"):
            client.publish("plain", 1, metadata=metadata)


def test_no_error_shows_the_key(connect, gateway):
    key = "a-wrong-key-" * 4
    for error, text in [
        (Unauthorized, f"Endpoint={gateway.endpoint};AccessKey={key}"),
        (ValueError, f"Endpoint={gateway.endpoint},AccessKey={key}"),
        (ValueError, f"Endpoint=http://me:{key}@host;AccessKey={key}"),
        (ValueError, key),
    ]:
        with pytest.raises(error) as raised:
            connect(text).publish("room.1", 1)
        assert key not in "".join(traceback.format_exception(raised.value))


def test_a_global_hub_serves_several_event_loops_and_threads(gateway, admin):
    hub = AsyncHub("chat", gateway.connection_string)
    for number in range(2):
        asyncio.run(hub.publish("room.1", number))
    with ThreadPoolExecutor(8) as threads:
        assert all(
            threads.map(lambda number: admin.publish("room.1", number), range(2, 40))
        )
    assert sorted(data_in(admin, "room.1")) == list(range(40))


def test_a_hub_works_after_a_fork(gateway, admin, run):
    script = """
import os, oncewire_client
hub = oncewire_client.Hub("chat")
hub.publish("room.1", "before")
if os.fork():
    os.wait()
    hub.publish("room.1", "parent")
else:
    hub.publish("room.1", "child")
"""
    assert (
        run(
            sys.executable, "-c", script, ONCEWIRE_CONNECT=gateway.connection_string
        ).wait()
        == 0
    )
    assert data_in(admin, "room.1") == ["before", "child", "parent"]


@pytest.mark.parametrize("blocking, awaited", [(Hub, AsyncHub), (Job, AsyncJob)])
def test_both_forms_have_the_same_methods(blocking, awaited):
    def methods(kind):
        public = [name for name in dir(kind) if not name.startswith("_")]
        return {
            name: list(inspect.signature(getattr(kind, name)).parameters)
            for name in public
        }

    assert methods(blocking) == methods(awaited)


def test_a_large_request_gets_the_time_that_a_slow_link_needs(
    connect, proxy, admin, monkeypatch
):
    def delay(request_line):
        time.sleep(1)
        return False

    monkeypatch.setattr(rest, "RESPONSE_SECONDS_MIN", 0.5)
    proxy.blocks = delay
    text = "x" * 1_000_000
    connect(proxy.connection_string, retry_seconds=0).publish("room.1", text)
    monkeypatch.undo()
    assert data_in(admin, "room.1") == [text]


def test_delete_history_empties_only_that_group(hub):
    for group in ("room.a b", "room.c"):
        hub.publish(group, "old")
    hub.delete_history("room.a b")
    hub.publish("room.a b", "new")
    assert [m["data"] for m in hub.history("room.a b")["value"]] == ["new"]
    assert data_in(hub, "room.c") == ["old"]
