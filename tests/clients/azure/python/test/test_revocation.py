"""The official SDKs after a revocation. Their clients can't renew a session, so they open a new one."""

import asyncio
from datetime import UTC, datetime

import jwt
import pytest
import requests
from azure.messaging.webpubsubclient.models import OpenClientError
from support.clients import NO_RECONNECTS, client_url, until
from support.service import Service
from support.signing import Signed


async def revoke(gateway, **query):
    url = f"{gateway.endpoint}/api/hubs/chat/users/ann/:revokeTokens"
    response = await asyncio.to_thread(requests.post, url, params=query, auth=Signed())
    assert response.status_code == 204, response.text


async def test_a_client_opens_a_new_session_with_the_rights_of_a_new_url(
    gateway, connect
):
    sender = await connect(gateway)
    token = {"user_id": "ann", "groups": ["kept", "lost"]}
    client = await connect(gateway, token=token)

    token["groups"] = ["kept"]
    await revoke(gateway)
    await sender.send("lost", "right after the revocation")
    assert await client.connected(2) != await client.connected(1)
    await sender.send("lost", "in the new session")
    await sender.send("kept", "last")
    assert await client.received("kept", 1) == ["last"]
    assert client.texts("lost") == []


async def test_a_client_gets_nothing_with_a_saved_url(gateway, connect):
    sender = await connect(gateway)
    saved = client_url(gateway.endpoint, user_id="ann", groups=["g"])
    attempts = []

    def provide():
        attempts.append(saved)
        return saved

    client = await connect(gateway, url=provide)
    await revoke(gateway)
    await sender.send("g", "secret")
    await until("a refused attempt, and the next", lambda: len(attempts) >= 3)
    assert len(client.connections) == 1
    assert client.count() == 0


async def test_the_server_sdks_token_counts_as_signed_at_the_start_of_its_second(
    gateway, kind, create
):
    service = Service(kind, gateway)
    access = await service.call("get_client_access_token", user_id="ann")
    await service.close()
    iat = jwt.decode(access["token"], options={"verify_signature": False})["iat"]
    assert isinstance(iat, int)
    second = datetime.fromtimestamp(iat, UTC)

    await revoke(gateway, issuedBefore=second.isoformat())
    await create(gateway, url=access["url"], **NO_RECONNECTS).open()
    await revoke(gateway, issuedBefore=second.replace(microsecond=1000).isoformat())
    with pytest.raises(OpenClientError):
        await create(gateway, url=access["url"]).open()
