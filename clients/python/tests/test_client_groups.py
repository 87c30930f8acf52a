"""`Client`'s groups under orders of frames that a real gateway produces only by chance."""

import itertools
import json

import pytest
from oncewire_client import Refused
from oncewire_client._client.groups import Groups
from oncewire_client._client.inbox import Inbox
from oncewire_client._client.store import Store

EPOCH = "5f1c0a7be2d94c03"


class Script:
    """Plays the gateway for the group `a`. A message's data is its revision."""

    def __init__(self):
        store = Store()
        self.inbox = Inbox(store)
        self.groups = Groups(store, self.inbox, itertools.count(1).__next__)

    def connect(self, revision, named=()):
        self.groups.on_socket_end(is_for_bad_frame=False)
        self.groups.on_session_lost({"knownFrom": 1, "executed": []})
        self.groups.on_connected({"position": f"{EPOCH}.{revision}", "groups": named})
        self.sequence_id = 0

    def request(self):
        [frame] = self.groups.due(1000)
        return json.loads(frame)

    def ack(self, request, revision, **fields):
        ack = {"ackId": request["ackId"], "position": f"{EPOCH}.{revision}"}
        ack |= {"rewound": 0, "complete": True} | fields
        self.groups.on_ack(ack, None, "", self.sequence_id)

    def send(self, *revisions):
        for revision in revisions:
            self.sequence_id += 1
            message = {
                "group": "a",
                "sequenceId": self.sequence_id,
                "revision": revision,
                "dataType": "json",
                "data": revision,
            }
            if self.groups.accepts(message):
                self.inbox.add("a", "key", json.dumps(message).encode())

    def received(self):
        return [entry["data"] if entry else "gap" for entry in self.inbox.all("a")]


@pytest.fixture
def script():
    script = Script()
    script.connect(10)
    return script


def test_an_ack_does_not_hide_the_messages_that_it_has_overtaken(script):
    script.groups.open("a", None, None)
    script.ack(script.request(), 20)
    script.send(15)
    assert script.received() == [15]


def test_losing_the_messages_that_an_ack_has_overtaken_is_a_gap(script):
    script.groups.on_attached(["a"], ["a"], [])
    script.ack(script.request(), 20, rewoundAfter=1)
    script.connect(30, ["a"])
    assert script.received() == ["gap"]


def test_a_continuation_that_brought_nothing_yet_is_asked_for_again(script):
    script.groups.open("a", None, None)
    script.ack(script.request(), 20)
    script.connect(30)
    script.ack(script.request(), 31, rewound=2, rewoundAfter=0)
    script.connect(40)
    assert script.request()["rewind"] == f"{EPOCH}.20~{EPOCH}.31"


def test_live_messages_are_dropped_until_the_ack_and_through_rewound_after(script):
    script.connect(10, ["a"])
    script.send(11)
    script.connect(20, ["a"])
    request = script.request()
    script.send(21)
    script.ack(request, 23, rewound=3, rewoundAfter=2)
    script.send(22, 12, 21, 22)
    assert script.received() == [11, 12, 21, 22]


def test_an_empty_rewind_does_not_lose_what_was_dropped_for_it(script):
    script.connect(10, ["a"])
    script.groups.open("a", "0", None)
    request = script.request()
    script.send(11)
    script.ack(request, 12, rewoundAfter=1)
    assert script.request()["rewind"] == f"{EPOCH}.10~{EPOCH}.12"


def test_revisions_that_a_rollback_uses_again_are_no_repeats(script):
    script.connect(10, ["a"])
    script.send(15)
    script.connect(12, ["a"])
    script.send(13)
    assert script.received() == [15, "gap", 13]


def test_a_join_is_refused_if_its_session_has_ended_for_a_bad_frame(script):
    script.groups.open("a", None, None)
    script.request()
    script.groups.on_socket_end(is_for_bad_frame=True)
    script.connect(20)
    assert script.groups.due(1000) == []
    with pytest.raises(Refused, match="bad frame"):
        script.groups.raise_if_refused("a")


def leave(script):
    script.groups.open("a", None, None)
    script.ack(script.request(), 11)
    script.groups.leave("a")


@pytest.mark.parametrize("named", [[], ["a"]])
@pytest.mark.parametrize("has_left", [False, True])
def test_a_join_that_is_unanswered_when_the_session_is_lost_is_a_gap(
    script, named, has_left
):
    if has_left:
        leave(script)
    script.groups.open("a", None, None)
    script.request()
    script.connect(20, named)
    script.ack(script.request(), 21)
    script.send(22)
    assert script.received() == ["gap", 22]


