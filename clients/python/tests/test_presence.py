"""`presence`, which lists a group's members."""

import json
from contextlib import ExitStack

import pytest
from oncewire_client import NotFound
from support import checked_gateway
from websockets.sync.client import connect as open_socket

GROUP = "fleet/ü 1"


@pytest.fixture
def gateway():
    settings = {"hubs": {"chat": {"presence": [{"groups": GROUP}]}}}
    with checked_gateway(settings) as gateway:
        yield gateway


def test_presence_has_the_members_of_all_pages_and_needs_a_rule(hub):
    assert hub.presence(GROUP) == []
    with pytest.raises(NotFound, match="presence"):
        hub.presence("other")

    # Only eight such names fit on a page.
    user = "u" * 30_000
    url = hub.client_url(user=user, groups=[GROUP])
    ids = []
    with ExitStack() as sockets:
        for _ in range(9):
            socket = sockets.enter_context(
                open_socket(
                    url, subprotocols=["json.webpubsub.azure.v1"], open_timeout=None
                )
            )
            ids.append(json.loads(socket.recv())["connectionId"])
        assert "nextLink" in hub.request("GET", "groups/fleet%2F%C3%BC%201/presence")
        member = {"userId": user, "away": False, "metadata": {}}
        expected = [{"connectionId": one, **member} for one in sorted(ids)]
        assert hub.presence(GROUP) == expected
