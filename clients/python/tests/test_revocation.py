"""The time of a token, and its revocation."""

import json
from datetime import UTC, datetime, timedelta, timezone

import httpx
import jwt
import pytest
from oncewire_client import Refused
from oncewire_client._hub.rest import Rest
from websockets.exceptions import ConnectionClosed, InvalidStatus
from websockets.sync.client import connect as open_socket

RELIABLE = ["json.reliable.webpubsub.azure.v1"]


def is_accepted(url):
    try:
        with open_socket(url, subprotocols=RELIABLE) as client:
            return json.loads(client.recv())["event"] == "connected"
    except InvalidStatus as refusal:
        assert refusal.response.status_code == 401
        return False


def claims_of(url):
    token = httpx.URL(url).params["access_token"]
    return jwt.decode(token, options={"verify_signature": False})


def test_a_token_has_its_time_rounded_down_to_a_millisecond(hub):
    zone = timezone(timedelta(hours=2))
    issued_at = datetime(2027, 1, 15, 10, 0, 0, 123_999, zone)
    claims = claims_of(hub.client_url(issued_at=issued_at, minutes=1))
    assert (claims["iat"], claims["exp"]) == (1_800_000_000.123, 1_800_000_060.123)


def test_a_revocation_closes_the_users_sockets_and_refuses_a_saved_url(hub):
    user = "a/b ü?#%+"
    saved, other = hub.client_url(user=user), hub.client_url(user="bob")
    with open_socket(saved, subprotocols=RELIABLE) as client:
        client.recv()
        hub.revoke_tokens(user)
        with pytest.raises(ConnectionClosed) as closed:
            while True:
                client.recv()
    assert closed.value.rcvd.code == 4001
    assert not is_accepted(saved)
    assert is_accepted(other)
    assert is_accepted(hub.client_url(user=user))


def test_a_url_that_was_being_made_during_a_revocation_is_refused(hub):
    issued_at = datetime.now(UTC)
    hub.revoke_tokens("ann")
    assert not is_accepted(hub.client_url(user="ann", issued_at=issued_at))


def test_a_revocation_separates_tokens_however_fast_the_gateway_answers(
    hub, monkeypatch
):
    """Without a round trip, the tokens on both sides can be of the call's millisecond."""
    cutoffs = []

    async def send(_, method, path, *, query):
        cutoffs.append(datetime.fromisoformat(query["issuedBefore"]).timestamp())

    monkeypatch.setattr(Rest, "send", send)
    for _ in range(50):
        before = hub.client_url(user="ann")
        hub.revoke_tokens("ann")
        after = hub.client_url(user="ann")
        assert claims_of(before)["iat"] < cutoffs[-1] <= claims_of(after)["iat"]


def test_a_given_time_revokes_exactly_the_tokens_before_it(hub):
    second = datetime.now(UTC).replace(microsecond=0) - timedelta(seconds=5)

    def is_valid(microsecond):
        issued_at = second.replace(microsecond=microsecond)
        return is_accepted(hub.client_url(user="ann", issued_at=issued_at))

    hub.revoke_tokens("ann", second.replace(microsecond=123_000))
    assert (is_valid(122_999), is_valid(123_000)) == (False, True)
    hub.revoke_tokens("ann", second.replace(microsecond=456_500))
    assert (is_valid(456_499), is_valid(457_000)) == (False, True)
    with pytest.raises(Refused) as refused:
        hub.revoke_tokens("ann", second + timedelta(hours=1))
    assert refused.value.status == 400


def test_a_retry_revokes_no_token_that_was_signed_meanwhile(connect, proxy, admin):
    urls = []

    def loses(_):
        urls.append(admin.client_url(user="ann"))
        return len(urls) == 1

    saved = admin.client_url(user="ann")
    proxy.loses = loses
    connect(proxy.connection_string).revoke_tokens("ann")
    assert proxy.lost == 1
    assert not is_accepted(saved)
    assert is_accepted(urls[0])


def test_the_fixtures_urls_can_be_revoked_and_replaced_at_once(gateway, admin):
    saved = gateway.client_url(user="ann")
    admin.revoke_tokens("ann")
    assert is_accepted(gateway.client_url(user="ann"))
    assert not is_accepted(saved)