@pytest.mark.parametrize(
    ("rewind", "expected"),
    [
        ("1", ["gap", 15, 22]),
        ("5s", ["gap", 15, 22]),
        # These reach back to the first join: history has only one message.
        ("2", [15, 22]),
        (f"{EPOCH}.9", [15, 22]),
    ],
)
def test_a_rewind_that_may_not_reach_back_to_its_unanswered_join_is_a_gap(
    script, rewind, expected
):
    script.groups.open("a", rewind, None)
    script.request()
    script.connect(20)
    script.ack(script.request(), 21, rewound=1)
    script.send(15, 22)
    assert script.received() == expected


@pytest.mark.parametrize("rewind", ["1", "5s"])
def test_a_rewind_whose_ack_is_lost_with_the_socket_may_fall_short_too(script, rewind):
    script.groups.open("a", rewind, None)
    script.request()
    script.groups.on_socket_end(is_for_bad_frame=False)
    script.groups.on_attached(["a"], [], [])
    request = script.request()
    # The first join has rewound 9, and then 12 and 13 have come live.
    script.send(9, 12, 13)
    script.ack(request, 14, rewound=1, rewoundAfter=3)
    script.send(13, 15)
    assert script.received() == ["gap", 13, 15]


def test_a_first_readers_rewind_asks_about_the_time_between_two_sessions(script):
    script.connect(10, ["a"])
    script.send(11)
    script.groups.on_session_lost(None)
    script.groups.open("a", "1", None)
    script.connect(20, ["a"])
    # The ack is then incomplete if history lacks a send since 11, such as a filtered one.
    assert script.request()["rewind"] == f"1~{EPOCH}.11.0"


@pytest.mark.parametrize("is_sent", [False, True])
def test_a_join_that_has_had_no_effect_is_no_gap(script, is_sent):
    script.groups.open("a", None, None)
    if is_sent:
        script.groups.on_ack(script.request(), "InternalServerError", "", 0)
        script.groups.postponed.clear()
    script.connect(20)
    script.ack(script.request(), 21)
    script.send(22)
    assert script.received() == [22]


def test_a_join_after_a_leave_gets_nothing_from_before_the_leave(script):
    leave(script)
    script.groups.open("a", None, None)
    request = script.request()
    script.send(12)
    script.ack(request, 15, rewoundAfter=2)
    script.send(13, 16)
    assert script.received() == [16]


def test_what_is_dropped_for_a_join_whose_ack_is_lost_is_a_gap(script):
    leave(script)
    script.groups.open("a", None, None)
    script.request()
    script.groups.on_socket_end(is_for_bad_frame=False)
    script.groups.on_attached(["a"], [], [])
    request = script.request()
    script.send(15)
    script.ack(request, 16, rewoundAfter=1)
    script.send(17)
    assert script.received() == ["gap", 17]


@pytest.mark.parametrize("knows_of_the_loss", [False, True])
def test_a_leave_holds_if_its_session_is_lost_and_the_next_socket_drops(
    script, knows_of_the_loss
):
    script.connect(10, ["a"])
    if knows_of_the_loss:
        script.groups.on_session_lost(None)
        script.groups.leave("a")
        script.groups.on_connected({"position": f"{EPOCH}.20", "groups": ["a"]})
    else:
        script.groups.leave("a")
        script.connect(20, ["a"])
    script.request()
    script.send(21)
    script.groups.on_socket_end(is_for_bad_frame=False)
    script.groups.on_attached(["a"], ["a"], [])
    assert script.request()["type"] == "leaveGroup"
    assert script.received() == []


@pytest.mark.parametrize(
    ("before", "expected"), [([], ["gap", 12, 15]), ([11], [11, 12, 15])]
)
def test_a_join_whose_ack_may_have_overtaken_a_message_of_before_a_leave_is_a_gap(
    script, before, expected
):
    leave(script)
    script.groups.open("a", None, None)
    # The ack of a group without history has no position.
    script.groups.on_ack({"ackId": script.request()["ackId"]}, None, "", 0)
    script.send(*before)
    script.groups.on_socket_end(is_for_bad_frame=False)
    script.groups.on_token_refused()
    script.groups.on_attached(["a"], [], [])
    script.send(12, 15)
    assert script.received() == expected
